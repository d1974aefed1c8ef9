//! The catalog run: a small cluster in which buckets and tokens change while clients use them.
//!
//! The main run follows every version of every key in one fixed bucket. This one has the same production engine and store, but judges them
//! from outside: by the clients' histories, and by the catalogs that nodes adopt.
//!
//! | module | job |
//! |---|---|
//! | `node` | starts, crashes and drives a node |
//! | `startup` | runs the decisions to serve clients, and to rebuild a replaced store |
//! | `steps` | carries out the plan's events, and models failure detectors |
//! | `keys` | puts, gets and deletes |
//! | `default_bucket` | requests that only a node which serves may get |
//! | `versions` | follows when versioning is enabled, and checks that versions survive |
//! | `histories` | clients of keys with long histories |
//! | `archive` | follows the archived contents of their old versions through the stores |
//! | `locks` | clients of a bucket with Object Lock |
//! | `usage` | compares the usage of buckets with their keys, and fills a quota |
//! | `deletions` | follows the deletions of buckets: what their clients were told, and which writes they must notice |
//! | `admin` | requests about buckets, tokens and members |
//! | `gossip` | models the cluster metadata: revocations, and the buckets of an earlier release |
//! | `adoptions` | checks the epochs and catalogs that nodes adopt |
//! | `votes` | checks the Paxos messages that choose them |
//! | `ending` | heals the cluster, and checks that it comes to rest |

mod admin;
mod adoptions;
mod archive;
mod default_bucket;
mod deletions;
mod ending;
mod gossip;
mod histories;
mod keys;
mod locks;
mod node;
mod startup;
mod steps;
mod usage;
mod versions;
mod votes;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::catalog::Catalog;
use kvorum_node::engine::{ClientId, ClusterView, Input};
use kvorum_node::epoch::Epoch;
use kvorum_protocol::{Request, Response};

use self::admin::{Admin, AdminRequest};
use self::archive::Archive;
use self::deletions::Deletions;
use self::ending::Ending;
use self::histories::{Histories, HistoryRequest};
use self::keys::{KeyRequest, Keys};
use self::locks::{LockRequest, Locks};
use self::node::Node;
use self::startup::StampedFacts;
use self::usage::{UsageRequest, Usages};
use self::votes::Promises;
use crate::checkers::p19_liveness;
use crate::checkers::p33_catalog::History;
use crate::network::Network;
use crate::plan::{CatalogPlan, Plan};
use crate::reached::Reached;
use crate::schedule::Schedule;
use crate::streams::{Purpose, Stream};
use crate::trace::{Trace, TraceLine};
use crate::violation::Violation;
use crate::world::Verdict;

/// A run that needs more events does not come to an end.
const MAX_EVENTS: u64 = 2_000_000;

/// How long the faults continue after the last event was due.
const FAULTS_AFTER_US: u64 = 1_500_000;

enum Event {
    /// The plan's event with this index is due, or begins to wait for its trigger.
    Due(usize),
    /// One repetition of that event.
    Step {
        index: usize,
        node: Option<u16>,
        repetition: u8,
    },
    Message {
        from: u16,
        to: u16,
        connection: u32,
        frame: Bytes,
    },
    /// A request that follows from a response.
    Request {
        node: u16,
        request: Box<Request>,
        asked: Asked,
    },
    Detect {
        observer: u16,
        target: u16,
    },
    Gossip {
        from: u16,
        to: u16,
    },
    Facts {
        from: u16,
        to: u16,
        stamped: Box<StampedFacts>,
    },
    Start(u16),
    /// Something that concerns one run of a node.
    Local {
        node: u16,
        run: u32,
        what: Local,
    },
    Heal,
    Settle,
}

enum Local {
    Tick,
    Committed,
    Saved,
    /// The node has waited long enough for its peers.
    Waited,
    /// The node has moved the fragments of the phase that began with this epoch.
    FragmentsMoved(u64),
}

