//! Tests of bulk machines with real fragment files on simulated disks. Each test controls which nodes are up and which messages are lost.

mod forgery;
mod migration;
mod placements;
mod reconstruction;
mod redundancy;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::bulk::{Bulk, BulkEffect, BulkFrame, BulkInput, BulkOptions, FragmentCount};
use kvorum_node::catalog::Gossiped;
use kvorum_node::engine::{ClientId, ClusterView, Now, UploadQuery, Verdict};
use kvorum_protocol::message::{
    FinishUpload, GetDone, GetRange, GetValue, LocatePart, PlacePart, PutFragment, PutPiece,
    Repair, RepairDone, RepairTarget, RepairedValue, Request, RequestError, RequestOptions,
    Response, SealPart, TakeParts, TaskKind, UploadRequest, UploadedPart,
};
use kvorum_protocol::{
    About, Actor, ContentHash, Dot, Manifest, OperationId, Part, PartId, PartPlace, Replaces,
    limits as bounds,
};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    FragmentDone, FragmentError, FragmentJob, FragmentName, FragmentOptions, FragmentWorker,
    open_fragments,
};

use crate::cluster::{bucket, key, node_id, view_of};

const UPLOAD: Actor = Actor(7);
const PIECE: u32 = 1_000;

/// A pending message or disk job.
enum Flight {
    Frame { from: usize, to: usize, frame: BulkFrame },
    Disk { node: usize, job: u64, what: FragmentJob },
}

struct Node {
    machine: Bulk,
    files: Arc<SimFiles>,
    worker: FragmentWorker<SimFiles>,
    is_up: bool,
    /// Receives messages but never replies.
    is_silent: bool,
    /// Its disk completes no job.
    has_hung_disk: bool,
    /// Its disk refuses to remove files.
    fails_removals: bool,
    /// The fragment counts that the node last reported to its engine.
    count: Option<FragmentCount>,
    /// Its saved placements, by slice.
    placements: BTreeMap<u16, Bytes>,
}

impl Node {
    fn running(
        machine: Bulk,
        files: Arc<SimFiles>,
        worker: FragmentWorker<SimFiles>,
        placements: BTreeMap<u16, Bytes>,
    ) -> Node {
        Node {
            machine,
            files,
            worker,
            is_up: true,
            is_silent: false,
            has_hung_disk: false,
            fails_removals: false,
            count: None,
            placements,
        }
    }
}

struct Nodes {
    nodes: Vec<Node>,
    view: Arc<ClusterView>,
    /// For the nodes that start from now on.
    options: BulkOptions,
    now: Now,
    in_flight: VecDeque<Flight>,
    replies: BTreeMap<u64, Response>,
    /// The requests that were passed on to the engine.
    passed: Vec<Request>,
    /// The key's values, as the mock engine reports them.
    held: Vec<GetValue>,
    /// The mock engine's verdict on uploads that are not in `held`.
    verdict: Verdict,
    /// The upload whose parts are stored.
    upload: Actor,
    /// The node and upload of each reconstruction, in starting order.
    reconstructed: Vec<(usize, Actor)>,
    /// The uploads whose state a node has looked up.
    looked_up: BTreeSet<Actor>,
    /// The number of fragment moves that were started.
    moved: usize,
    /// Moves are paused.
    is_paused: bool,
    /// The upload lookups that wait because moves are paused, each with its node.
    postponed: Vec<(usize, u64)>,
    /// Fragments that were sealed.
    sealed: usize,
    next: u64,
}

fn options() -> BulkOptions {
    BulkOptions { piece_bytes: PIECE, scrub_every_ms: 10 * MINUTES, ..BulkOptions::default() }
}

fn files_options() -> FragmentOptions {
    FragmentOptions { kept_free_bytes: 0, ..FragmentOptions::default() }
}

fn value(length: u32) -> Bytes {
    (0..length).map(|place| (place * 31 + place / 253) as u8).collect()
}

impl Nodes {
    fn new(count: usize) -> Nodes {
        let view = Arc::new(view_of(count, 8));
        let node = |index| {
            let files = Arc::new(SimFiles::new());
            let worker = FragmentWorker::new(Arc::clone(&files), files_options());
            let seed = index as u64 + 1;
            let machine = Bulk::new(node_id(index), options(), seed, Arc::clone(&view), Vec::new());
            let placements = BTreeMap::new();
            Node::running(machine, files, worker, placements)
        };
        let mut nodes = Nodes {
            nodes: (0..count).map(node).collect(),
            view: Arc::clone(&view),
            options: options(),
            now: Now { mono_ns: 1_000_000_000, wall_ms: 1_700_000_000_000 },
            in_flight: VecDeque::new(),
            replies: BTreeMap::new(),
            passed: Vec::new(),
            held: Vec::new(),
            verdict: Verdict::Open,
            upload: UPLOAD,
            reconstructed: Vec::new(),
            looked_up: BTreeSet::new(),
            moved: 0,
            is_paused: false,
            postponed: Vec::new(),
            sealed: 0,
            next: 0,
        };
        for (one, other) in pairs(count) {
            nodes.tell(one, BulkInput::PeerUp(node_id(other)));
        }
        nodes
    }

