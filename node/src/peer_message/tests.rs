//! Every message round-trips, and no input makes the decoder panic.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_antientropy::{Answer, Question, Sum};
use kvorum_protocol::codec::{decode, encode};
use kvorum_protocol::message::LayoutHash;
use kvorum_protocol::message::response::Response;
use kvorum_protocol::message::{
    Duty, FragmentsLeft, Get, Happened, KeptCopy, KeyEvent, LayoutLabel, LeafSum, Nothing, Request,
    RequestOptions, Testimony, TokenTerms, Way, WriteMode,
};
use kvorum_protocol::{
    AccessToken, Actor, Change, Dot, EncodedSet, Grant, Key, OperationId, RecordKey, Replaces,
    Rights, Space, TokenId, VersionSet,
};
use kvorum_ring::{ClassId, Layout, LayoutInput, Member, NodeId, PartitionCount, PartitionId};

use super::{
    FetchOutcome, GcAnswer, GcStep, OfferedPage, PeerEntry, PeerFrame, PeerHold, PeerMessage,
    PeerPage, PeerScan, PositionReport, ReplicaRefusal, ReplicateOutcome, ScanOutcome, Settled,
    Tombstone,
};
use crate::catalog::{self, Catalog, Edit, Position, TokenEntry, Update};
use crate::epoch::{
    Accepted, Ballot, CatalogPhase, Epoch, Kept, Vote, Walked, decode_layout, encode_layout,
};
use crate::fuzz::{LAYOUT_MEMORY_BYTES, Target, reads_back};

fn frame(token: u64, message: PeerMessage) -> PeerFrame {
    PeerFrame::new(token, 0, message)
}

fn record_key() -> RecordKey {
    RecordKey {
        space: Space::Owned,
        class: ClassId(0),
        partition: PartitionId(5),
        bucket: "b".parse().unwrap(),
        key: Key::new("k").unwrap(),
    }
}

fn set() -> EncodedSet {
    let change = Change::Value { bytes: Bytes::from_static(b"v"), expires_at_ms: None };
    let minted = VersionSet::empty().mint(Actor(7), Replaces::Nothing, change, OperationId(9));
    EncodedSet::new(&minted.unwrap().set)
}

fn replica_report() -> Testimony {
    let minted = Happened::Minted {
        dot: Dot::new(Actor(7), 1),
        operation: OperationId(9),
        mode: WriteMode::Latest,
        replaced: 0,
        live: 1,
        within_ms: 10_000,
        stands_in: false,
    };
    Testimony {
        node: NodeId(3),
        now_ms: 1_800_000_000_000,
        up_ms: 5_000,
        remembers_ms: 5_000,
        layout: LayoutLabel { lineage: 1, version: 2, hash: LayoutHash([7; 32]) },
        refilling: false,
        owned: KeptCopy::Damaged { sequence: 6, place: None },
        hinted: KeptCopy::Absent,
        leaf: Some(LeafSum(1 << 100)),
        peers: Vec::new(),
        events: vec![KeyEvent { ago_ms: 70, what: minted }],
    }
}

fn held() -> PeerHold {
    PeerHold {
        key: record_key().in_space(Space::Hinted),
        set: set(),
        targets: vec![NodeId(7)],
        spare: true,
    }
}

/// The messages of `kv key why`.
fn explaining() -> Vec<PeerFrame> {
    let reason = ReplicaRefusal::Late;
    vec![
        frame(11, PeerMessage::Explain { key: record_key(), deadline_ms: 5 }),
        frame(11, PeerMessage::Explained { replica_report: Box::new(replica_report()) }),
        frame(11, PeerMessage::NotExplained { reason }),
    ]
}

