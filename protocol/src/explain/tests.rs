//! Tests each finding against synthetic replica reports.

use kvorum_ring::{NodeId, PartitionId};

use super::{
    Behind, Explanation, Finding, Forgotten, Mending, Outage, Reason, Suspect, Verdict, WaitsFor,
    explain,
};
use crate::message::cluster::{LayoutHash, LayoutLabel};
use crate::message::error::{OwnerCause, OwnerFailure};
use crate::message::why::{
    Happened, KeptBallots, KeptCopy, KeptDeletion, KeptRecord, KeptVersion, KeyEvent, LeafSum,
    PeerSight, Testimony, WhyDone, WriteMode,
};
use crate::version::{Actor, Ballot, Clock, Dot, OperationId};

const NOW_MS: u64 = 1_800_000_000_000;

fn node(number: u128) -> NodeId {
    NodeId(number)
}

fn dot(actor: u64, counter: u64) -> Dot {
    Dot::new(Actor(actor), counter)
}

/// A record with these clock entries and live dots.
fn record(clock: &[(u64, u64)], live: &[Dot]) -> KeptRecord {
    let version = |dot: &Dot| KeptVersion {
        dot: *dot,
        operation: OperationId(dot.counter.into()),
        bytes: 5,
        expires_at_ms: None,
        open: false,
        hidden: false,
    };
    KeptRecord {
        ballots: None,
        clock: Clock::of(clock.iter().map(|(actor, counter)| (Actor(*actor), *counter))),
        versions: live.iter().map(version).collect(),
        live: live.len() as u32,
        deletions: Vec::new(),
        digest: LeafSum(live.iter().map(|dot| u128::from(dot.actor.0 * 7 + dot.counter)).sum()),
        sequence: 9,
        synced: true,
        in_memory: true,
        place: None,
        indexed: true,
        actor: None,
        held_for: Vec::new(),
        spare: false,
        held_ms: None,
    }
}

/// The report of a node that has been up for a minute and can reach all peers.
fn report(number: u128, owned: KeptCopy) -> Testimony {
    let others = (1..=4).filter(|other| *other != number);
    let sight = |other| PeerSight {
        node: node(other),
        up: true,
        fell_ms: None,
        rose_ms: Some(59_000),
        compared_ms: None,
    };
    Testimony {
        node: node(number),
        now_ms: NOW_MS,
        up_ms: 60_000,
        remembers_ms: 60_000,
        layout: LayoutLabel { lineage: 1, version: 1, hash: LayoutHash([1; 32]) },
        refilling: false,
        owned,
        hinted: KeptCopy::Absent,
        leaf: Some(LeafSum(1)),
        peers: others.map(sight).collect(),
        events: Vec::new(),
    }
}

/// Three owners and a fallback that holds nothing.
fn done(owners: [KeptRecord; 3]) -> WhyDone {
    let owned = (1..).zip(owners);
    let mut testimonies: Vec<Testimony> =
        owned.map(|(number, record)| report(number, KeptCopy::Record(record))).collect();
    testimonies.push(Testimony { leaf: None, ..report(4, KeptCopy::Absent) });
    WhyDone {
        partition: PartitionId(5),
        owners: vec![node(1), node(2), node(3)],
        fallbacks: vec![node(4)],
        testimonies,
        silent: Vec::new(),
        took_ms: 3,
        unchanged_ms: None,
    }
}

fn minted(dot: Dot, ago_ms: u64, mode: WriteMode) -> KeyEvent {
    let what = Happened::Minted {
        dot,
        operation: OperationId(7),
        mode,
        replaced: 1,
        live: 1,
        within_ms: 10_000,
        stands_in: false,
    };
    KeyEvent { ago_ms, what }
}

fn left_behind(number: u128, dot: Dot, ago_ms: u64) -> KeyEvent {
    let cause = OwnerCause::Unreachable;
    KeyEvent { ago_ms, what: Happened::LeftBehind { node: node(number), cause, dot } }
}

fn behind(explanation: &Explanation) -> Vec<&Behind> {
    let behind = explanation.findings.iter().filter_map(|finding| match finding {
        Finding::Behind(behind) => Some(behind),
        _ => None,
    });
    behind.collect()
}