    fn tell(&mut self, node: usize, input: BulkInput) {
        let now = self.now;
        self.nodes[node].machine.handle(now, input);
        while let Some(effect) = self.nodes[node].machine.poll_effect() {
            match effect {
                BulkEffect::Reply { request_id, response, .. } => {
                    let earlier = self.replies.insert(request_id, response);
                    assert!(earlier.is_none(), "a request is answered once");
                }
                BulkEffect::Pass { request, .. } => self.passed.push(request),
                BulkEffect::Ask { task, request } => {
                    let response = self.engine_says(&request);
                    self.tell(node, BulkInput::Answered { task, response });
                }
                BulkEffect::FullSync(number) => self.tell(node, BulkInput::FullySynced(number)),
                BulkEffect::Fragments(count) => self.nodes[node].count = Some(count),
                BulkEffect::UploadBytes(_) => {}
                BulkEffect::LookUpUpload(query)
                    if self.is_paused && is_for(&query, TaskKind::Moves) =>
                {
                    self.postponed.push((node, query.number));
                }
                BulkEffect::SavePlacements { slice, bytes } => {
                    self.nodes[node].placements.insert(slice, bytes);
                }
                BulkEffect::LookUpUpload(query) => {
                    self.looked_up.insert(query.upload);
                    if is_for(&query, TaskKind::Mendings) {
                        self.reconstructed.push((node, query.upload));
                    }
                    self.moved += usize::from(is_for(&query, TaskKind::Moves));
                    let held = self.held.iter().find(|value| value.dot.actor == query.upload);
                    let verdict = match held {
                        Some(GetValue { large: Some(manifest), .. }) => Verdict::Value {
                            manifest: manifest.clone(),
                            is_agreed: query.thoroughly,
                        },
                        _ => self.verdict.clone(),
                    };
                    self.tell(node, BulkInput::UploadVerdict { task: query.number, verdict });
                }
                BulkEffect::Send { to, frame } => {
                    let to = (0..self.nodes.len()).find(|index| node_id(*index) == to).unwrap();
                    assert_ne!(to, node, "nobody sends to itself");
                    self.in_flight.push_back(Flight::Frame { from: node, to, frame });
                }
                BulkEffect::Disk { job, what } => {
                    self.in_flight.push_back(Flight::Disk { node, job, what });
                }
            }
        }
    }

    fn engine_says(&self, request: &Request) -> Response {
        match request {
            Request::Repair(_) => Response::Repair(RepairDone {
                owners: Vec::new(),
                after: None,
                compared: 1,
                differing: 0,
                left: 0,
                next: None,
                large: None,
            }),
            Request::Get(get) | Request::GetStored(get) if get.options.strict || get.about_only => {
                Response::Get(GetDone {
                    values: self.held.clone(),
                    context: None,
                    complete: true,
                    owners: 2,
                    fallbacks: 0,
                    needed: 2,
                })
            }
            other => panic!("{other:?}"),
        }
    }

    /// Delivers all messages and advances time by `ms`, or until `request` is answered.
    fn pass(&mut self, ms: u64, request: Option<u64>) {
        let until_ns = self.now.after_ms(ms);
        loop {
            while let Some(flight) = self.in_flight.pop_front() {
                self.arrive(flight);
            }
            let up = self.nodes.iter().filter(|node| node.is_up);
            let due_ns = up.filter_map(|node| node.machine.next_deadline()).min();
            let is_answered = request.is_some_and(|request| self.replies.contains_key(&request));
            let Some(due_ns) = due_ns.filter(|due_ns| *due_ns <= until_ns && !is_answered) else {
                break;
            };
            self.now.mono_ns = self.now.mono_ns.max(due_ns);
            for node in 0..self.nodes.len() {
                if self.nodes[node].is_up {
                    self.tell(node, BulkInput::Tick);
                }
            }
        }
        if request.is_none() {
            self.now.mono_ns = until_ns;
        }
    }

    fn arrive(&mut self, flight: Flight) {
        match flight {
            Flight::Frame { from, to, frame } => {
                if self.nodes[from].is_up && !self.nodes[from].is_silent && self.nodes[to].is_up {
                    self.tell(to, BulkInput::Peer { from: node_id(from), frame });
                }
            }
            Flight::Disk { node, job, what } => {
                if self.nodes[node].is_up && !self.nodes[node].has_hung_disk {
                    let done = match what {
                        FragmentJob::Remove { .. } if self.nodes[node].fails_removals => {
                            FragmentDone::Failed(FragmentError::Full)
                        }
                        what => self.nodes[node].worker.run(what),
                    };
                    self.sealed += usize::from(matches!(done, FragmentDone::Sealed(_)));
                    self.tell(node, BulkInput::Disk { job, done });
                }
            }
        }
    }

