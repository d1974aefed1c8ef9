//! Random seeds find every planted bug within a budget, with a plan that is short enough to read or shrinks to one.

use std::sync::Mutex;

use kvorum_simulations::expand::expand;
use kvorum_simulations::plan::{Plan, Rule};
use kvorum_simulations::run::planted_bugs;
use kvorum_simulations::shrink::{Shrunk, shrink_with};
use kvorum_simulations::swarm::{SwarmOptions, swarm};
use kvorum_simulations::violation::Property;

use crate::cores;
use crate::plans::play;

/// Seeds within which every planted bug must be found.
const BUDGET: u64 = 2_000;

/// Known seeds for bugs that few seeds expose. If one stops working, the test searches all seeds and prints a replacement.
const SEEDS: &[(&str, u64)] = &[
    ("2-actor-from-clock", 17),
    ("3-mark-from-merge", 68),
    ("4-unread-untold", 165),
    ("4-unreadable-untold", 108),
    ("4-given-unseen", 18),
    ("5-silent-owner-passed-over", 13),
    ("9-unconfirmed", 45),
    ("18-first-page-alone", 225),
    ("21-unreadable-given-up", 108),
    ("44-turn-lost", 2),
    ("46-actor-continued", 17),
    ("47-bearing-dropped", 164),
    ("49-checkpoint-forgets-one", 163),
    ("49-compaction-trusts-index", 317),
    ("52-old-stamps-taken", 91),
    ("59-spent-mark-kept", 81),
    ("61-counts-twice", 24),
    ("63-session-forgets-early", 1356),
    ("70-left-behind-untold", 136),
    ("71-own-clock-trusted", 12),
    ("80-one-word-drops", 144),
    ("81-refilling-counts", 14),
    ("82-owners-first", 34),
    ("83-restarts-ignored", 301),
    ("84-memory-counts", 342),
    ("85-mended-unasked", 28),
    ("86-second-dot", 386),
    ("87-abort-covers-finish", 128),
    ("88-finish-blind", 195),
    ("89-puts-cover-uploads", 69),
    ("90-no-settling", 210),
    ("92-unknown-in-change", 57),
    ("93-off-early", 138),
    ("94-absent-holder-counts", 482),
    ("95-ready-without-fragments", 98),
    ("96-finish-with-bare-k", 53),
    ("97-vouches-for-what-it-offers", 217),
    ("98-aborted-counts-as-replaced", 14),
    ("99-zones-ignored", 98),
    ("100-read-old-epoch", 3),
    ("101-cancel-late", 24),
    ("102-late-mint", 155),
    ("103-act-before-saving", 54),
    ("104-fallback-counts-twice", 173),
    ("105-drop-foreign-hints", 79),
    ("106-reclaim-across", 63),
    ("107-wiped-votes", 184),
    ("108-done-survives-wipe", 994),
    ("109-sets-pile-up", 58),
    ("110-remove-unasked", 282),
    ("111-gainers-only", 59),
    ("113-change-early", 63),
    ("114-advance-onto-lost", 559),
    ("117-bookmark-outlives-its-change", 33),
    ("130-lost-holder-counts", 106),
    ("131-confirms-planned-holders", 420),
    ("132-stale-check-clears-mark", 34),
    ("133-drops-spares-in-outage", 974),
    ("134-offer-not-withdrawn", 392),
    ("135-stricter-policy-unchecked", 697),
    ("136-adopts-first-accepted", 30),
    ("137-handover-skips-unreachable", 1158),
    ("138-missing-watch-is-quiet", 31),
    ("140-single-hint-pass", 15),
    ("141-peer-read-assumed-synced", 366),
    ("143-longer-row-same-quorum", 61),
    ("144-late-get-unconfirmed", 101),
    ("145-session-ignores-disagreement", 32),
    ("146-delivery-removes-hint", 116),
    ("147-failed-repair-keeps-claim", 32),
    ("149-refill-skips-refused", 145),
    ("151-failed-handover-forgotten", 170),
    ("152-unreachable-knows-nothing", 14),
    ("153-restart-unnoticed", 466),
    ("161-checkpoint-skips-slow-walk", 61),
    ("162-offer-ignores-digest", 33),
    ("163-overwrites-any-record", 105),
    ("170-machine-counts-twice", 558),
    ("172-fragments-ignore-machines", 120),
    ("180-put-unprepared", 1055),
    ("181-vote-before-sync", 1011),
    ("182-copy-is-vote", 1127),
    ("183-fallback-votes", 1067),
    ("184-fails-unconfirmed", 1011),
    ("185-alike-is-chosen", 1027),
    ("186-read-unsynced", 1027),
    ("187-read-unconfirmed", 1011),
    ("188-no-memory", 1015),
    ("189-refusal-forgotten", 1239),
    ("190-no-horizon", 1135),
    ("191-early-answer", 1511),
    ("192-rebuilding-votes", 1891),
    ("193-own-vote-skipped", 1051),
    ("194-old-owners-only", 1015),
    ("195-new-owners-only", 1023),
    ("196-ballot-restarts", 1067),
    ("197-count-restarts", 1067),
    ("198-floor-not-copied", 1235),
    ("199-expiry-unwritten", 1307),
    ("200-judged-by-majority", 1391),
    ("201-upload-unversioned", 1615),
    ("202-old-versions-collected", 1607),
    ("203-watch-hears-one-owner", 446),
    ("204-watch-scans-first", 48),
    ("205-watch-drops-notice", 7),
    ("208-watch-ignores-overflow", 57),
    ("209-watch-drops-excess", 32),
    ("210-watch-keeps-members", 343),
    ("211-watch-trusts-state", 82),
    ("212-streams-superseded", 61),
    ("213-fingerprint-of-index", 837),
    ("214-one-fingerprint-suffices", 879),
    ("220-ready-after-a-sample", 98),
    ("221-one-check", 14),
    ("222-waiting-counts-as-done", 389),
    ("223-ready-while-rebuilding", 3),
    ("224-abort-deletes-the-value", 1191),
    ("225-repair-skips-old-versions", 1871),
    ("226-list-omits-waiting", 94),
    ("227-discards-a-value", 72),
    ("228-search-ignores-age", 94),
    ("240-promise-before-sync", 1003),
    ("241-unlisted-votes", 1062),
    ("242-watch-trusts-running-reads", 1015),
    ("243-corrupt-owner-votes", 1122),
    ("244-revisions-do-not-jump", 1023),
    ("245-verification-ignores-damage", 1214),
    ("246-unknown-fingerprints-equal", 1586),
    ("247-horizon-restarts", 1039),
    ("248-repair-ignores-extra-keys", 1042),
    ("249-metadata-compares-versions", 1002),
    ("250-map-ignores-clear", 1270),
    ("270-lost-owners-hint-dropped", 670),
    ("271-strict-delete-unread", 651),
    ("272-removal-unread", 214),
    ("273-session-delete-unread", 214),
    ("300-blind-set", 1),
    ("301-no-acceptor-check", 181),
    ("302-no-confirmation", 37),
    ("303-no-restart", 377),
    ("304-get-ignores-revision", 13),
    ("305-get-trusts-handover", 21),
    ("306-no-fence", 5),
    ("307-fence-by-voters", 5),
    ("308-fence-by-target", 29),
    ("309-retry-skips-fence", 5),
    ("310-unnamed-store-votes", 37),
    ("311-joiner-votes-unnamed", 45),
    ("312-no-barrier", 1),
    ("313-barrier-counts-wiped", 37),
    ("314-barrier-ignores-accepted", 81),
    ("315-barrier-keeps-voters", 53),
    ("316-no-generation", 65),
    ("317-no-closing", 113),
    ("318-blind-delete", 61),
    ("319-revocation-dropped-early", 81),
    ("320-no-token-horizon", 121),
    ("321-floor-not-raised", 65),
    ("322-recovery-drops-accepted", 77),
    ("323-stores-unknown-bucket", 85),
    ("324-stores-removed-bucket", 85),
    ("325-deletion-ignores-hints", 93),
    ("326-stale-delete-unmarked", 101),
    ("327-created-by-own-clock", 457),
    ("328-deletion-ignores-moves", 1253),
    ("329-serves-alone", 109),
    ("330-serves-behind", 109),
    ("331-replaced-store-unnoticed", 349),
    ("332-put-unversioned", 33),
    ("340-read-error-ignored", 1191),
    ("341-late-seal-unchecked", 69),
    ("342-full-sync-skips-hints", 102),
    ("343-full-sync-skips-exchanges", 373),
    ("350-uses-outdated-settings", 17),
    ("351-lost-catalog-replaced", 173),
    ("352-slow-clock-limits-operations", 165),
    ("353-empty-page-ends-deletion-check", 141),
    ("354-walk-ends-after-page", 141),
    ("355-hint-check-ends-after-page", 149),
    ("356-fence-ignores-failure", 93),
    ("357-no-snapshot-at-edge", 157),
    ("358-fenced-before-adoption", 133),
    ("359-lost-votes-keep-id", 49),
    ("360-lost-log-keeps-id", 9),
    ("361-promises-outlive-edit", 49),
    ("362-closed-deletion-fails", 421),
    ("363-damage-unreported", 72),
    ("364-drops-by-any-manifest", 53),
    ("365-one-full-sync", 14),
    ("366-floor-unsynced", 1007),
    ("367-risk-below-minimum", 389),
    ("368-fails-while-stepping", 1114),
    ("369-failed-fence-acknowledged", 5),
    ("370-ballot-forgets-proposal", 213),
    ("371-deletion-leaves-sloppy-quorum", 765),
    ("373-equal-edit-is-own", 97),
    ("374-failed-repairs-count", 373),
    ("388-older-catalog-trusted", 221),
    ("389-old-version-current", 837),
    ("390-ready-without-vote", 96),
    ("391-hint-check-by-own-links", 1309),
    ("392-deletion-lists-quorum", 381),
    ("393-deletion-outlives-peer", 381),
    ("394-forgotten-deletion-ignored", 229),
    ("395-drops-while-ending", 14),
    ("396-empty-holder-counts", 1729),
    ("397-reads-forgotten-bucket", 229),
    ("398-full-sync-with-one-owner", 70),
    ("399-full-sync-skips-handover", 348),
    ("400-put-outlives-bucket", 693),
    ("401-get-outlives-bucket", 693),
    ("402-deletion-forgets-single-copy", 301),
    ("403-comparison-not-awaited", 486),
    ("404-unplaced-unchecked", 409),
    ("406-notice-removes", 1437),
    ("430-archives-one-copy", 106),
    ("431-archives-unchosen", 666),
    ("435-archive-not-swept", 90),
    ("440-placed-in-outage", 409),
    ("441-open-upload-placed", 409),
    ("442-misplaced-settles", 733),
    ("443-placement-outlives-fragment", 429),
    ("444-compares-names", 520),
    ("446-no-notice", 409),
    ("447-no-slow-pass", 1430),
    ("448-removed-file-unnoticed", 409),
    ("449-outdated-listing-restored", 409),
    ("450-head-ignores-digests", 1893),
    ("541-removes-retained", 50),
    ("542-replaces-retained-null", 194),
    ("543-moves-retained", 114),
    ("544-retags-retained", 66),
    ("545-shortens-retention", 50),
    ("546-retention-by-own-clock", 194),
    ("547-retention-by-known-clocks", 370),
    ("548-retention-starts-at-write-time", 82),
    ("549-locked-version-expires", 50),
    ("553-usage-from-rebuilding-owner", 610),
    ("554-usage-from-new-owners", 1298),
    ("556-quota-refuses-deletes", 578),
];

