//! A model checker that explores every order of events in a small cluster, on the real engine and store.
//!
//! A cluster has very many states, but each node has few, and a node's next step depends only on its own history. So each transition of a
//! node is executed once and cached. A cluster state is then a list of numbers, and tens of thousands can be visited in seconds.
//!
//! Two histories of a node count as one state if they cannot lead to different behaviour. The state consists of the record with its marks,
//! its durable part, the client and connection events with their counts, and the messages of unfinished requests. Metrics, latencies and
//! the event log are left out, because they cannot matter while time is frozen. Tokens depend on the order in which machines started, so
//! messages identify a machine by its cause instead. Otherwise no two states would be equal.
//!
//! A message may arrive at any later moment or never. Every state is checked, so a state with a pending message also covers its loss.

mod search;

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::engine::{ClientId, Input, Now};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::codec::encode;
use kvorum_protocol::message::{Request, Response};
use kvorum_protocol::{EncodedSet, Key, RecordKey, Space, VersionSet};

use crate::cluster::{Cluster, Flight, Node, node_id};
pub(crate) use search::{Scope, Seen, visit};

/// An event on one node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Act {
    /// A client sends the request with this index.
    Ask(usize),
    /// The message with this index arrives.
    Receive(usize),
    /// The node syncs. With `for_good`, it also syncs all later writes immediately.
    Sync { for_good: bool },
    /// The node crashes and restarts. It syncs all later writes immediately.
    Crash,
    /// The node loses its record.
    Forget,
    /// A peer comes up. `time` distinguishes repeated reconnections within a scope.
    PeerUp { other: usize, time: u8 },
    /// A peer goes down.
    PeerDown(usize),
    /// Time passes.
    Wait { ms: u64 },
}

/// The outcome of a write as reported to its client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Answer {
    Applied,
    NotApplied,
    Unsure,
}

/// A cluster state: the index of each node's state, and the sorted indexes of the messages in flight.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct World<N> {
    nodes: Vec<usize>,
    flying: Vec<usize>,
    answers: Vec<Option<Answer>>,
    /// The scope's own state.
    pub(crate) notes: N,
}

impl<N> World<N> {
    pub(crate) fn answer(&self, request: usize) -> Option<Answer> {
        self.answers[request]
    }
}

/// The part of a node's history that can affect its future behaviour.
#[derive(Clone, Default, Debug)]
struct Past {
    /// How often it crashed.
    crashes: u8,
    /// Nodes that it cannot reach.
    away: BTreeSet<usize>,
    /// The number of client writes since the last start. Each may have allocated an actor.
    drawn: u8,
    /// The messages that each running machine has sent and received, by the machine's canonical name.
    talk: BTreeMap<u64, BTreeSet<usize>>,
    /// The peer requests that the node has not answered yet.
    owed: BTreeSet<usize>,
}

/// A node in one state.
struct Moment {
    node: Node,
    now: Now,
    past: Past,
    /// Maps the node's tokens to the canonical names that replace them in messages.
    names: BTreeMap<u64, u64>,
    /// The current and the durable record, as indexes into `Orders::sets`.
    held: usize,
    durable: usize,
}

/// The result of one transition of a node.
#[derive(Clone)]
struct Turn {
    next: usize,
    sent: Vec<usize>,
    answers: Vec<(usize, Answer)>,
}

/// The cache of node states and transitions.
pub(crate) struct Orders {
    /// The cluster on which uncached transitions are executed.
    bench: Cluster,
    /// The key of each node's only record: a replica on an owner, and a hint on a fallback.
    records: Vec<RecordKey>,
    requests: Vec<Request>,
    moments: Vec<Moment>,
    turns: BTreeMap<(usize, Act), Turn>,
    flights: Vec<Flight>,
    sets: Vec<EncodedSet>,
    /// The indexes of states, messages and sets, by content hash.
    numbers: BTreeMap<[u8; 32], usize>,
    /// The canonical names of machines. The key is the node, the event that started the machine, and its position among that event's
    /// machines.
    causes: BTreeMap<(usize, Act, usize), u64>,
}