    fn kill(&mut self, node: usize) {
        self.nodes[node].is_up = false;
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            self.tell(other, BulkInput::PeerDown(node_id(node)));
        }
    }

    /// Restarts a node with only its synced data.
    fn start(&mut self, node: usize) {
        let files = Arc::new(self.nodes[node].files.crash(node as u64));
        let held = open_fragments(&*files).unwrap();
        self.next += 1;
        let (view, seed) = (Arc::clone(&self.view), self.next + 100);
        let placements = std::mem::take(&mut self.nodes[node].placements);
        let saved = placements.values().cloned();
        let machine = Bulk::open(node_id(node), self.options, seed, view, held, saved);
        let machine = machine.with_new_disk(self.nodes[node].machine.has_new_disk());
        let worker = FragmentWorker::new(Arc::clone(&files), files_options());
        self.nodes[node] = Node::running(machine, files, worker, placements);
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            if self.nodes[other].is_up {
                self.tell(other, BulkInput::PeerUp(node_id(node)));
                self.tell(node, BulkInput::PeerUp(node_id(other)));
            }
        }
    }

    fn ask(&mut self, node: usize, request: Request) -> Result<Response, RequestError> {
        self.next += 1;
        let request_id = self.next;
        self.tell(node, BulkInput::Client { client: ClientId(1), request_id, request });
        self.pass(11_000, Some(request_id));
        match self.replies.remove(&request_id) {
            Some(Response::Error { error }) => Err(error),
            Some(response) => Ok(response),
            None => Ok(Response::Done(kvorum_protocol::message::Nothing {})),
        }
    }

    fn place(&mut self, node: usize, number: u32) -> Result<PartPlace, RequestError> {
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let place = PlacePart { bucket, key, upload: self.upload, number, options };
        match self.ask(node, Request::PlacePart(place))? {
            Response::Placed(placed) => Ok(placed.place),
            other => panic!("{other:?}"),
        }
    }

    fn put_piece(
        &mut self,
        node: usize,
        place: &PartPlace,
        piece: u32,
        bytes: Bytes,
    ) -> Result<(), RequestError> {
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let hash = ContentHash::of_piece(&bytes);
        let place = place.clone();
        let piece = PutPiece { bucket, key, upload: self.upload, place, piece, bytes, options };
        match self.ask(node, Request::PutPiece(piece))? {
            Response::Piece(done) => assert_eq!(done.hash, hash),
            other => panic!("{other:?}"),
        }
        Ok(())
    }

    fn seal_of(&self, place: &PartPlace, length: u32) -> Request {
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let place = place.clone();
        Request::SealPart(SealPart { bucket, key, upload: self.upload, place, length, options })
    }

    fn seal(&mut self, node: usize, place: &PartPlace, length: u32) -> Result<Part, RequestError> {
        match self.ask(node, self.seal_of(place, length))? {
            Response::Sealed(sealed) => Ok(sealed.part),
            other => panic!("{other:?}"),
        }
    }

    /// Stores a part, rotating its requests over the running nodes.
    fn store(&mut self, number: u32, bytes: &Bytes) -> Result<Part, RequestError> {
        let up: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_up).collect();
        let place = self.place(up[0], number)?;
        let pieces: Vec<Bytes> = bytes.chunks(PIECE as usize).map(Bytes::copy_from_slice).collect();
        for (piece, bytes) in pieces.into_iter().enumerate().rev() {
            self.put_piece(up[piece % up.len()], &place, piece as u32, bytes)?;
        }
        self.seal(up[up.len() - 1], &place, bytes.len() as u32)
    }

    fn range(
        &mut self,
        node: usize,
        part: &Part,
        offset: u32,
        length: u32,
    ) -> Result<Bytes, RequestError> {
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let part = *part;
        let range = GetRange {
            bucket,
            key,
            upload: UPLOAD,
            part,
            offset,
            length,
            options,
            unverified: false,
        };
        match self.ask(node, Request::GetRange(range))? {
            Response::Range(range) => Ok(range.bytes),
            other => panic!("{other:?}"),
        }
    }

    fn end_of(&self, parts: &[Part]) -> Request {
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let (parts, replaces) = (parts.to_vec(), Replaces::Latest);
        let (expires_at_ms, ttl_ms) = (None, None);
        Request::FinishUpload(FinishUpload {
            bucket,
            key,
            upload: self.upload,
            parts,
            replaces,
            options,
            expires_at_ms,
            ttl_ms,
            about: About::default(),
        })
    }

    fn finish(&mut self, node: usize, parts: &[Part]) -> Result<(), RequestError> {
        let before = self.passed.len();
        self.ask(node, self.end_of(parts))?;
        assert_eq!(self.passed.len(), before + 1, "the engine goes on with it");
        Ok(())
    }
}

fn is_for(query: &UploadQuery, kind: TaskKind) -> bool {
    query.work.is_some_and(|(work, _)| work == kind)
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count)
        .flat_map(move |one| (0..count).map(move |other| (one, other)))
        .filter(|(one, other)| one != other)
}

fn request_options() -> RequestOptions {
    RequestOptions::new(OperationId(1))
}

/// All pairs of `count` nodes.
fn twos(count: usize) -> impl Iterator<Item = [usize; 2]> {
    pairs(count).filter(|(one, other)| one < other).map(|(one, other)| [one, other])
}