/// What a client does with a response.
#[derive(Clone, Debug)]
enum Asked {
    Key(KeyRequest),
    History(HistoryRequest),
    Lock(LockRequest),
    Usage(UsageRequest),
    DefaultBucket,
    Admin(AdminRequest),
}

/// A request that has no response yet.
struct OpenRequest {
    node: u16,
    began_ns: u64,
    /// The highest revision of the catalog that any node had adopted when it began.
    newest: u64,
    asked: Asked,
}

struct CatalogRun<'a> {
    seed: u64,
    plan: &'a CatalogPlan,
    schedule: Schedule<Event>,
    /// The number of the current event, and of its cause.
    current: (u64, u64),
    network: Network,
    trace: Trace,
    reached: Reached,
    violation: Option<Violation>,
    /// The cluster as a node without an epoch file sees it.
    first_view: ClusterView,
    nodes: Vec<Node>,
    /// The newest epoch that any node has adopted.
    epoch: Arc<Epoch>,
    catalogs: BTreeMap<u64, Arc<Catalog>>,
    /// When the first node adopted each revision.
    adopted_ns: BTreeMap<u64, u64>,
    history: History,
    promises: Promises,
    /// The events that wait for their triggers.
    armed: Vec<usize>,
    requests: BTreeMap<u64, OpenRequest>,
    next_request: u64,
    keys: Keys,
    histories: Histories,
    archive: Archive,
    locks: Locks,
    usages: Usages,
    /// Some layout has had a single member.
    has_had_single_member: bool,
    /// When the first put to the bucket `default` was acknowledged.
    default_written_ns: Option<u64>,
    admin: Admin,
    deletions: Deletions,
    ending: Ending,
}

/// Plays a plan's catalog run, unless it has none or the main run has failed. Returns the verdict on both.
pub(crate) fn play_after(mut verdict: Verdict, plan: &Plan, text: bool) -> Verdict {
    let Some(catalog) = plan.catalog.as_ref().filter(|_| verdict.violation.is_none()) else {
        return verdict;
    };
    let mut run = CatalogRun::new(plan, catalog, text);
    run.trace.hash.word(verdict.trace_hash);
    verdict.events += run.play();
    verdict.trace_hash = run.trace.hash.value();
    verdict.reached.add(&run.reached);
    if run.violation.is_some() {
        verdict.lines.clear();
    }
    verdict.lines.extend(run.trace.into_lines());
    verdict.violation = run.violation;
    verdict
}

impl<'a> CatalogRun<'a> {
    fn new(whole: &Plan, plan: &'a CatalogPlan, text: bool) -> Self {
        let (first_view, nodes) = node::cluster(whole, plan);
        Self {
            seed: whole.seed,
            plan,
            schedule: Schedule::default(),
            current: (0, 0),
            network: Network::new(whole.seed, plan.nodes(), &plan.network),
            trace: Trace::new(text),
            reached: Reached::default(),
            violation: None,
            epoch: first_view.epoch.clone(),
            first_view,
            nodes,
            catalogs: BTreeMap::new(),
            adopted_ns: BTreeMap::new(),
            history: History::default(),
            promises: Promises::new(),
            armed: Vec::new(),
            requests: BTreeMap::new(),
            next_request: 0,
            keys: Keys::default(),
            histories: Histories::default(),
            archive: Archive::default(),
            locks: Locks::default(),
            usages: Usages::default(),
            has_had_single_member: false,
            default_written_ns: None,
            admin: Admin::default(),
            deletions: Deletions::default(),
            ending: Ending::default(),
        }
    }