/// The messages of a tombstone GC round.
fn collecting() -> Vec<PeerFrame> {
    let (class, partition) = (ClassId(0), PartitionId(5));
    let settled = Settled { node: NodeId(7), first: 1 << 43, before: 99 };
    let tombstones = vec![Tombstone {
        key: record_key(),
        digest: set().digest(),
        spent: vec![Dot::new(Actor(7), 3)],
    }];
    let steps = [
        GcStep::Watch { class, partition, others: vec![7, u64::MAX] },
        GcStep::Settle,
        GcStep::Fence {
            class,
            partition,
            settled: vec![settled.clone()],
            floor: Default::default(),
        },
        GcStep::Drop { class, partition, tombstones },
    ];
    let answers = [
        GcAnswer::Watching { wall_ms: 9 },
        GcAnswer::Holds { targets: vec![NodeId(7)] },
        GcAnswer::Settled(settled),
        GcAnswer::Fenced { is_quiet: true },
        GcAnswer::Dropped { count: 3 },
        GcAnswer::Refused { reason: ReplicaRefusal::Stopping },
    ];
    let steps = steps.map(|step| frame(12, PeerMessage::Collect { step: Box::new(step) }));
    let answers =
        answers.map(|answer| frame(12, PeerMessage::Collected { answer: Box::new(answer) }));
    steps.into_iter().chain(answers).collect()
}

/// An epoch in which one node is being replaced and another was removed.
fn epoch() -> Arc<Epoch> {
    let layout = |version: u64| {
        let (partitions, classes) = (PartitionCount::new(1).unwrap(), vec![Default::default()]);
        let members = vec![Member::new(NodeId(version.into()))];
        let input = LayoutInput { lineage: 0, version, partitions, classes, members };
        Arc::new(Layout::plan(input, None).unwrap())
    };
    let stores = [(NodeId(1), 5)].into();
    let first = Epoch { stores, ..Epoch::first(layout(1)) };
    Arc::new(first.without(&[NodeId(9)], false).moving_to(layout(2)))
}

fn vote() -> Vote {
    let ballot = Ballot { round: 2, node: NodeId(1), token: 13 };
    Vote {
        promised: Some(ballot),
        accepted: Some(Accepted { ballot, epoch: Some(epoch()), catalog: None }),
    }
}

/// The messages about epochs and handover.
fn changing() -> Vec<PeerFrame> {
    let ballot = Box::new(vote().promised.unwrap());
    let fragments = Some(FragmentsLeft { held: 3, to_move: 2 });
    let duty = Box::new(Duty { partitions: 4, records: 7, fragments, ..Duty::default() });
    let RecordKey { class, partition, bucket, key, .. } = record_key();
    let (after, records) = (Some((bucket, key)), vec![(1 << 100, set().digest())]);
    let page = Box::new(OfferedPage {
        class,
        partition,
        after,
        through: None,
        records,
        ahead: Vec::new(),
    });
    let messages = [
        PeerMessage::Hello,
        PeerMessage::Epoch { epoch: epoch(), catalog: None },
        PeerMessage::Propose { ballot, epoch: None, catalog: None },
        PeerMessage::Voted { store: 5, vote: Box::new(vote()), has_taken: false },
        PeerMessage::AskDuty,
        PeerMessage::Duty { store: 5, duty, disk: 0 },
        PeerMessage::Offer { number: 1, page },
        PeerMessage::Lacking { number: 1, places: Some(vec![0]), fingerprints: Vec::new() },
    ];
    let mut frames = Vec::from(messages.map(|message| frame(13, message)));
    frames.push(PeerFrame { epoch: 2, ..replicated(13, ReplicateOutcome::Durable, 0) });
    frames
}

/// The messages of `consensus` buckets.
fn voting() -> [PeerFrame; 2] {
    [
        PeerMessage::Accept { round: 2, key: record_key(), set: set(), deadline_ms: 5 },
        PeerMessage::Accepted { round: 2, outcome: ReplicateOutcome::Durable, held: None },
    ]
    .map(|message| frame(14, message))
}