#[test]
fn parts_of_every_length_are_read_back_whole_and_in_ranges() {
    for count in [1, 2, 3, 5, 6, 8] {
        let mut nodes = Nodes::new(count);
        for length in
            [1, 2, 7, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE - 1, 3 * PIECE, 3 * PIECE + 1]
        {
            let bytes = value(length);
            let part = nodes.store(0, &bytes).unwrap();
            assert_eq!(part.length, length);
            let reader = length as usize % count;
            assert_eq!(nodes.range(reader, &part, 0, length).unwrap(), bytes);
            for (from, to) in
                [(0, 1), (length / 3, length / 3 + 1), (length / 2, length), (length - 1, length)]
            {
                let read = nodes.range(reader, &part, from, to - from).unwrap();
                assert_eq!(
                    read,
                    bytes[from as usize..to as usize],
                    "{count} nodes, {length}: {from}..{to}"
                );
            }
        }
    }
}

/// The fragments of a part that consists of one piece.
fn fragments(place: &PartPlace, bytes: &Bytes) -> Vec<PutFragment> {
    let (bucket, key, options) = (bucket(), key("k"), request_options());
    let (hash, place, bytes) = (ContentHash::of_piece(bytes), place.clone(), bytes.clone());
    PutPiece { bucket, key, upload: UPLOAD, place, piece: 0, bytes, options }.fragments(hash)
}

#[test]
fn fragments_that_a_client_has_cut_make_a_part_whose_holders_are_told() {
    let (mut nodes, bytes) = (Nodes::new(6), value(PIECE - 3));
    let place = nodes.place(0, 0).unwrap();
    for fragment in fragments(&place, &bytes) {
        nodes.ask(0, Request::PutFragment(fragment)).unwrap();
    }
    let part = nodes.seal(0, &place, PIECE - 3).unwrap();
    let holder = |index: usize| (0..6).find(|node| node_id(*node) == place.holders[index]).unwrap();
    let (bucket, key, options) = (bucket(), key("k"), request_options());
    let locate = Request::LocatePart(LocatePart { bucket, key, upload: UPLOAD, part, options });
    let mut holders: Vec<_> = place.holders.iter().copied().map(Some).collect();
    for lost in 0..2 {
        let told = nodes.ask(holder(5), locate.clone());
        assert!(matches!(told, Ok(Response::PartHolders(told)) if told.holders == holders));
        nodes.kill(holder(lost));
        holders[lost] = None;
    }
    assert_eq!(nodes.range(holder(5), &part, 0, PIECE - 3).unwrap(), bytes);
}

#[test]
fn fragments_that_do_not_fit_are_refused_and_too_few_make_no_part() {
    let (mut nodes, bytes) = (Nodes::new(6), value(PIECE));
    let place = nodes.place(0, 0).unwrap();
    let cut = fragments(&place, &bytes);
    for wrong in [
        PutFragment { index: 6, ..cut[0].clone() },
        PutFragment { piece: u32::MAX, ..cut[0].clone() },
        PutFragment { piece_length: u32::MAX, ..cut[0].clone() },
        PutFragment { bytes: value(7), ..cut[0].clone() },
    ] {
        let refused = nodes.ask(0, Request::PutFragment(wrong));
        assert!(matches!(refused, Err(RequestError::InvalidArgument { .. })), "{refused:?}");
    }
    for fragment in &cut[..4] {
        nodes.ask(0, Request::PutFragment(fragment.clone())).unwrap();
    }
    assert!(matches!(nodes.seal(0, &place, PIECE), Err(RequestError::Unavailable { .. })));
    nodes.put_piece(1, &place, 0, bytes.clone()).unwrap();
    let part = nodes.seal(0, &place, PIECE).unwrap();
    assert_eq!(nodes.range(2, &part, 0, PIECE).unwrap(), bytes);
}

#[test]
fn of_six_nodes_any_two_may_be_lost_and_of_three_any_one() {
    let bytes = value(2 * PIECE + 100);
    for lost in twos(6) {
        let mut nodes = Nodes::new(6);
        let part = nodes.store(0, &bytes).unwrap();
        lost.into_iter().for_each(|node| nodes.kill(node));
        let reader = (0..6).find(|node| !lost.contains(node)).unwrap();
        assert_eq!(nodes.range(reader, &part, 0, bytes.len() as u32).unwrap(), bytes, "{lost:?}");
        assert_eq!(nodes.range(reader, &part, 300, 500).unwrap(), bytes[300..800], "{lost:?}");
    }
    for lost in 0..3 {
        let mut nodes = Nodes::new(3);
        let part = nodes.store(0, &bytes).unwrap();
        nodes.kill(lost);
        let reader = (lost + 1) % 3;
        assert_eq!(nodes.range(reader, &part, 0, bytes.len() as u32).unwrap(), bytes);
    }
}