/// Reports in which the second of three owners has missed the second of two writes.
fn one_behind() -> WhyDone {
    let new = record(&[(10, 2)], &[dot(10, 2)]);
    let old = record(&[(10, 1)], &[dot(10, 1)]);
    done([new.clone(), old, new])
}

#[test]
fn owners_that_hold_the_same_agree_and_there_is_nothing_to_say() {
    let same = record(&[(10, 1)], &[dot(10, 1)]);
    let explanation = explain(&done([same.clone(), same.clone(), same]));
    assert_eq!((explanation.verdict, explanation.findings.len()), (Verdict::Agree, 0));
    assert_eq!(explanation.siblings.0[0].owners, [node(1), node(2), node(3)]);
}

#[test]
fn a_key_is_reported_absent_only_if_every_node_can_confirm_it() {
    let mut done = one_behind();
    done.testimonies.iter_mut().for_each(|report| report.owned = KeptCopy::Absent);
    assert_eq!(explain(&done).verdict, Verdict::Nothing);
    done.testimonies[1].refilling = true;
    assert_eq!(explain(&done).verdict, Verdict::AgreeAsFarAsKnown);
    done.testimonies[1].refilling = false;
    let fallback = done.testimonies.pop().expect("the fallback").node;
    done.silent.push(OwnerFailure { node: fallback, cause: OwnerCause::Unreachable });
    assert_eq!(explain(&done).verdict, Verdict::AgreeAsFarAsKnown);
}

#[test]
fn an_owner_that_was_down_is_behind_by_the_writes_it_missed() {
    let mut done = one_behind();
    let sight = &mut done.testimonies[0].peers[0];
    (sight.fell_ms, sight.rose_ms) = (Some(9_000), Some(2_000));
    done.testimonies[0].events =
        vec![minted(dot(10, 2), 5_000, WriteMode::Latest), left_behind(2, dot(10, 2), 4_990)];
    let held = KeptRecord { held_for: vec![node(2)], ..record(&[(10, 2)], &[dot(10, 2)]) };
    done.testimonies[3].hinted = KeptCopy::Record(held);

    let explanation = explain(&done);
    assert_eq!(explanation.verdict, Verdict::Behind { owners: 1 });
    let [behind] = behind(&explanation)[..] else { panic!("{explanation:?}") };
    assert_eq!((behind.node, behind.shows, behind.lacks.len()), (node(2), true, 1));
    let lack = &behind.lacks[0];
    assert_eq!((lack.dot, lack.live, lack.ago_ms), (dot(10, 2), true, Some(5_000)));
    assert_eq!(lack.holders, [node(1), node(3), node(4)]);
    let outage = Outage { by: node(1), fell_ms: Some(9_000), rose_ms: Some(2_000), now_ms: NOW_MS };
    let reason = Reason::LeftBehind {
        by: node(1),
        cause: OwnerCause::Unreachable,
        ago_ms: 4_990,
        outage: Some(outage),
    };
    assert_eq!(lack.reason, reason);
    assert_eq!(behind.mending[0], Mending::Hint { node: node(4) });
    assert!(behind.mending.contains(&Mending::Exchange { with: node(3), compared_ms: None }));
}