/// A catalog with a bucket and a token, and an edit with every kind of change.
fn catalog_updates() -> [Update; 2] {
    let terms = TokenTerms {
        name: "t".parse().unwrap(),
        digest: AccessToken::new(TokenId(3), [7; 32]).digest(),
        grants: vec![Grant { bucket: None, rights: Rights::READ }],
        created_at_ms: 9,
        expires_at_ms: None,
        in_flight: None,
        rate: None,
    };
    let entry = TokenEntry { terms, scope: Default::default(), revision: 2, revoked_at_ms: None };
    let name = |generation| record_key().bucket.with_generation(generation);
    let changes = vec![
        catalog::Change::RemoveBucket { name: name(1), floor: 8 },
        catalog::Change::SetBucket { name: name(2), settings: Default::default() },
        catalog::Change::SetToken { id: TokenId(3), entry: Arc::new(entry) },
        catalog::Change::ForgetToken { id: TokenId(4) },
    ];
    let edit = Arc::new(Edit { revision: 2, proposer: 15, changes });
    let edits = Update::Edits { after: 1, edits: vec![edit] };
    let catalog = edits.applied_to(Some(&Arc::new(Catalog::new(6, 1)))).unwrap();
    [edits, Update::Snapshot { catalog }]
}

/// The messages about the catalog.
fn cataloguing() -> Vec<PeerFrame> {
    let [edits, snapshot] = catalog_updates().map(Box::new);
    let report = Box::new(PositionReport {
        store: 5,
        revision: 2,
        is_deciding: true,
        is_gossiped: false,
        frozen: Some([7; 32]),
        has_lost_catalog: false,
    });
    let ballot = vote().promised.unwrap();
    let accepted = Some(Accepted { ballot, epoch: None, catalog: Some(Update::clone(&edits)) });
    let bucket = record_key().bucket.with_generation(2);
    let started = Arc::new(Epoch { catalog: CatalogPhase::Active, ..Epoch::clone(&epoch()) });
    let messages = [
        PeerMessage::Epoch { epoch: started, catalog: Some(snapshot) },
        PeerMessage::Propose {
            ballot: Box::new(ballot),
            epoch: None,
            catalog: Some(edits.clone()),
        },
        PeerMessage::Voted {
            store: 5,
            vote: Box::new(Vote { accepted, ..vote() }),
            has_taken: true,
        },
        PeerMessage::Edits { catalog: edits },
        PeerMessage::AskPosition,
        PeerMessage::Position { report },
        PeerMessage::Confirm { bucket: bucket.clone() },
        PeerMessage::Confirmed { refusal: Some(ReplicaRefusal::Outdated) },
        PeerMessage::AskFloor { bucket, absent: None },
        PeerMessage::Floor { count: Some(8), revision: 2 },
        PeerMessage::Stalled,
    ];
    let catalog = Position { id: 6, revision: 2 };
    messages.map(|message| PeerFrame { token: 15, epoch: 1, catalog, message }).into()
}

fn replicated(token: u64, outcome: ReplicateOutcome, held_for: u8) -> PeerFrame {
    frame(token, PeerMessage::Replicated { outcome, held_for })
}

fn fetched(outcome: FetchOutcome, rebuilding: bool, handovers: u64) -> PeerFrame {
    frame(
        4,
        PeerMessage::Fetched { outcome, rebuilding, handovers, synced: true, transient: false },
    )
}

fn range() -> PeerScan {
    PeerScan {
        class: ClassId(1),
        partitions: vec![PartitionId(0), PartitionId(4_095)],
        bucket: "b".parse().unwrap(),
        prefix: Bytes::from_static(b"p"),
        after: Some(Key::new("pa").unwrap()),
        limit: 100,
        siblings_only: false,
        unexpired_only: false,
        uploads_only: false,
        delimiter: Bytes::new(),
        digests: false,
        live_only: false,
        current_only: false,
    }
}

fn entry() -> PeerEntry {
    let (key, uploads) = (Key::new("pb").unwrap(), Vec::new());
    PeerEntry { key, siblings: 2, value_bytes: 64, uploads, digest: None }
}