#[test]
fn uploads_continue_with_two_of_six_nodes_down_and_bear_the_loss_of_a_third() {
    let bytes = value(2 * PIECE + 100);
    let mut nodes = Nodes::new(6);
    let early = nodes.store(0, &bytes).unwrap();
    nodes.kill(1);
    nodes.kill(4);
    let late = nodes.store(1, &bytes).unwrap();
    nodes.finish(0, &[early, late]).unwrap();
    nodes.kill(2);
    assert_eq!(nodes.range(0, &late, 0, bytes.len() as u32).unwrap(), bytes);
    let refused = nodes.range(0, &early, 0, bytes.len() as u32);
    assert!(matches!(refused, Err(RequestError::Unavailable { .. })), "{refused:?}");
    nodes.kill(3);
    nodes.kill(5);
    assert!(matches!(nodes.place(0, 2), Err(RequestError::Unavailable { .. })));
}

#[test]
fn a_disabled_scrub_leaves_no_deadline_in_the_past() {
    let mut nodes = Nodes::new(1);
    let options = BulkOptions { scrub_bytes_per_s: 0, ..options() };
    nodes.nodes[0].machine = Bulk::new(node_id(0), options, 1, Arc::clone(&nodes.view), Vec::new());
    nodes.store(0, &value(PIECE)).unwrap();
    let machine = &mut nodes.nodes[0].machine;
    machine.handle(nodes.now, BulkInput::Tick);
    assert!(machine.next_deadline().is_none_or(|due_ns| due_ns > nodes.now.mono_ns));
}

#[test]
fn a_holder_that_dies_or_says_nothing_holds_up_neither_writing_nor_reading() {
    let bytes = value(3 * PIECE);
    for is_silent in [true, false] {
        let mut nodes = Nodes::new(6);
        let place = nodes.place(0, 0).unwrap();
        let piece =
            |number: u32| bytes.slice((number * PIECE) as usize..((number + 1) * PIECE) as usize);
        nodes.put_piece(0, &place, 0, piece(0)).unwrap();
        if is_silent {
            nodes.nodes[3].is_silent = true
        } else {
            nodes.kill(3)
        }
        nodes.put_piece(0, &place, 1, piece(1)).unwrap();
        nodes.put_piece(0, &place, 2, piece(2)).unwrap();
        let part = nodes.seal(0, &place, 3 * PIECE).unwrap();
        assert_eq!(nodes.range(1, &part, 0, 3 * PIECE).unwrap(), bytes);
        nodes.finish(0, &[part]).unwrap();
    }
}

#[test]
fn a_node_that_is_cut_off_does_not_call_the_parts_of_an_upload_missing() {
    let mut nodes = Nodes::new(3);
    nodes.kill(0);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.nodes[0].is_up = true;
    for peer in [1, 2] {
        nodes.tell(0, BulkInput::PeerDown(node_id(peer)));
    }
    let refused = nodes.finish(0, &[part]);
    assert!(
        matches!(refused, Err(RequestError::Unavailable { needed: 2, got: 1, .. })),
        "{refused:?}"
    );
    nodes.finish(1, &[part]).unwrap();
}

#[test]
fn a_part_with_a_missing_piece_is_not_sealed_and_its_upload_does_not_end() {
    let mut nodes = Nodes::new(6);
    let place = nodes.place(0, 0).unwrap();
    nodes.put_piece(0, &place, 1, value(10)).unwrap();
    assert!(nodes.seal(0, &place, PIECE + 10).is_err());
    let whole = nodes.store(1, &value(PIECE)).unwrap();
    let unsealed = Part { id: place.id, ..whole };
    let missing = nodes.finish(0, &[unsealed, whole]);
    assert_eq!(missing, Err(RequestError::PartsMissing { numbers: vec![0] }));
    assert_eq!(nodes.finish(0, &[whole]), Ok(()), "a part's number need not be its position");
    let other = Part { length: 7, ..whole };
    let wrong = nodes.finish(0, &[other]);
    assert_eq!(wrong, Err(RequestError::PartsMissing { numbers: vec![0] }));
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    let sealed = nodes.seal(0, &place, PIECE + 10).unwrap();
    nodes.finish(0, &[sealed, whole]).unwrap();
}

#[test]
fn an_upload_continues_after_all_nodes_lost_their_power() {
    let bytes = value(2 * PIECE + 1);
    let mut nodes = Nodes::new(6);
    let sealed = nodes.store(4, &bytes).unwrap();
    let place = nodes.place(0, 5).unwrap();
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    (0..6).for_each(|node| nodes.kill(node));
    (0..6).for_each(|node| nodes.start(node));
    let (bucket, key, options) = (bucket(), key("k"), request_options());
    let upload = UploadRequest { bucket, key, upload: UPLOAD, options };
    let Ok(Response::UploadedParts(found)) = nodes.ask(2, Request::UploadedParts(upload)) else {
        panic!("the parts are listed");
    };
    let found: Vec<(u32, Part)> = found.parts.iter().map(|one| (one.number, one.part)).collect();
    assert_eq!(found, [(4, sealed)]);
    assert_eq!(nodes.range(2, &sealed, 0, 2 * PIECE + 1).unwrap(), bytes);
}