#[test]
fn a_missing_write_is_in_progress_until_its_deadline_and_then_unexplained() {
    let mut done = one_behind();
    done.testimonies[2].events = vec![minted(dot(10, 2), 4_000, WriteMode::Latest)];
    let explanation = explain(&done);
    let reason = Reason::UnderWay { by: node(3), left_ms: 7_000 };
    assert_eq!(behind(&explanation)[0].lacks[0].reason, reason);
    assert!(behind(&explanation)[0].mending.contains(&Mending::Write { by: node(3) }));

    done.testimonies[2].events = vec![minted(dot(10, 2), 12_500, WriteMode::Latest)];
    let told_at_once = explain(&done);
    assert_eq!(behind(&told_at_once)[0].lacks[0].reason, Reason::Unexplained, "it had ended");
    let reason = |unchanged_ms| {
        let explanation = explain(&WhyDone { unchanged_ms: Some(unchanged_ms), ..done.clone() });
        behind(&explanation)[0].lacks[0].reason.clone()
    };
    assert_eq!((reason(10_000), reason(60_000)), (Reason::OwnersChanged, Reason::Unexplained));
    let mut outdated = done.clone();
    outdated.testimonies[2].layout.version += 1;
    assert_eq!(behind(&explain(&outdated))[0].lacks[0].reason, Reason::OwnersChanged);
    done.took_ms = 2_000;
    let reason = Reason::UnderWay { by: node(3), left_ms: 0 };
    let earlier = explain(&done);
    assert_eq!(behind(&earlier)[0].lacks[0].reason, reason, "the owner testified earlier");
    let changed = explain(&WhyDone { unchanged_ms: Some(10_000), ..done.clone() });
    assert_eq!(behind(&changed)[0].lacks[0].reason, Reason::OwnersChanged, "or is a new one");
    let mut damaged = done.clone();
    damaged.testimonies[1].events = vec![KeyEvent { ago_ms: 200, what: Happened::FoundDamaged }];
    assert_eq!(behind(&explain(&damaged))[0].lacks[0].reason, Reason::Damaged, "a known cause");
    let mut own = done.clone();
    own.testimonies[1].events = std::mem::take(&mut own.testimonies[2].events);
    assert_eq!(behind(&explain(&own))[0].lacks[0].reason, Reason::Unexplained, "one report");

    done.testimonies[2].events = vec![minted(dot(10, 2), 30_000, WriteMode::Latest)];
    assert_eq!(behind(&explain(&done))[0].lacks[0].reason, Reason::Unexplained);

    let unanswered = Happened::Unanswered { operation: OperationId(2) };
    done.testimonies[2].events = vec![KeyEvent { ago_ms: 700, what: unanswered }];
    let unknown = explain(&done);
    let Reason::WriterUnknown { suspects } = &behind(&unknown)[0].lacks[0].reason else {
        panic!("{unknown:?}")
    };
    let third = Suspect { node: node(3), why: Forgotten::Unanswered { ago_ms: 700 } };
    assert!(suspects.contains(&third), "it may have minted what it never heard of");
    done.testimonies[1].refilling = true;
    assert_eq!(behind(&explain(&done))[0].lacks[0].reason, Reason::Refilling);
}

#[test]
fn a_forgotten_writer_is_identified_by_its_record_or_all_candidates_are_listed() {
    let mut done = one_behind();
    done.testimonies.remove(2);
    done.silent.push(OwnerFailure { node: node(3), cause: OwnerCause::TimedOut });
    done.testimonies[0].remembers_ms = 8_000;
    let unknown = explain(&done);
    let Reason::WriterUnknown { suspects } = &behind(&unknown)[0].lacks[0].reason else {
        panic!("{unknown:?}")
    };
    let whys: Vec<(NodeId, Forgotten)> = suspects.iter().map(|one| (one.node, one.why)).collect();
    let restarted = Forgotten::Restarted { ago_ms: 60_000, is_writer: false, lacks: true };
    assert_eq!(
        whys,
        [
            (node(1), Forgotten::Overwritten { ago_ms: 8_000, is_writer: false, lacks: false }),
            (node(2), restarted),
            (node(3), Forgotten::Silent),
            (node(4), restarted),
        ]
    );
    let KeptCopy::Record(record) = &mut done.testimonies[0].owned else { unreachable!() };
    record.actor = Some(Actor(10));
    let named = explain(&done);
    let why = Forgotten::Overwritten { ago_ms: 8_000, is_writer: true, lacks: false };
    let reason = Reason::WriterUnknown { suspects: vec![Suspect { node: node(1), why }] };
    assert_eq!(behind(&named)[0].lacks[0].reason, reason);
}

#[test]
fn a_damaged_record_is_behind_by_everything_because_it_is_damaged() {
    let mut done = one_behind();
    done.testimonies[1].owned = KeptCopy::Damaged { sequence: 4, place: None };
    let explanation = explain(&done);
    assert!(explanation.findings.contains(&Finding::Damaged { node: node(2) }));
    assert_eq!(behind(&explanation)[0].lacks[0].reason, Reason::Damaged);
    assert_eq!(explanation.verdict, Verdict::Behind { owners: 1 });
}