fn every_kind() -> Vec<PeerFrame> {
    let reason = ReplicaRefusal::Overloaded { retry_after_ms: 20 };
    let get =
        Get::new("b".parse().unwrap(), Key::new("k").unwrap(), RequestOptions::new(OperationId(1)));
    let entries = vec![entry()];
    let response = Response::Done(Nothing {});
    let clock = set().clock().clone();
    let question = Question::Offer { key: record_key(), clock, digest: Sum(1 << 100) };
    let answer = Answer::Offered { set: Some(set()), wants: true };
    let mut kinds = vec![
        frame(
            1,
            PeerMessage::Replicate {
                key: record_key(),
                set: set(),
                deadline_ms: 5,
                way: Way::Exchange,
                base: None,
            },
        ),
        replicated(u64::MAX, ReplicateOutcome::Durable, 2),
        replicated(2, ReplicateOutcome::Refused { reason }, 0),
        frame(3, PeerMessage::Fetch { key: record_key(), digest_only: false, deadline_ms: 5 }),
        fetched(FetchOutcome::Held { set: set() }, false, 0),
        fetched(FetchOutcome::Digest { digest: set().digest() }, false, 0),
        fetched(FetchOutcome::Absent, true, u64::MAX),
        fetched(FetchOutcome::Damaged, true, 0),
        frame(
            5,
            PeerMessage::Forward {
                hops: 1,
                request: Box::new(Request::Get(get)),
                deadline_ms: 9,
                stamp: 11,
            },
        ),
        frame(6, PeerMessage::Forwarded { response: Box::new(response), stamp: 11 }),
        frame(6, PeerMessage::Stamped { stamp: 12 }),
        frame(7, PeerMessage::Scan { scan: 3, range: Box::new(range()), deadline_ms: 9 }),
        frame(
            8,
            PeerMessage::Scanned {
                scan: 3,
                outcome: ScanOutcome::Page(PeerPage { entries, more: true, through: None }),
            },
        ),
        frame(8, PeerMessage::Scanned { scan: 3, outcome: ScanOutcome::Damaged }),
        frame(9, PeerMessage::Hold { held: Box::new(held()), deadline_ms: 5 }),
        frame(
            10,
            PeerMessage::Deliver {
                key: record_key(),
                set: set(),
                deadline_ms: 5,
                way: Way::Exchange,
            },
        ),
        frame(10, PeerMessage::Delivered { outcome: ReplicateOutcome::Durable, credit: 64 }),
        frame(9, PeerMessage::Ask { number: 2, question: Box::new(question) }),
        frame(9, PeerMessage::Answered { number: 2, answer: Box::new(answer), credit: 3 }),
        frame(9, PeerMessage::AskClock),
        frame(9, PeerMessage::Clock { wall_ms: 1_800_000_000_000 }),
    ];
    kinds.extend(explaining());
    kinds.extend(collecting());
    kinds.push(frame(9, PeerMessage::Prune { key: record_key() }));
    kinds.extend(changing());
    kinds.extend(voting());
    kinds.extend(cataloguing());
    kinds
}

#[test]
fn the_messages_of_every_put_and_get_set_the_size_of_all() {
    assert!(
        size_of::<PeerMessage>() <= 112,
        "a rare large kind makes every move of every message dearer"
    );
}

#[test]
fn every_message_reads_back_as_it_was_written() {
    for message in every_kind() {
        assert_eq!(decode::<PeerFrame>(encode(&message)), Ok(message));
    }
}