/// Bugs that random seeds hardly ever expose. Saved plans cover 91, 154, 171, 372, 405 and 445. Bug 112 needs a single-member
/// cluster and a precisely timed wipe, and is scripted in `changes.rs`. Bugs 550 to 552 need a client that forges fragments, as in
/// `node/tests/engine/bulk/forgery.rs`.
const BY_HAND: &[&str] = &[
    "91-old-row-drops",
    "112-refill-own-row",
    "154-asks-keeper-alone",
    "171-handoff-joins-copies",
    "372-ready-after-lost-records",
    "405-placement-outlives-layout",
    "445-no-periodic-comparison",
    "550-seals-finished-value",
    "551-repair-keeps-client-pieces",
    "552-discards-during-finish",
];

/// The maximum number of events in a plan that counts as readable.
const READABLE: usize = 30;

/// The maximum runs spent on shrinking one plan. Plans that are not small after two hundred rarely become so.
const SHRINK_RUNS: u32 = 500;

/// Searches for a seed that exposes a bug with a readable plan. Some plans do not shrink, because the violation depends on all their
/// events.
fn hunt(bug: &str) {
    let known = SEEDS.iter().find(|(name, _)| *name == bug).map(|(_, seed)| *seed);
    if known.is_some_and(|seed| seed < BUDGET && next_find(bug, seed, 1).is_some_and(|find| find.1))
    {
        return;
    }
    let mut start_seed = 0;
    while let Some((seed, is_readable)) = next_find(bug, start_seed, BUDGET - start_seed) {
        if is_readable {
            return;
        }
        start_seed = seed + 1;
    }
    panic!("no readable plan exposed {bug} within {BUDGET} seeds");
}