#[test]
fn corruption_explains_missing_writes_until_they_are_restored() {
    let mut done = one_behind();
    done.testimonies[2].events = vec![minted(dot(10, 2), 30_000, WriteMode::Latest)];
    let found = |ago_ms| vec![KeyEvent { ago_ms, what: Happened::FoundDamaged }];
    done.testimonies[1].events = found(20_000);
    assert_eq!(behind(&explain(&done))[0].lacks[0].reason, Reason::Damaged);
    done.testimonies[1].events = found(40_000);
    let later = explain(&done);
    assert_eq!(behind(&later)[0].lacks[0].reason, Reason::Unexplained, "written after that");
}

#[test]
fn siblings_name_their_writers_and_the_newest_needs_all_write_times() {
    let both = record(&[(10, 2), (20, 1)], &[dot(10, 2), dot(20, 1)]);
    let mut done = done([both.clone(), both.clone(), both]);
    done.testimonies[0].events = vec![minted(dot(10, 2), 5_000, WriteMode::Context)];
    let explanation = explain(&done);
    assert!(explanation.verdict == Verdict::Agree && explanation.siblings.are_several());
    assert_eq!(explanation.siblings.newest(), None, "nobody knows when the other was written");

    done.testimonies[2].events = vec![minted(dot(20, 1), 4_000, WriteMode::Beside)];
    let explanation = explain(&done);
    let newest = explanation.siblings.newest().expect("both are known");
    assert_eq!((newest.version.dot, newest.writer), (dot(20, 1), Some(node(3))));
    assert_eq!(newest.written_at_ms, Some(NOW_MS - 4_000));
    assert_eq!(newest.mode, Some(WriteMode::Beside));
}

#[test]
fn an_open_upload_is_no_sibling_and_no_reader_misses_it() {
    let (value, upload) = (dot(10, 1), dot(20, 1));
    let mut open = record(&[(10, 1), (20, 1)], &[value, upload]);
    open.versions[1].open = true;
    let aborted = record(&[(10, 1), (20, 1)], &[value]);
    let unaware = record(&[(10, 1)], &[value]);
    for other in [aborted, unaware] {
        let explanation = explain(&done([open.clone(), open.clone(), other]));
        assert!(matches!(explanation.verdict, Verdict::Agree | Verdict::AgreeOnLive));
        assert!(behind(&explanation).iter().all(|behind| !behind.shows));
        assert_eq!(explanation.siblings.0.len(), 1);
    }
}

#[test]
fn a_hidden_attempt_is_no_sibling() {
    let (value, attempt) = (dot(10, 1), dot(20, 1));
    let mut merged = record(&[(10, 1), (20, 1)], &[value, attempt]);
    merged.versions[1].hidden = true;
    let cut_off = record(&[(20, 1)], &[attempt]);
    let explanation = explain(&done([cut_off, merged.clone(), merged]));
    assert_eq!(explanation.siblings.0.len(), 1);
}

#[test]
fn a_hidden_attempt_that_one_owner_has_dropped_is_no_contradiction() {
    let mut held = record(&[(10, 2), (20, 1)], &[dot(10, 2)]);
    held.versions[0].hidden = true;
    let dropped = record(&[(10, 2), (20, 1)], &[]);
    assert_ne!(explain(&done([held.clone(), dropped, held])).verdict, Verdict::Contradiction);
}

#[test]
fn owners_that_know_the_same_and_hold_different_versions_contradict_each_other() {
    let held = record(&[(10, 2)], &[dot(10, 2)]);
    let lost = record(&[(10, 2)], &[]);
    let explanation = explain(&done([held.clone(), lost, held]));
    assert_eq!(explanation.verdict, Verdict::Contradiction);
    let of = Finding::Contradiction { holder: node(1), other: node(2), dot: dot(10, 2) };
    assert!(explanation.findings.contains(&of));
}