/// Whether a message is a request, and so carries its sender's token.
fn is_question(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Replicate { .. }
        | PeerMessage::Fetch { .. }
        | PeerMessage::Hold { .. }
        | PeerMessage::Deliver { .. } => true,
        PeerMessage::Replicated { .. }
        | PeerMessage::Fetched { .. }
        | PeerMessage::Delivered { .. } => false,
        other => panic!("nobody thought of {other:?}"),
    }
}

impl Orders {
    /// An idle cluster, to which clients may send these requests for one key.
    pub(crate) fn new(mut bench: Cluster, key: &Key, requests: Vec<Request>) -> Orders {
        assert!(bench.in_flight.is_empty(), "nothing is under way at first");
        bench.take_replies();
        let (record, owners) = (bench.record(key), bench.owners(key));
        let space = |node| if owners.contains(&node) { Space::Owned } else { Space::Hinted };
        let records =
            (0..bench.nodes.len()).map(|node| record.clone().in_space(space(node))).collect();
        Orders {
            bench,
            records,
            requests,
            moments: Vec::new(),
            turns: BTreeMap::new(),
            flights: Vec::new(),
            sets: Vec::new(),
            numbers: BTreeMap::new(),
            causes: BTreeMap::new(),
        }
    }

    /// The initial cluster state.
    pub(crate) fn first<N>(&mut self, notes: N) -> World<N> {
        let nodes = (0..self.records.len())
            .map(|node| self.keep(node, Past::default(), BTreeMap::new()))
            .collect();
        World { nodes, flying: Vec::new(), answers: vec![None; self.requests.len()], notes }
    }

    /// A node's record, including unsynced writes.
    pub(crate) fn held<N>(&self, world: &World<N>, node: usize) -> &VersionSet {
        self.sets[self.moments[world.nodes[node]].held].set()
    }

    /// A node's record as it would be after a crash.
    pub(crate) fn durable<N>(&self, world: &World<N>, node: usize) -> &VersionSet {
        self.sets[self.moments[world.nodes[node]].durable].set()
    }

    /// The records of all nodes, as a key for caching the result of a check.
    pub(crate) fn all_held<N>(&self, world: &World<N>) -> Vec<(usize, usize)> {
        let held = |moment: &usize| {
            let Moment { held, durable, .. } = &self.moments[*moment];
            (*held, *durable)
        };
        world.nodes.iter().map(held).collect()
    }

    /// Whether a crash would lose anything at a node.
    pub(crate) fn has_unsynced<N>(&self, world: &World<N>, node: usize) -> bool {
        self.moments[world.nodes[node]].node.disk.has_unsynced()
    }

    /// Applies an event to a node, using the cached transition if there is one.
    pub(crate) fn happen<N>(&mut self, world: &mut World<N>, node: usize, act: Act) {
        let place = (world.nodes[node], act);
        if !self.turns.contains_key(&place) {
            let turn = self.carry_out(node, place);
            self.turns.insert(place, turn);
        }
        let Turn { next, sent, answers } = &self.turns[&place];
        world.nodes[node] = *next;
        world.flying.extend(sent);
        world.flying.sort_unstable();
        for (request, answer) in answers {
            world.answers[*request] = Some(*answer);
        }
    }

    fn deliver<N>(&mut self, world: &mut World<N>, flight: usize) {
        let place = world.flying.binary_search(&flight).expect("it is under way");
        world.flying.remove(place);
        self.happen(world, self.flights[flight].to, Act::Receive(flight));
    }

    /// Crashes and restarts a node. Messages in flight to it are lost, and its peers see it reconnect.
    pub(crate) fn crash<N>(&mut self, world: &mut World<N>, node: usize) {
        world.flying.retain(|flight| self.flights[*flight].to != node);
        self.happen(world, node, Act::Crash);
        for other in (0..self.records.len()).filter(|other| *other != node) {
            if self.reaches(world, other, node) {
                self.happen(world, other, Act::PeerDown(node));
                self.happen(world, other, Act::PeerUp { other: node, time: u8::MAX });
            }
        }
    }