#[test]
fn a_full_disk_leaves_its_share_to_the_others() {
    let mut nodes = Nodes::new(6);
    nodes.nodes[2].files.set_capacity(Some(100));
    let bytes = value(2 * PIECE);
    let part = nodes.store(0, &bytes).unwrap();
    assert_eq!(nodes.range(0, &part, 0, 2 * PIECE).unwrap(), bytes);
    assert!(
        !nodes.place(0, 1).unwrap().holders.contains(&node_id(2)),
        "it is left out for a while"
    );
    for node in &mut nodes.nodes[..6] {
        node.files.set_capacity(Some(100));
    }
    assert_eq!(nodes.store(1, &bytes), Err(RequestError::DiskFull));
}

#[test]
fn a_hung_disk_is_skipped_for_as_long_as_it_hangs() {
    let mut nodes = Nodes::new(3);
    nodes.nodes[2].has_hung_disk = true;
    let bytes = value(2 * PIECE);
    assert!(nodes.store(0, &bytes).is_err());
    for number in 1..4 {
        nodes.pass(MINUTES, None);
        assert!(nodes.nodes[2].machine.has_hung_disk() && !nodes.nodes[0].machine.has_hung_disk());
        assert!(!nodes.place(2, number).unwrap().holders.contains(&node_id(2)));
        assert!(!nodes.place(0, number).unwrap().holders.contains(&node_id(2)));
    }
}

#[test]
fn a_new_sole_member_uses_subdirectories_without_a_catalog() {
    let name =
        |part| FragmentName { key: KeyHash(1), upload: UPLOAD, part: PartId(part), index: 0 };
    let needs_subdirectories = |fragments| {
        let view = Arc::new(ClusterView { gossiped: Gossiped::No, ..view_of(1, 8) });
        let held = (0..fragments).map(name).collect();
        Bulk::new(node_id(0), options(), 1, view, held).needs_subdirectories()
    };
    assert!(needs_subdirectories(10_000));
    assert!(!needs_subdirectories(100));
}

#[test]
fn what_is_gone_was_replaced_or_else_is_lost() {
    let mut nodes = Nodes::new(6);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    for node in &mut nodes.nodes[..6] {
        let names = open_fragments(&*node.files).unwrap();
        node.worker.run(FragmentJob::Remove { names });
    }
    let unheard = nodes.range(1, &part, 0, 10);
    assert!(matches!(unheard, Err(RequestError::Unavailable { .. })), "its end is on a fallback");
    nodes.verdict = Verdict::Replaced;
    assert_eq!(nodes.range(1, &part, 0, 10), Err(RequestError::Replaced));
    nodes.verdict = Verdict::Open;
    let large = Some(Manifest { parts: vec![part] });
    let value = GetValue { large, ..GetValue::new(Dot::new(UPLOAD, 2), Bytes::new()) };
    nodes.held.push(value);
    assert_eq!(nodes.range(1, &part, 0, 10), Err(RequestError::Damaged));
    nodes.kill(3);
    assert!(matches!(nodes.range(1, &part, 0, 10), Err(RequestError::Unavailable { .. })));
}

#[test]
fn what_does_not_fit_is_refused_before_anybody_is_asked() {
    let mut nodes = Nodes::new(6);
    let place = nodes.place(0, 0).unwrap();
    let invalid = |refused: Result<(), RequestError>| {
        assert!(matches!(refused, Err(RequestError::InvalidArgument { .. })), "{refused:?}");
    };
    invalid(nodes.put_piece(0, &place, 0, Bytes::new()));
    invalid(nodes.put_piece(0, &place, 0, value(PIECE + 1)));
    invalid(nodes.put_piece(0, &place, bounds::PART_BYTES / PIECE + 1, value(PIECE)));
    let unknown = PartPlace { holders: vec![NodeId(9); 6], ..place.clone() };
    invalid(nodes.put_piece(0, &unknown, 0, value(10)));
    let short = PartPlace { holders: vec![node_id(0)], ..place.clone() };
    invalid(nodes.put_piece(0, &short, 0, value(10)));
    let part = nodes.store(0, &value(100)).unwrap();
    for (offset, length) in [(0, 0), (0, 101), (100, 1), (u32::MAX, 2)] {
        invalid(nodes.range(0, &part, offset, length).map(drop));
    }
    invalid(nodes.finish(0, &[]));
    let used: BTreeSet<u64> = nodes.nodes.iter().map(|node| node.files.used()).collect();
    assert!(used.iter().all(|used| *used < 100_000));
}

impl Nodes {
    /// Makes the mock engine report a value with these parts.
    fn hold(&mut self, parts: &[Part]) {
        let large = Some(Manifest { parts: parts.to_vec() });
        let (dot, value, expires_at_ms) = (Dot::new(UPLOAD, 2), Bytes::new(), None);
        self.held = vec![GetValue { expires_at_ms, large, ..GetValue::new(dot, value) }];
    }

    /// How many fragments of a part each node has on its disk.
    fn spread(&self, part: &Part) -> Vec<usize> {
        let of = |node: &Node| {
            let names = open_fragments(&*node.files).unwrap();
            names.iter().filter(|name| name.part == part.id).count()
        };
        self.nodes.iter().map(of).collect()
    }

