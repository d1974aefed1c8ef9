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

/// One thing that happens to a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Act {
    /// A client asks the request of this number.
    Ask(usize),
    /// The message of this number arrives.
    Hear(usize),
    /// It syncs; `for_good` if it does so at once from now on.
    Sync { for_good: bool },
    /// It crashes and starts again, and syncs at once from now on.
    Crash,
    /// It loses its record.
    Forget,
    /// Another node can be reached. No two times of a scope have the same number.
    Rise { other: usize, time: u8 },
    /// Another node cannot be reached any more.
    Fall(usize),
    /// Time passes.
    Wait { ms: u64 },
}

/// What a client was told of a write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Answer {
    Applied,
    NotApplied,
    Unsure,
}

/// A state of the cluster: the number of each node's state, and of each message that is under way, in order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct World<N> {
    nodes: Vec<usize>,
    flying: Vec<usize>,
    answers: Vec<Option<Answer>>,
    /// What an observer notes besides.
    pub(crate) notes: N,
}

impl<N> World<N> {
    /// What became of a request.
    pub(crate) fn answer(&self, request: usize) -> Option<Answer> {
        self.answers[request]
    }
}

/// What of a node's past its future hangs on.
#[derive(Clone, Default, Debug)]
struct Past {
    /// How often it crashed.
    crashes: u8,
    /// Nodes that it cannot reach.
    away: BTreeSet<usize>,
    /// Writes of clients since it started last: each may have drawn an actor.
    drawn: u8,
    /// What its machines that are not at their end have said and heard, by what they are called.
    talk: BTreeMap<u64, BTreeSet<usize>>,
    /// What it was asked and has not answered.
    owed: BTreeSet<usize>,
}

/// A node in one state.
struct Moment {
    node: Node,
    now: Now,
    past: Past,
    /// Its own tokens, with what they are called in messages.
    names: BTreeMap<u64, u64>,
    /// What a reader sees here, and what a crash would leave.
    held: usize,
    durable: usize,
}

/// What came of an act.
#[derive(Clone)]
struct Turn {
    next: usize,
    sent: Vec<usize>,
    answers: Vec<(usize, Answer)>,
}

/// The states of nodes that were met so far, and what happens in them.
pub(crate) struct Orders {
    /// Where acts are carried out.
    bench: Cluster,
    /// The one record that each node has: its own, or what it holds for the owners.
    records: Vec<RecordKey>,
    requests: Vec<Request>,
    moments: Vec<Moment>,
    turns: BTreeMap<(usize, Act), Turn>,
    flights: Vec<Flight>,
    sets: Vec<EncodedSet>,
    /// The numbers of states, messages and sets.
    numbers: BTreeMap<[u8; 32], usize>,
    /// What machines are called, by the node, the act that began them, and how many it had begun before them.
    causes: BTreeMap<(usize, Act, usize), u64>,
}

/// Whether a message asks something, so that its token is its sender's.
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

    /// The state in which the cluster is at first.
    pub(crate) fn first<N>(&mut self, notes: N) -> World<N> {
        let nodes = (0..self.records.len())
            .map(|node| self.keep(node, Past::default(), BTreeMap::new()))
            .collect();
        World { nodes, flying: Vec::new(), answers: vec![None; self.requests.len()], notes }
    }

    /// What a reader sees at a node.
    pub(crate) fn held<N>(&self, world: &World<N>, node: usize) -> &VersionSet {
        self.sets[self.moments[world.nodes[node]].held].set()
    }

    /// What a crash would leave at a node.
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

    /// Something happens to a node.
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

    /// A message arrives.
    fn deliver<N>(&mut self, world: &mut World<N>, flight: usize) {
        let place = world.flying.binary_search(&flight).expect("it is under way");
        world.flying.remove(place);
        self.happen(world, self.flights[flight].to, Act::Hear(flight));
    }

    /// A node crashes. What was on its way there is lost with the connections, and the others notice.
    pub(crate) fn crash<N>(&mut self, world: &mut World<N>, node: usize) {
        world.flying.retain(|flight| self.flights[*flight].to != node);
        self.happen(world, node, Act::Crash);
        for other in (0..self.records.len()).filter(|other| *other != node) {
            if self.reaches(world, other, node) {
                self.happen(world, other, Act::Fall(node));
                self.happen(world, other, Act::Rise { other: node, time: u8::MAX });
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
        content.extend_from_slice(&encode(&PeerFrame {
            token: flight.token,
            epoch: flight.epoch,
            message: flight.message.clone(),
        }));
        let number = self.number("flight", &content, self.flights.len());
        if number == self.flights.len() {
            self.flights.push(flight);
        }
        number
    }

    /// Keeps a node as it stands on the bench.
    fn keep(&mut self, node: usize, mut past: Past, mut names: BTreeMap<u64, u64>) -> usize {
        let now = self.bench.now;
        let at = &mut self.bench.nodes[node];
        let stats = at.engine.stats();
        if stats.requests + stats.deliveries == 0 {
            // An answer that comes now finds nobody.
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
                // What it asked before it wrote decides nothing any more.
                past.talk.remove(&name);
            }
            let flight = self.keep_flight(flight);
            sent.push(flight);
            if is_question {
                past.talk.entry(name).or_default().insert(flight);
            }
        }
        if let Act::Hear(flight) = act {
            let Flight { token: name, ref message, .. } = self.flights[flight];
            match is_question(message) {
                true if !is_answered => drop(past.owed.insert(flight)),
                false if names.values().any(|own| *own == name) => {
                    past.talk.entry(name).or_default().insert(flight);
                }
                _ => {}
            }
        }
        let judge = |(request, response): (u64, Response)| {
            (
                request as usize,
                match response {
                    Response::Error { error } if error.is_not_applied() => Answer::NotApplied,
                    Response::Error { .. } => Answer::Unsure,
                    _ => Answer::Applied,
                },
            )
        };
        let answers = self.bench.take_replies().into_iter().map(judge).collect();
        let next = self.keep(node, past, names);
        Turn { next, sent, answers }
    }

    /// The request that came to its end with the answer that it has just heard, if one did.
    fn ended(&mut self, node: usize, from: usize, act: Act) -> Option<u64> {
        let Act::Hear(flight) = act else { return None };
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
            Act::Hear(flight) => {
                let Flight { from, mut token, message, .. } = self.flights[flight].clone();
                if !is_question(&message) {
                    // One that has ended is called by a number that is no token.
                    let own = names.iter().find(|(_, name)| **name == token);
                    token = own.map_or(token, |(own, _)| *own);
                }
                let frame = PeerFrame { token, epoch: 0, message };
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
            Act::Rise { other, .. } => {
                self.bench.tell(node, Input::PeerUp { node: node_id(other) })
            }
            Act::Fall(other) => self.bench.tell(node, Input::PeerDown { node: node_id(other) }),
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
            Act::Rise { other, .. } => drop(self.away.remove(&other)),
            Act::Fall(other) => drop(self.away.insert(other)),
            Act::Crash => {
                let (crashes, away) = (self.crashes + 1, std::mem::take(&mut self.away));
                *self = Past { crashes, away, ..Past::default() };
            }
            _ => {}
        }
    }
}