    /// Whether a node believes that it can reach another.
    pub(crate) fn reaches<N>(&self, world: &World<N>, node: usize, other: usize) -> bool {
        !self.moments[world.nodes[node]].past.away.contains(&other)
    }

    fn number(&mut self, kind: &str, content: &[u8], next: usize) -> usize {
        let mut hasher = blake3::Hasher::new();
        hasher.update(kind.as_bytes()).update(content);
        *self.numbers.entry(*hasher.finalize().as_bytes()).or_insert(next)
    }

    fn keep_set(&mut self, set: EncodedSet) -> usize {
        let number = self.number("set", set.encoded(), self.sets.len());
        if number == self.sets.len() {
            self.sets.push(set);
        }
        number
    }

    fn keep_flight(&mut self, flight: Flight) -> usize {
        let mut content = vec![flight.from as u8, flight.to as u8];
        content.extend_from_slice(&encode(&PeerFrame::new(
            flight.token,
            flight.epoch,
            flight.message.clone(),
        )));
        let number = self.number("flight", &content, self.flights.len());
        if number == self.flights.len() {
            self.flights.push(flight);
        }
        number
    }

    /// Interns the node's current state in `bench`, and returns its index.
    fn keep(&mut self, node: usize, mut past: Past, mut names: BTreeMap<u64, u64>) -> usize {
        let now = self.bench.now;
        let at = &mut self.bench.nodes[node];
        let stats = at.engine.stats();
        if stats.requests + stats.deliveries == 0 {
            // No machine is running, so late replies have no effect.
            past.talk.clear();
            names.clear();
        }
        if stats.replica_tasks == 0 {
            past.owed.clear();
        }
        let record = at.disk.record(&self.records[node]);
        let empty = || EncodedSet::new(&VersionSet::empty());
        let held = record.as_ref().map_or_else(empty, |record| record.set.clone());
        let durable = at.disk.has_unsynced().then(|| {
            let durable = at.disk.peek_durable(&self.records[node]);
            durable.map_or_else(empty, |durable| EncodedSet::new(&durable))
        });
        let mut content = Vec::new();
        record.inspect(|record| record.encode(&mut content));
        let holds = at.holds_syncs;
        let held = self.keep_set(held);
        let unsynced = durable.map(|durable| self.keep_set(durable));
        let durable = unsynced.unwrap_or(held);
        let rest = format!("{node} {now:?} {past:?} {holds} {unsynced:?}");
        content.extend_from_slice(rest.as_bytes());
        let number = self.number("moment", &content, self.moments.len());
        if number == self.moments.len() {
            self.bench.nodes[node].disk.freeze();
            let node = self.bench.nodes[node].clone();
            self.moments.push(Moment { node, now, past, names, held, durable });
        }
        number
    }

    /// Executes an action on a node's engine and store.
    fn carry_out(&mut self, node: usize, (from, act): (usize, Act)) -> Turn {
        let Moment { node: before, now, past, names, .. } = &self.moments[from];
        let (mut past, mut names) = (past.clone(), names.clone());
        before.disk.thaw();
        self.bench.nodes[node] = before.clone();
        self.bench.now = *now;
        self.act(node, act, &past, &names);
        while !self.bench.nodes[node].holds_syncs && self.bench.nodes[node].disk.has_unsynced() {
            self.bench.sync(node);
        }
        past.note(act);
        if act == Act::Crash {
            names.clear();
        }
        let ended = self.ended(node, from, act);
        past.talk.retain(|name, _| Some(*name) != ended);
        names.retain(|_, name| Some(*name) != ended);
        let (mut sent, mut began, mut is_answered) = (Vec::new(), 0, false);
        let mut writes = BTreeSet::new();
        for mut flight in std::mem::take(&mut self.bench.in_flight) {
            let is_question = is_question(&flight.message);
            if is_question && !names.contains_key(&flight.token) {
                let next = self.causes.len() as u64 + 1;
                let name = *self.causes.entry((node, act, began)).or_insert(next);
                names.insert(flight.token, name);
                began += 1;
            }
            if is_question {
                flight.token = names[&flight.token];
            }
            is_answered |= !is_question;
            let name = flight.token;
            if writes.insert(name) && matches!(flight.message, PeerMessage::Replicate { .. }) {
                // Once a machine replicates, its earlier messages no longer affect it.
                past.talk.remove(&name);
            }
            let flight = self.keep_flight(flight);
            sent.push(flight);
            if is_question {
                past.talk.entry(name).or_default().insert(flight);
            }
        }
        if let Act::Receive(flight) = act {
            let Flight { token: name, ref message, .. } = self.flights[flight];
            match is_question(message) {
                true if !is_answered => drop(past.owed.insert(flight)),
                false if names.values().any(|own| *own == name) => {
                    past.talk.entry(name).or_default().insert(flight);
                }
                _ => {}
            }
        }
        let evaluate = |(request, response): (u64, Response)| {
            (
                request as usize,
                match response {
                    Response::Error { error } if error.is_not_applied() => Answer::NotApplied,
                    Response::Error { .. } => Answer::Unsure,
                    _ => Answer::Applied,
                },
            )
        };
        let answers = self.bench.take_replies().into_iter().map(evaluate).collect();
        let next = self.keep(node, past, names);
        Turn { next, sent, answers }
    }