/// Each line of `vectors.txt` has a message kind and its bytes from the release that introduced it, in the order of [`every_kind`].
#[test]
fn messages_have_the_bytes_of_the_first_release() {
    let vectors: Vec<(&str, Vec<u8>)> = include_str!("vectors.txt")
        .lines()
        .map(|line| {
            let (kind, digits) = line.split_once(' ').unwrap();
            let byte = |pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap();
            (kind, digits.as_bytes().chunks(2).map(byte).collect())
        })
        .collect();
    let frames = every_kind();
    assert_eq!(vectors.len(), frames.len());
    for ((kind, bytes), frame) in vectors.into_iter().zip(frames) {
        assert!(format!("{:?}", frame.message).starts_with(kind));
        assert_eq!(decode::<PeerFrame>(Bytes::from(bytes.clone())), Ok(frame.clone()), "{kind}");
        // Fields of `Get`, `PeerScan`, `PeerEntry`, `Epoch` and `Fence` were appended later.
        let has_grown = matches!(
            frame.message,
            PeerMessage::Forward { .. }
                | PeerMessage::Scan { .. }
                | PeerMessage::Scanned { outcome: ScanOutcome::Page(_), .. }
                | PeerMessage::Epoch { catalog: None, .. }
                | PeerMessage::Voted { has_taken: false, .. }
        ) || matches!(&frame.message, PeerMessage::Collect { step } if matches!(**step, GcStep::Fence { .. }));
        if let PeerMessage::Fetched { .. } = frame.message {
            // `transient` was appended: the array is longer by one `false`.
            assert_eq!(encode(&frame)[..], [&[bytes[0] + 1], &bytes[1..], &[0xc2]].concat());
        } else if let PeerMessage::Replicate { .. } | PeerMessage::Propose { catalog: None, .. } =
            frame.message
        {
            // Likewise `base` and `catalog`, as a nil.
            assert_eq!(encode(&frame)[..], [&[bytes[0] + 1], &bytes[1..], &[0xc0]].concat());
        } else if let PeerMessage::Duty { .. } = frame.message {
            // Likewise `disk`, as a zero.
            assert_eq!(encode(&frame)[..], [&[bytes[0] + 1], &bytes[1..], &[0]].concat());
        } else if let PeerMessage::Lacking { .. } = frame.message {
            // Likewise `fingerprints`, as an empty array.
            assert_eq!(encode(&frame)[..], [&[bytes[0] + 1], &bytes[1..], &[0x90]].concat());
        } else if let PeerMessage::Offer { .. } = frame.message {
            // Likewise `ahead`, within the page.
            assert_eq!(
                encode(&frame)[..],
                [&bytes[..4], &[bytes[4] + 1], &bytes[5..], &[0x90]].concat()
            );
        } else if let PeerMessage::AskFloor { .. } = frame.message {
            // Likewise `absent`, before the catalog's position.
            let (fields, position) = bytes[5..].split_last_chunk::<2>().unwrap();
            let grown = [&bytes[..4], &[bytes[4] + 1], fields, &[0xc0], position].concat();
            assert_eq!(encode(&frame)[..], grown);
        } else if let PeerMessage::Epoch { epoch, catalog: Some(_) } = &frame.message {
            // Likewise `departed` and `requires_encryption`, within the epoch.
            let (epoch_bytes, catalog) = bytes[6..].split_at(encode(&**epoch).len() - 2);
            // And `former_quotas`, within the catalog, which follows its format number.
            let (fields, position) = catalog[3..].split_last_chunk::<2>().unwrap();
            let catalog = [&catalog[..2], &[catalog[2] + 1], fields, &[0x90], position].concat();
            let grown = [&bytes[..6], &[bytes[6] + 2], &epoch_bytes[1..], &[0x90, 0xc2], &catalog];
            assert_eq!(encode(&frame)[..], grown.concat());
        } else if !has_grown {
            assert_eq!(encode(&frame)[..], bytes, "{kind}");
        }
    }
}

fn kept() -> Kept {
    let walked = vec![Walked { node: NodeId(1), first: 0, count: 1 }];
    Kept { vote: vote(), done: Some(1), walked, ..Kept::new(5, epoch()) }
}

#[test]
fn what_the_first_release_has_kept_of_epochs_is_read() {
    let digits = include_str!("kept.txt").trim().as_bytes().chunks(2);
    let bytes = digits.map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap());
    assert_eq!(decode::<Kept>(bytes.collect()), Ok(kept()));
}

#[test]
fn a_message_cut_anywhere_is_an_error_and_never_a_panic() {
    for message in every_kind() {
        let bytes = encode(&message);
        for end in 0..bytes.len() {
            assert!(decode::<PeerFrame>(bytes.slice(..end)).is_err(), "{message:?} cut at {end}");
        }
    }
}

#[test]
fn a_message_with_a_flipped_bit_never_panics() {
    for message in every_kind() {
        let bytes = encode(&message);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let _ = decode::<PeerFrame>(Bytes::from(flipped));
        }
    }
}