/// The number of events in the run that exposes a bug: the main run, or else the catalog run.
fn events_to_read(plan: &Plan, bug: &str) -> usize {
    let Some(catalog) = &plan.catalog else { return plan.events.len() };
    let main_run = Plan { catalog: None, ..plan.clone() };
    match play(&main_run, Some(bug), false).violation {
        Some(_) => plan.events.len(),
        None => catalog.events.len(),
    }
}

/// Shrinks a plan, but plays no further candidate once one is readable. The smallest plan would take many more runs.
fn shrink_until_readable(plan: &Plan, bug: &str, property: Property) -> Shrunk {
    let mut is_readable = false;
    shrink_with(plan, property, SHRINK_RUNS, &mut |candidate| {
        if is_readable {
            return None;
        }
        let violated = play(candidate, Some(bug), false).violation?.property;
        // The catalog run is dropped first, so it remains only if it exposes the bug.
        let catalog_events = candidate.catalog.as_ref().map(|catalog| catalog.events.len());
        let events = catalog_events.unwrap_or(candidate.events.len());
        is_readable = violated == property && events <= READABLE;
        Some(violated)
    })
}

/// The first of these seeds that exposes the bug, and whether its plan has at most `READABLE` events, after shrinking if necessary.
fn next_find(bug: &str, start_seed: u64, seeds: u64) -> Option<(u64, bool)> {
    let (planted, seeds) = (Some(bug.to_owned()), Some(seeds));
    let options = SwarmOptions { start_seed, seeds, planted, ..SwarmOptions::default() };
    let report = swarm(options, |_| true).unwrap();
    let (seed, violation) = report.violations.first()?;
    let events = events_to_read(&expand(*seed), bug);
    if events <= READABLE {
        // Already readable. Shrinking is slow for plans with hundreds of keys.
        println!("{bug}: seed {seed}, {violation:?}, {events} events as they are");
        return Some((*seed, true));
    }
    let shrunk = shrink_until_readable(&expand(*seed), bug, violation.property);
    let events = events_to_read(&shrunk.plan, bug);
    println!("{bug}: seed {seed}, {violation:?}, shrunk to {events} events");
    Some((*seed, events <= READABLE))
}

#[test]
fn each_planted_bug_is_found_and_shrunk() {
    let bugs = planted_bugs();
    // Raise this count when you plant a bug, so that none can vanish unnoticed.
    assert!(bugs.len() >= 288, "planted bugs are missing: {bugs:?}");
    for name in SEEDS.iter().map(|(name, _)| name).chain(BY_HAND) {
        assert!(bugs.contains(name), "{name} is not a planted bug");
    }
    let left = Mutex::new(bugs.into_iter().filter(|bug| !BY_HAND.contains(bug)));
    let next = || left.lock().unwrap().next();
    cores::on_all(|| {
        while let Some(bug) = next() {
            hunt(bug);
        }
    });
}

#[test]
fn bugs_in_shared_code_are_also_found_in_consensus_buckets() {
    for bug in [
        "5-silent-owner-passed-over",
        "9-unconfirmed",
        "10-reaps-blindly",
        "46-actor-continued",
        "52-late-writes-taken",
        "100-read-old-epoch",
    ] {
        let mut plans = (0..BUDGET).map(expand).filter(|plan| plan.rule == Rule::Consensus);
        assert!(plans.any(|plan| play(&plan, Some(bug), false).violation.is_some()), "{bug}");
    }
}