    /// Restarts a node with an empty disk.
    fn wipe(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].files = Arc::new(SimFiles::new());
        let view = Arc::clone(&self.view);
        self.nodes[node].machine = Bulk::new(node_id(node), options(), 0, view, Vec::new());
        self.start(node);
    }
}

const MINUTES: u64 = 60_000;

#[test]
fn a_wiped_node_gets_its_share_again_and_a_second_one_may_then_be_lost() {
    let bytes = value(3 * PIECE + 5);
    for count in [3, 6] {
        let mut nodes = Nodes::new(count);
        let parts = [nodes.store(0, &bytes).unwrap(), nodes.store(1, &bytes).unwrap()];
        nodes.hold(&parts);
        let before = parts.map(|part| nodes.spread(&part));
        for wiped in 0..count {
            nodes.wipe(wiped);
            nodes.pass(5 * MINUTES, None);
            assert_eq!(parts.map(|part| nodes.spread(&part)), before, "{count} nodes, {wiped}");
        }
        nodes.kill(0);
        for part in &parts {
            assert_eq!(nodes.range(1, part, 0, 3 * PIECE + 5).unwrap(), bytes);
        }
    }
}

#[test]
fn what_was_stored_while_a_node_was_down_is_spread_over_all_when_it_is_back() {
    let mut nodes = Nodes::new(6);
    nodes.kill(5);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.hold(&[part]);
    nodes.pass(5 * MINUTES, None);
    assert_eq!(nodes.spread(&part).iter().sum::<usize>(), 6);
    nodes.start(5);
    nodes.pass(5 * MINUTES, None);
    assert_eq!(nodes.spread(&part), [1; 6]);
}

#[test]
fn the_share_of_a_node_is_reconstructed_only_after_a_while_and_given_up_when_it_is_back() {
    let mut nodes = Nodes::new(6);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.hold(&[part]);
    nodes.kill(2);
    nodes.pass(10 * MINUTES, None);
    assert_eq!(nodes.spread(&part), [1; 6], "it may come back, and its disk with it");
    nodes.pass(20 * MINUTES, None);
    assert_eq!(nodes.spread(&part).iter().sum::<usize>(), 7);
    nodes.start(2);
    nodes.pass(5 * MINUTES, None);
    assert_eq!(nodes.spread(&part), [1; 6]);
}

#[test]
fn replaced_and_unknown_uploads_give_their_space_back_and_others_do_not() {
    for (verdict, left) in
        [(Verdict::Replaced, 0), (Verdict::Unknown, 0), (Verdict::Open, 6), (Verdict::Unsure, 6)]
    {
        let mut nodes = Nodes::new(6);
        let part = nodes.store(0, &value(PIECE)).unwrap();
        nodes.kill(3);
        nodes.verdict = verdict.clone();
        nodes.pass(5 * MINUTES, None);
        let found = nodes.spread(&part).iter().sum::<usize>();
        assert_eq!(found, if left == 0 { 1 } else { left }, "{verdict:?}: one is down");
        nodes.start(3);
        nodes.pass(5 * MINUTES, None);
        assert_eq!(nodes.spread(&part).iter().sum::<usize>(), left, "{verdict:?}");
    }
}

#[test]
fn a_part_that_was_sent_twice_is_dropped_once_the_value_stands_without_it() {
    let mut nodes = Nodes::new(6);
    let [needed, other] = [0, 0].map(|number| nodes.store(number, &value(PIECE)).unwrap());
    nodes.pass(5 * MINUTES, None);
    assert_eq!(nodes.spread(&other), [1; 6], "the upload is open");
    nodes.hold(&[needed]);
    nodes.pass(5 * MINUTES, None);
    assert_eq!((nodes.spread(&needed), nodes.spread(&other)), (vec![1; 6], vec![0; 6]));
}

#[test]
fn a_resumed_upload_shares_the_parts_of_the_interrupted_one() {
    let mut nodes = Nodes::new(6);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    let (bucket, key, options) = (bucket(), key("k"), request_options());
    let upload = Actor(8);
    let take = TakeParts { bucket, key, upload, from: UPLOAD, options };
    let Ok(Response::UploadedParts(taken)) = nodes.ask(3, Request::TakeParts(take)) else {
        panic!("the parts are listed");
    };
    assert_eq!(taken.parts, [UploadedPart { number: 0, part }]);
    assert_eq!(nodes.spread(&part), [2; 6], "under both names");
    let range = |upload| {
        let (bucket, key, options) = (self::bucket(), self::key("k"), request_options());
        Request::GetRange(GetRange {
            bucket,
            key,
            upload,
            part,
            offset: 0,
            length: 9,
            options,
            unverified: false,
        })
    };
    for upload in [UPLOAD, upload] {
        let read = nodes.ask(1, range(upload));
        assert!(matches!(read, Ok(Response::Range(read)) if read.bytes == value(PIECE)[..9]));
    }
}

/// Repairs the key, and returns the report on its only value.
fn repair(nodes: &mut Nodes, at: usize) -> RepairedValue {
    let target = RepairTarget::Key { bucket: bucket(), key: key("k") };
    let repair = Request::Repair(Repair { target, options: request_options() });
    match nodes.ask(at, repair) {
        Ok(Response::Repair(RepairDone { large: Some(mut values), .. })) if values.len() == 1 => {
            values.remove(0)
        }
        other => panic!("{other:?}"),
    }
}