#[test]
fn fields_of_a_later_version_are_skipped() {
    // [2, token 9, [1], an array that this version does not know]
    let later = Bytes::from_static(&[0x95, 2, 9, 0x91, 1, 3, 0x92, 1, 2]);
    let outcome = ReplicateOutcome::Durable;
    let message = frame(9, PeerMessage::Replicated { outcome: outcome.clone(), held_for: 3 });
    assert_eq!(decode::<PeerFrame>(later), Ok(message));
    // Messages from earlier versions lack the appended fields.
    let earlier = Bytes::from_static(&[0x93, 2, 9, 0x91, 1]);
    let message = frame(9, PeerMessage::Replicated { outcome, held_for: 0 });
    assert_eq!(decode::<PeerFrame>(earlier), Ok(message));
    let earlier = Bytes::from_static(&[0x94, 4, 9, 0x91, 2, 0xc2]);
    let (outcome, rebuilding) = (FetchOutcome::Absent, false);
    let message = frame(
        9,
        PeerMessage::Fetched { outcome, rebuilding, handovers: 0, synced: false, transient: false },
    );
    assert_eq!(decode::<PeerFrame>(earlier), Ok(message));
    let reason = Bytes::from_static(&[0x93, 2, 9, 0x92, 2, 0x92, 99, 1]);
    let message = frame(
        9,
        PeerMessage::Replicated {
            outcome: ReplicateOutcome::Refused { reason: ReplicaRefusal::Other(99) },
            held_for: 0,
        },
    );
    assert_eq!(decode::<PeerFrame>(reason), Ok(message));
}

#[test]
fn tags_are_pinned() {
    let tags: Vec<u8> = every_kind().iter().map(|frame| encode(&frame.message)[1]).collect();
    assert_eq!(
        tags,
        [
            1, 2, 2, 3, 4, 4, 4, 4, 5, 6, 49, 7, 8, 8, 12, 13, 14, 20, 21, 30, 31, 40, 41, 42, 50,
            50, 50, 50, 51, 51, 51, 51, 51, 51, 52, 60, 61, 62, 63, 64, 65, 66, 67, 2, 70, 71, 61,
            62, 63, 80, 81, 82, 83, 84, 85, 86, 87
        ]
    );
    let fetch =
        frame(3, PeerMessage::Fetch { key: record_key(), digest_only: false, deadline_ms: 5 });
    assert_eq!(
        encode(&fetch)[..],
        [0x95, 3, 3, 0x95, 0, 0, 5, 0xc4, 1, b'b', 0xc4, 1, b'k', 0xc2, 5]
    );
}

#[test]
fn fuzz_peer_frames() {
    Target::new(every_kind().iter().map(encode))
        .memory(LAYOUT_MEMORY_BYTES)
        .run(|input| reads_back::<PeerFrame>(input).map(drop));
}

#[test]
fn fuzz_layouts() {
    let members = (1..=4).map(|id| Member::new(NodeId(id))).collect();
    let (partitions, classes) = (PartitionCount::new(4).unwrap(), vec![Default::default()]);
    let input = LayoutInput { lineage: 1, version: 2, partitions, classes, members };
    let samples = [&Layout::plan(input, None).unwrap(), &epoch().layout].map(encode_layout);
    Target::new(samples).memory(LAYOUT_MEMORY_BYTES).run(|input| {
        let layout = decode_layout(input).ok()?;
        for class in layout.classes() {
            for partition in layout.partitions().partitions() {
                let row =
                    layout.preference(class.id(), partition).expect("every partition has one");
                assert_eq!(row.owners().len(), layout.members().len().min(class.n().into()));
                assert!(row.nodes().all(|node| layout.member(node).is_some()));
            }
        }
        assert_eq!(decode_layout(&encode_layout(&layout)), Ok(layout));
        Some(())
    });
}

#[test]
fn fuzz_epochs() {
    let samples = [encode(&epoch()), encode(&epoch().advanced())];
    Target::new(samples).memory(LAYOUT_MEMORY_BYTES).run(|input| {
        let epoch: Epoch = reads_back(input)?;
        assert!(epoch.voters().is_subset(&epoch.people()));
        assert!(!epoch.is_stuck() || epoch.target().is_some());
        assert!(epoch.advanced().without(&[NodeId(1)], true).number > epoch.number);
        Some(())
    });
}
