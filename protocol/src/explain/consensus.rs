//! Explains the records of a `consensus` bucket. Their ballots tell which is newest, not their vector clocks.

use super::{Behind, Lack, Mending, Merged, Reason, Reports, holds, record, written_versions};
use crate::message::why::{KeptCopy, KeptRecord, Testimony};
use crate::version::{Actor, Clock, Dot};

impl Reports<'_> {
    /// The newest state, and the owners with other versions. `None` if no record has ballots.
    pub(super) fn by_ballots(self) -> Option<(Merged, Vec<Behind>)> {
        let records = self.all().filter_map(|report| Some((report.node, record(&report.owned)?)));
        let ranked =
            records.filter_map(|(node, record)| Some((record.ballots.as_ref()?, node, record)));
        let (ballots, source, newest) = ranked.max_by_key(|(it, ..)| (it.accepted, it.count))?;
        let value = written_versions(&newest.versions).next().map(|version| version.dot);
        let change = Dot::new(Actor(ballots.accepted.actor), ballots.count.max(1));
        let dot = value.unwrap_or(change);
        // The digest also covers tags, and the versions that a report omits.
        let has_newest = |report: &&Testimony| match record(&report.owned) {
            Some(owned) => owned.digest == newest.digest && owned.versions == newest.versions,
            None => newest.versions.is_empty(),
        };
        let read = self.owners().filter(|report| !matches!(report.owned, KeptCopy::Unread { .. }));
        let (holders, others): (Vec<_>, Vec<_>) = read.partition(has_newest);
        let behind = others.into_iter().map(|report| {
            let reason = match report.owned {
                KeptCopy::Damaged { .. } => Reason::Damaged,
                _ if report.refilling => Reason::Refilling,
                _ => Reason::NotVoted,
            };
            let holders = Vec::from_iter(holders.iter().map(|holder| holder.node));
            let lack = |(dot, live)| Lack {
                dot,
                live,
                holders: holders.clone(),
                ago_ms: None,
                reason: reason.clone(),
            };
            let mut missed = missed(record(&report.owned), newest);
            if missed.is_empty() {
                // The difference is an open upload or a tag, or among the versions that the reports omit.
                missed.push((change, false));
            }
            let sight = report.peers.iter().find(|peer| peer.node == source);
            Behind {
                node: report.node,
                lacks: missed.into_iter().map(lack).collect(),
                shows: may_read_differently(record(&report.owned), newest),
                mending: vec![Mending::Exchange {
                    with: source,
                    compared_ms: sight.and_then(|it| it.compared_ms),
                }],
            }
        });
        let clock =
            if newest.is_promise() { Clock::EMPTY } else { Clock::of([(dot.actor, dot.counter)]) };
        let live = newest.versions.clone();
        Some((Merged { clock, live, deletions: Vec::new() }, behind.collect()))
    }
}

/// The versions that an owner lacks, marked as live, and those whose removal it has missed, sorted by revision.
fn missed(owned: Option<&KeptRecord>, newest: &KeptRecord) -> Vec<(Dot, bool)> {
    let lacked = written_versions(&newest.versions)
        .filter(|it| !owned.is_some_and(|own| holds(own, it.dot)));
    let mut missed = Vec::from_iter(lacked.map(|version| (version.dot, true)));
    let has_one = |record: &KeptRecord| written_versions(&record.versions).count() == 1;
    // A value that a put has replaced is not worth naming.
    let is_overwrite = has_one(newest) && owned.is_some_and(has_one);
    if let Some(owned) = owned.filter(|_| !is_overwrite) {
        let removed =
            written_versions(&owned.versions).filter(|version| !holds(newest, version.dot));
        missed.extend(removed.map(|version| (version.dot, false)));
    }
    missed.sort_by_key(|(dot, _)| dot.counter);
    missed
}

/// Whether a read of a stale owner may differ from a read of the newest state. The digest does not tell an open upload from a tag, so only
/// a key without visible versions is known to read alike.
fn may_read_differently(owned: Option<&KeptRecord>, newest: &KeptRecord) -> bool {
    let has_visible = |record: &KeptRecord| {
        written_versions(&record.versions).next().is_some()
            || record.live as usize > record.versions.len()
    };
    has_visible(newest) || owned.is_some_and(has_visible)
}