    /// Plays the run, and returns the number of its events.
    fn play(&mut self) -> u64 {
        self.log(None, || "the catalog run begins".to_owned());
        self.start_cluster();
        let mut last_us = 0;
        for (index, event) in self.plan.events.iter().enumerate() {
            self.after_us(event.at_us.into(), Event::Due(index));
            let delay_us = event.trigger.map_or(0, |trigger| trigger.delay_us);
            let lasts_us = u64::from(event.repeats) * u64::from(event.every_us);
            last_us = last_us.max(u64::from(event.at_us) + u64::from(delay_us) + lasts_us);
        }
        self.after_us(last_us + FAULTS_AFTER_US, Event::Heal);
        let mut events = 0;
        while self.violation.is_none() && !self.ending.is_over() {
            let fired = self.schedule.pop().expect("the end of the run is scheduled");
            self.current = (fired.number, fired.cause);
            self.trace.hash.word(fired.at_ns);
            self.handle(fired.event);
            events += 1;
            self.report(p19_liveness::check_rest(events, MAX_EVENTS), None);
        }
        events
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Due(index) => self.arm(index),
            Event::Step { index, node, repetition } => self.take_step(index, node, repetition),
            Event::Message { from, to, connection, frame } => {
                self.deliver(from, to, connection, frame)
            }
            Event::Request { node, request, asked } => self.ask(node, *request, asked),
            Event::Detect { observer, target } => self.detect(observer, target),
            Event::Gossip { from, to } => self.gossip(from, to),
            Event::Facts { from, to, stamped } => self.deliver_facts(from, to, *stamped),
            Event::Start(node) => self.start(node),
            Event::Local { node, run, what } => self.handle_local(node, run, &what),
            Event::Heal => self.heal(),
            Event::Settle => self.settle(),
        }
    }

    const fn now_ns(&self) -> u64 {
        self.schedule.now_ns()
    }

    fn after_us(&mut self, delay_us: u64, event: Event) {
        self.at_ns(self.now_ns() + delay_us * 1_000, event);
    }

    fn at_ns(&mut self, at_ns: u64, event: Event) {
        self.schedule.push(at_ns, self.current.0, event);
    }

    /// A random stream for one entity at this moment, so that removing an event from the plan does not shift other draws.
    fn stream(&self, entity: u64) -> Stream {
        Stream::new(self.seed, Purpose::CatalogRun, self.now_ns().rotate_left(24) ^ entity)
    }

    fn log(&mut self, node: Option<u16>, text: impl FnOnce() -> String) {
        if self.trace.wants_text() {
            let ((event, cause), at_ns) = (self.current, self.now_ns());
            self.trace.line(TraceLine { event, cause, at_ns, node, key: None, text: text() });
        }
    }

    /// Keeps the first violation.
    fn report(&mut self, checked: Result<(), Violation>, node: Option<u16>) {
        if let Err(violation) = checked {
            self.violation.get_or_insert(Violation {
                at_ns: self.schedule.now_ns(),
                node,
                ..violation
            });
        }
    }

    /// Sends a client's request to a node, as its listener would. A node that is down gets none.
    fn ask(&mut self, node: u16, mut request: Request, asked: Asked) {
        let Some(view) = self.view_of(node) else { return };
        self.next_request += 1;
        let request_id = self.next_request;
        self.log(Some(node), || format!("request {request_id}: {asked:?}"));
        let (began_ns, newest) = (self.now_ns(), self.history.newest());
        self.requests.insert(request_id, OpenRequest { node, began_ns, newest, asked });
        match view.resolve(&mut request) {
            Ok(_) => self.feed(node, Input::Client { client: ClientId(1), request_id, request }),
            Err(error) => self.respond(request_id, Some(Response::Error { error })),
        }
    }

    /// Ends a request, unless its client has given up. It has no response if its node has died.
    fn respond(&mut self, request_id: u64, response: Option<Response>) {
        let Some(open) = self.requests.remove(&request_id) else { return };
        self.log(Some(open.node), || format!("response {request_id}: {response:?}"));
        let checked = match &open.asked {
            Asked::Key(request) => self.receive_for_key(&open, *request, response.as_ref()),
            Asked::History(request) => self.receive_for_history(&open, *request, response),
            Asked::Lock(request) => self.receive_for_lock(&open, *request, response),
            Asked::Usage(request) => self.receive_for_usage(&open, *request, response),
            Asked::DefaultBucket => self.receive_for_default_bucket(&open, response.as_ref()),
            Asked::Admin(request) => self.receive_for_admin(&open, request, response),
        };
        self.report(checked, Some(open.node));
    }
}