    /// The canonical name of the request machine that this event's reply has ended, if any.
    fn ended(&mut self, node: usize, from: usize, act: Act) -> Option<u64> {
        let Act::Receive(flight) = act else { return None };
        let Flight { token: name, ref message, .. } = self.flights[flight];
        let requests = |at: &Node| at.engine.stats().requests;
        let is_fewer = requests(&self.bench.nodes[node]) < requests(&self.moments[from].node);
        (!is_question(message) && is_fewer).then_some(name)
    }

    fn act(&mut self, node: usize, act: Act, past: &Past, names: &BTreeMap<u64, u64>) {
        match act {
            Act::Ask(number) => {
                let (client, request_id) = (ClientId(1), number as u64);
                let request = self.requests[number].clone();
                self.bench.tell(node, Input::Client { client, request_id, request });
            }
            Act::Receive(flight) => {
                let Flight { from, mut token, message, .. } = self.flights[flight].clone();
                if !is_question(&message) {
                    // If the machine has ended, the reply keeps its canonical name, which matches no token.
                    let own = names.iter().find(|(_, name)| **name == token);
                    token = own.map_or(token, |(own, _)| *own);
                }
                let frame = PeerFrame::new(token, 0, message);
                self.bench.tell(node, Input::Peer { from: node_id(from), frame });
            }
            Act::Sync { for_good } => {
                self.bench.nodes[node].holds_syncs &= !for_good;
                self.bench.sync(node);
            }
            Act::Crash => {
                self.bench.reboot(node);
                self.bench.nodes[node].holds_syncs = false;
                for other in (0..self.records.len()).filter(|other| *other != node) {
                    if !past.away.contains(&other) {
                        self.bench.tell(node, Input::PeerUp { node: node_id(other) });
                    }
                }
            }
            Act::Forget => self.bench.nodes[node].disk.forget(&self.records[node]),
            Act::PeerUp { other, .. } => {
                self.bench.tell(node, Input::PeerUp { node: node_id(other) })
            }
            Act::PeerDown(other) => self.bench.tell(node, Input::PeerDown { node: node_id(other) }),
            Act::Wait { ms } => {
                self.bench.now.mono_ns = self.bench.now.after_ms(ms);
                self.bench.now.wall_ms += ms;
                self.bench.tell(node, Input::Tick);
            }
        }
    }
}

impl Past {
    fn note(&mut self, act: Act) {
        match act {
            Act::Ask(_) => self.drawn += 1,
            Act::PeerUp { other, .. } => drop(self.away.remove(&other)),
            Act::PeerDown(other) => drop(self.away.insert(other)),
            Act::Crash => {
                let (crashes, away) = (self.crashes + 1, std::mem::take(&mut self.away));
                *self = Past { crashes, away, ..Past::default() };
            }
            _ => {}
        }
    }
}
