//! Explains the records of a `consensus` bucket. Their ballots tell which is newest, not their vector clocks.

use super::{Behind, Lack, Mending, Merged, Reason, Reports, record, shown};
use crate::message::why::{KeptCopy, Testimony};
use crate::version::{Actor, Clock, Dot};

impl Reports<'_> {
    /// The newest state, and the owners with other versions. `None` if no record has ballots.
    pub(super) fn by_ballots(self) -> Option<(Merged, Vec<Behind>)> {
        let records = self.all().filter_map(|report| Some((report.node, record(&report.owned)?)));
        let ranked =
            records.filter_map(|(node, record)| Some((record.ballots.as_ref()?, node, record)));
        let (ballots, source, newest) = ranked.max_by_key(|(it, ..)| (it.accepted, it.count))?;
        let value = shown(&newest.versions).next().map(|version| version.dot);
        let dot = value.unwrap_or(Dot::new(Actor(ballots.accepted.actor), ballots.count.max(1)));
        let versions =
            |report: &Testimony| record(&report.owned).map_or(Vec::new(), |it| it.versions.clone());
        let read = self.owners().filter(|report| !matches!(report.owned, KeptCopy::Unread { .. }));
        let (holders, others): (Vec<_>, Vec<_>) =
            read.partition(|it| versions(it) == newest.versions);
        let behind = others.into_iter().map(|report| {
            let reason = match report.owned {
                KeptCopy::Damaged { .. } => Reason::Damaged,
                _ if report.refilling => Reason::Refilling,
                _ => Reason::NotVoted,
            };
            let holders = holders.iter().map(|holder| holder.node).collect();
            let sight = report.peers.iter().find(|peer| peer.node == source);
            Behind {
                node: report.node,
                lacks: vec![Lack { dot, live: value.is_some(), holders, ago_ms: None, reason }],
                shows: !shown(&versions(report)).eq(shown(&newest.versions)),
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