#[test]
fn a_tombstone_waits_for_stale_and_unresponsive_nodes() {
    let mut tombstone = record(&[(10, 1), (20, 2)], &[]);
    tombstone.deletions = vec![KeptDeletion { dot: dot(20, 2), operation: OperationId(3) }];
    let live = record(&[(10, 1)], &[dot(10, 1)]);
    let mut done = done([tombstone.clone(), tombstone.clone(), tombstone]);
    let waits = |done: &WhyDone| {
        explain(done).findings.into_iter().find_map(|finding| match finding {
            Finding::Tombstone { waits_for } => Some(waits_for),
            _ => None,
        })
    };
    assert_eq!(waits(&done), Some(vec![WaitsFor::Round]));
    done.testimonies[1].owned = KeptCopy::Record(live);
    done.testimonies.pop();
    done.silent.push(OwnerFailure { node: node(4), cause: OwnerCause::Unreachable });
    assert_eq!(waits(&done), Some(vec![WaitsFor::Silent(node(4)), WaitsFor::Behind(node(2))]));
}

#[test]
fn an_owner_without_a_record_of_a_tombstone_agrees_on_what_is_live() {
    let tombstone = record(&[(20, 2)], &[]);
    let mut done = done([tombstone.clone(), tombstone.clone(), tombstone]);
    done.testimonies[2].owned = KeptCopy::Absent;
    let explanation = explain(&done);
    assert_eq!(explanation.verdict, Verdict::AgreeOnLive);
    assert!(!behind(&explanation)[0].shows);
    done.testimonies.remove(0);
    done.silent.push(OwnerFailure { node: node(1), cause: OwnerCause::TimedOut });
    assert_eq!(explain(&done).verdict, Verdict::AgreeAsFarAsKnown, "one may know more");
}

#[test]
fn a_promise_without_a_state_is_not_a_delete() {
    let promised = Ballot { round: 1, actor: 7 };
    for (accepted, verdict) in [(Ballot::default(), Verdict::Nothing), (promised, Verdict::Agree)] {
        let ballots = Some(Box::new(KeptBallots { promised, accepted, count: 0 }));
        let copy = KeptCopy::Record(KeptRecord { ballots, ..record(&[], &[]) });
        let testimonies = (1..=3).map(|number| report(number, copy.clone())).collect();
        assert_eq!(explain(&WhyDone { testimonies, ..one_behind() }).verdict, verdict);
    }
}

#[test]
fn a_stale_owner_of_a_history_is_told_by_the_revisions_that_differ() {
    let state = |count: u64, revisions: &[u64]| {
        let accepted = Ballot { round: count, actor: 7 };
        let ballots = Some(Box::new(KeptBallots { promised: accepted, accepted, count }));
        let live = Vec::from_iter(revisions.iter().map(|revision| dot(1, *revision)));
        KeptRecord { ballots, ..record(&[], &live) }
    };
    let missed = |stale: &[u64], newest: &[u64]| {
        let findings =
            explain(&done([state(9, newest), state(9, newest), state(8, stale)])).findings;
        let [Finding::Behind(behind)] = &findings[..] else { panic!("{findings:?}") };
        Vec::from_iter(behind.lacks.iter().map(|lack| (lack.dot.counter, lack.live)))
    };
    assert_eq!(missed(&[1, 2, 3], &[1, 3]), [(2, false)]);
    assert_eq!(missed(&[1], &[1, 2, 3]), [(2, true), (3, true)]);
    assert_eq!(missed(&[1], &[2]), [(2, true)]);
    assert_eq!(missed(&[1, 2], &[2, 4]), [(1, false), (4, true)]);
}

#[test]
fn an_owner_that_differs_only_in_its_digest_is_behind() {
    let state = |count: u64, digest: u128| {
        let accepted = Ballot { round: count, actor: 7 };
        let ballots = Some(Box::new(KeptBallots { promised: accepted, accepted, count }));
        KeptRecord { ballots, digest: LeafSum(digest), ..record(&[], &[dot(1, 1)]) }
    };
    let verdict = |third| explain(&done([state(9, 1), state(9, 1), third])).verdict;
    assert_eq!(verdict(state(8, 2)), Verdict::Behind { owners: 1 });
    assert_eq!(verdict(state(8, 1)), Verdict::Agree);
}