/// Removes the fragment files of these nodes without notifying their machines.
fn remove_files(nodes: &mut Nodes, of: &[usize]) {
    for node in of {
        let names = open_fragments(&*nodes.nodes[*node].files).unwrap();
        nodes.nodes[*node].worker.run(FragmentJob::Remove { names });
    }
}

#[test]
fn an_ordered_repair_tells_what_is_missing_and_brings_it_back_at_once() {
    let mut nodes = Nodes::new(6);
    let parts = [0, 1].map(|number| nodes.store(number, &value(2 * PIECE)).unwrap());
    nodes.hold(&parts);
    let dot = Dot::new(UPLOAD, 2);
    let whole = RepairedValue { dot, parts: 2, lacking: 0, unreadable: 0, silent: Vec::new() };
    assert_eq!(repair(&mut nodes, 0), whole);
    // Let the first maintenance round finish. The next is not due for a while.
    nodes.pass(MINUTES / 10, None);
    remove_files(&mut nodes, &[2, 4]);
    assert_eq!(repair(&mut nodes, 1), RepairedValue { lacking: 2, ..whole.clone() });
    nodes.pass(1_000, None);
    assert_eq!(parts.map(|part| nodes.spread(&part)), [[1; 6], [1; 6]]);
    assert_eq!(repair(&mut nodes, 2), whole);
}

#[test]
fn a_repair_tells_what_is_lost_from_what_may_come_back() {
    let mut nodes = Nodes::new(6);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.hold(&[part]);
    remove_files(&mut nodes, &[2, 4]);
    nodes.kill(5);
    nodes.nodes[3].is_silent = true;
    let found = repair(&mut nodes, 0);
    assert_eq!((found.lacking, found.unreadable), (1, 1));
    assert_eq!(found.silent, [node_id(3), node_id(5)]);
    nodes.nodes[3].is_silent = false;
    nodes.start(5);
    remove_files(&mut nodes, &[5]);
    let found = repair(&mut nodes, 0);
    assert_eq!((found.lacking, found.unreadable, found.silent), (1, 1, Vec::new()));
}

#[test]
fn a_fragment_that_rots_is_found_and_reconstructed() {
    let mut nodes = Nodes::new(6);
    let part = nodes.store(0, &value(2 * PIECE)).unwrap();
    nodes.hold(&[part]);
    let damaged = nodes.nodes[2].files.clone();
    let name = open_fragments(&*damaged).unwrap()[0];
    assert!(damaged.flip(&name.to_string(), 13_000, 1));
    nodes.pass(15 * MINUTES, None);
    assert_eq!(nodes.spread(&part), [1; 6]);
    let sound = nodes.nodes[2]
        .worker
        .run(FragmentJob::Scrub { name: open_fragments(&*damaged).unwrap()[0] });
    assert!(matches!(sound, FragmentDone::Sound { .. }), "{sound:?}");
}

#[test]
fn a_piece_that_comes_once_more_after_its_part_was_sealed_does_no_harm() {
    let mut nodes = Nodes::new(6);
    let place = nodes.place(0, 0).unwrap();
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    let part = nodes.seal(0, &place, PIECE).unwrap();
    nodes.put_piece(1, &place, 0, value(PIECE)).unwrap();
    nodes.pass(15 * MINUTES, None);
    assert_eq!(nodes.spread(&part), [1; 6]);
}

#[test]
fn a_value_whose_holders_are_slow_is_not_called_damaged() {
    let mut nodes = Nodes::new(6);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.hold(&[part]);
    (1..4).for_each(|node| nodes.nodes[node].is_silent = true);
    assert_eq!(nodes.range(0, &part, 0, PIECE), Err(RequestError::DeadlineExceeded));
    (1..4).for_each(|node| nodes.nodes[node].is_silent = false);
    assert_eq!(nodes.range(0, &part, 0, PIECE).unwrap(), value(PIECE));
}

#[test]
fn idle_unsealed_fragments_expire() {
    let mut nodes = Nodes::new(6);
    let place = nodes.place(0, 0).unwrap();
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    let used = |nodes: &Nodes| nodes.nodes.iter().map(|node| node.files.used()).sum::<u64>();
    nodes.pass(5 * MINUTES, None);
    assert!(used(&nodes) > 0);
    nodes.pass(6 * MINUTES, None);
    assert_eq!(used(&nodes), 0);
}

#[test]
fn a_value_is_not_called_damaged_because_a_holder_says_nothing() {
    let mut nodes = Nodes::new(3);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.hold(&[part]);
    nodes.nodes[2].is_silent = true;
    assert_eq!(nodes.range(0, &part, 0, PIECE).unwrap(), value(PIECE));
    nodes.nodes[1].is_silent = true;
    let refused = nodes.range(0, &part, 0, PIECE);
    assert!(
        matches!(refused, Err(RequestError::Unavailable { .. } | RequestError::DeadlineExceeded)),
        "{refused:?}"
    );
}
