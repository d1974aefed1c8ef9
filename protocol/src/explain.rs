//! Interprets the replica reports for a key: which owners are stale, which writes they lack, and why.
//!
//! [`explain`] is a pure function of a [`WhyDone`]. The command line and clients use it, and the simulator checks its reasons against the
//! true history. Ages count back from the time at which a node made its report.
//!
//! 1. Merge all reported records to get the true state of the key.
//! 2. An owner is *behind* if its clock does not cover an event (a write or delete) of the merged record.
//! 3. The coordinator of that event logs which owners did not acknowledge it, and why. If no report has that log entry, list the nodes that
//!    may have been the coordinator.
//!
//! Any other difference is [`Reason::Unexplained`], which indicates a bug.

use kvorum_ring::NodeId;

use crate::message::error::OwnerCause;
use crate::message::why::{
    Happened, KeptCopy, KeptRecord, KeptVersion, KeyEvent, Testimony, WhyDone, WriteMode,
};
use crate::version::{Actor, Clock, Dot};

mod consensus;
#[cfg(test)]
mod tests;

/// A summary of the key's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The key does not exist: all owners and fallbacks responded, none has a record, and none is rebuilding.
    Nothing,
    /// All owners responded and agree.
    Agree,
    /// All responding owners agree. Others did not respond or have lost records.
    AgreeAsFarAsKnown,
    /// All owners have the same live versions. Some have not seen an event that was replaced or deleted since.
    AgreeOnLive,
    /// Some owners lack a version, or hold one that was replaced.
    Behind {
        /// The number of stale owners.
        owners: usize,
    },
    /// The owners' records contradict each other.
    Contradiction,
}

/// The conclusions drawn from the replica reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Explanation {
    /// A summary of the key's state.
    pub verdict: Verdict,
    /// The live versions of the merged record, and the nodes that wrote them.
    pub siblings: Siblings,
    /// All findings. Those about the health of a node come first, in preference list order.
    pub findings: Vec<Finding>,
}

/// A finding about a node or the key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// A node did not answer.
    Silent {
        /// The node.
        node: NodeId,
        /// The reason.
        cause: OwnerCause,
        /// Its latest outage, as the nodes that answered saw it.
        seen: Option<Outage>,
    },
    /// A node could not read its store.
    Unread {
        /// The node.
        node: NodeId,
        /// The reason.
        cause: OwnerCause,
    },
    /// An owner's record is corrupt. The next read, anti-entropy round or scrub repairs it.
    Damaged {
        /// The owner.
        node: NodeId,
    },
    /// An owner has lost records and is rebuilding.
    Refilling {
        /// The owner.
        node: NodeId,
    },
    /// An owner is behind.
    Behind(Behind),
    /// Two owners have seen the same events and hold different versions.
    Contradiction {
        /// The owner that holds the version.
        holder: NodeId,
        /// The owner whose clock covers the version, but which does not hold it.
        other: NodeId,
        /// The version.
        dot: Dot,
    },
    /// A node uses another layout.
    OtherLayout {
        /// The node.
        node: NodeId,
    },
    /// A node holds a hint for the key.
    Hint(Hint),
    /// Two owners' Merkle trees differ in the key's leaf, but not because of this key.
    TreesDiffer {
        /// One owner.
        left: NodeId,
        /// The other.
        right: NodeId,
    },
    /// The key is deleted, and its tombstone is still stored.
    Tombstone {
        /// The conditions that block tombstone GC.
        waits_for: Vec<WaitsFor>,
    },
}

/// An owner that is behind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Behind {
    /// The owner.
    pub node: NodeId,
    /// The writes and deletes that it has missed.
    pub lacks: Vec<Lack>,
    /// Whether a read of this owner alone would return stale results.
    pub shows: bool,
    /// The mechanisms that will repair it.
    pub mending: Vec<Mending>,
}

/// An event that an owner has not seen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lack {
    /// The event.
    pub dot: Dot,
    /// Whether the event is a live version of the merged record. Otherwise it was replaced, or is a delete.
    pub live: bool,
    /// The nodes that have seen it.
    pub holders: Vec<NodeId>,
    /// The event's age, if it is still in its coordinator's event history.
    pub ago_ms: Option<u64>,
    /// Why the owner lacks it.
    pub reason: Reason,
}

/// Why an owner has not seen an event.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The write ended without the owner's acknowledgement.
    LeftBehind {
        /// The coordinator.
        by: NodeId,
        /// The reason.
        cause: OwnerCause,
        /// How long ago the write ended.
        ago_ms: u64,
        /// The owner's outage, as the coordinator saw it.
        outage: Option<Outage>,
    },
    /// The write is still being replicated.
    UnderWay {
        /// The coordinator.
        by: NodeId,
        /// How long it may still take.
        left_ms: u64,
    },
    /// The owner's record is damaged, or was and is not fully restored yet.
    Damaged,
    /// The owner has lost records and is rebuilding.
    Refilling,
    /// Tombstone GC removed the owner's record.
    Reclaimed {
        /// How long ago.
        ago_ms: u64,
    },
    /// The write is in no responding node's event history. If the layout has ever changed, a former owner may also have coordinated it.
    WriterUnknown {
        /// The current owners and fallbacks that may have coordinated the write.
        suspects: Vec<Suspect>,
    },
    /// The layout may have changed since the write, so its coordinator may not have known this owner.
    OwnersChanged,
    /// In a `consensus` bucket: the owner has not voted for the newest state, which needs only a majority or was never chosen.
    NotVoted,
    /// According to the coordinator's report, the owner should have the write. This indicates a bug.
    Unexplained,
}

/// A node that may have coordinated a write or delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Suspect {
    /// The node.
    pub node: NodeId,
    /// Why the node cannot confirm or deny it.
    pub why: Forgotten,
}

/// Why a node cannot tell whether it coordinated a write or delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Forgotten {
    /// It does not answer.
    Silent,
    /// A write ended before the node's own store responded, so the node never learned the write's dot.
    Unanswered {
        /// The age of the most recent such write.
        ago_ms: u64,
    },
    /// Its event history begins at its last start, which may be after the write.
    Restarted {
        /// How long ago it started.
        ago_ms: u64,
        /// The node last wrote this key under the event's actor id, which proves that it was the coordinator.
        is_writer: bool,
        /// The node's reported records lack the event. If it was the coordinator, it lost the event or created it just after reporting.
        lacks: bool,
    },
    /// Its event history does not go back far enough.
    Overwritten {
        /// How far back the history reaches.
        ago_ms: u64,
        /// The node last wrote this key under the event's actor id, which proves that it was the coordinator.
        is_writer: bool,
        /// As for [`Forgotten::Restarted`].
        lacks: bool,
    },
}

/// An outage of a node, as another node saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Outage {
    /// The observing node.
    pub by: NodeId,
    /// How long ago the node became unreachable; `None` if it has been unreachable since the observer started.
    pub fell_ms: Option<u64>,
    /// How long ago the node became reachable again; `None` if it is still down.
    pub rose_ms: Option<u64>,
    /// The observer's wall-clock time when it made its report.
    pub now_ms: u64,
}

/// A mechanism that will repair a stale owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mending {
    /// Hinted handoff of the missing write.
    Hint {
        /// The node that holds the hint.
        node: NodeId,
    },
    /// The next anti-entropy round with another owner.
    Exchange {
        /// The other owner.
        with: NodeId,
        /// How long ago the last round between the two owners completed.
        compared_ms: Option<u64>,
    },
    /// The write is still being replicated.
    Write {
        /// Its coordinator.
        by: NodeId,
    },
}

/// A hint for the key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    /// The node that holds it.
    pub node: NodeId,
    /// The owners that it is for.
    pub targets: Vec<NodeId>,
    /// True for a best-effort hint: enough owners have the write. False for a quorum hint, which counts as a copy.
    pub spare: bool,
    /// The hint's age, capped at the node's uptime.
    pub held_ms: Option<u64>,
    /// Failed deliveries that the node remembers, and the cause of the last one.
    pub failed: Option<(usize, OwnerCause)>,
}

/// A condition that blocks the removal of a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitsFor {
    /// An unresponsive node may still hold the deleted value.
    Silent(NodeId),
    /// A node holds a hint for the key.
    Hint(NodeId),
    /// An owner has not seen the delete.
    Behind(NodeId),
    /// An owner has lost records.
    Refilling(NodeId),
    /// Nothing blocks it: the next tombstone GC round can remove it.
    Round,
}

/// Compares the replica reports and explains each difference.
pub fn explain(done: &WhyDone) -> Explanation {
    let reports = Reports { done };
    let mut findings = reports.about_nodes();
    let (merged, behind) = reports.by_ballots().unwrap_or_else(|| {
        findings.extend(reports.contradictions());
        let merged = Merged::of(&reports);
        let behind = reports.behind(&merged);
        (merged, behind)
    });
    let verdict = reports.verdict(&merged, &findings, &behind);
    findings.extend(behind.into_iter().map(Finding::Behind));
    findings.extend(reports.hints());
    findings.extend(reports.trees());
    if merged.is_tombstone() {
        let waits_for = reports.waits_for(&findings);
        findings.push(Finding::Tombstone { waits_for });
    }
    Explanation { verdict, siblings: Siblings::of(&reports, &merged), findings }
}

#[derive(Clone, Copy)]
struct Reports<'a> {
    done: &'a WhyDone,
}

impl<'a> Reports<'a> {
    fn all(self) -> impl Iterator<Item = &'a Testimony> {
        self.done.testimonies.iter()
    }

    fn is_owner(self, node: NodeId) -> bool {
        self.done.owners.contains(&node)
    }

    fn owners(self) -> impl Iterator<Item = &'a Testimony> {
        self.all().filter(move |report| self.is_owner(report.node))
    }

    /// Finds the creation of `dot` in the event histories. Returns the coordinator's report, the event's age and the event.
    fn minted(self, dot: Dot) -> Option<(&'a Testimony, u64, &'a Happened)> {
        self.all().find_map(|report| {
            let minted = report.events.iter().find(
                |event| matches!(event.what, Happened::Minted { dot: minted, .. } if minted == dot),
            )?;
            Some((report, minted.ago_ms, &minted.what))
        })
    }

    fn verdict(self, merged: &Merged, findings: &[Finding], behind: &[Behind]) -> Verdict {
        if findings.iter().any(|finding| matches!(finding, Finding::Contradiction { .. })) {
            return Verdict::Contradiction;
        }
        let shown = behind.iter().filter(|behind| behind.shows).count();
        let all = self.owners().count() == self.done.owners.len()
            && !findings.iter().any(|finding| {
                matches!(
                    finding,
                    Finding::Unread { .. } | Finding::Damaged { .. } | Finding::Refilling { .. }
                )
            });
        match (shown, behind.len()) {
            // A fallback that did not respond may hold a write that no owner has.
            (0, 0) if merged.is_empty() && all && self.done.silent.is_empty() => Verdict::Nothing,
            (0, 0) if all && !merged.is_empty() => Verdict::Agree,
            (0, 1..) if all => Verdict::AgreeOnLive,
            (0, _) => Verdict::AgreeAsFarAsKnown,
            (owners, _) => Verdict::Behind { owners },
        }
    }
}

fn record(copy: &KeptCopy) -> Option<&KeptRecord> {
    match copy {
        KeptCopy::Record(record) => Some(record),
        _ => None,
    }
}

/// Whether the node last wrote the key under this actor, according to the marks in its records.
fn names(report: &Testimony, actor: Actor) -> bool {
    [&report.owned, &report.hinted]
        .into_iter()
        .filter_map(record)
        .any(|record| record.actor == Some(actor))
}

/// The merge of all records in the replica reports, hints included.
struct Merged {
    /// Covers every event that a node has seen.
    clock: Clock,
    /// Versions that no record has replaced.
    live: Vec<KeptVersion>,
    /// The deletes that no later write has replaced, from all records.
    deletions: Vec<Dot>,
}

impl Merged {
    fn of(report: &Reports<'_>) -> Merged {
        let records: Vec<&KeptRecord> = report
            .all()
            .flat_map(|report| [&report.owned, &report.hinted])
            .filter_map(record)
            .collect();
        let clock = records.iter().fold(Clock::EMPTY, |clock, record| clock.merge(&record.clock));
        let is_replaced =
            |dot: Dot| records.iter().any(|record| record.clock.covers(dot) && !holds(record, dot));
        let all = records.iter().flat_map(|record| &record.versions);
        let mut live: Vec<KeptVersion> =
            all.filter(|version| !is_replaced(version.dot)).copied().collect();
        // An attempt that one record hides stays hidden in the merge.
        live.sort_unstable_by_key(|version| (version.dot, !version.hidden));
        live.dedup_by_key(|version| version.dot);
        let all = records.iter().flat_map(|record| &record.deletions);
        let mut deletions: Vec<Dot> = all.map(|deletion| deletion.dot).collect();
        deletions.sort_unstable();
        deletions.dedup();
        Merged { clock, live, deletions }
    }

    fn is_empty(&self) -> bool {
        self.clock.is_empty()
    }

    fn is_tombstone(&self) -> bool {
        self.live.is_empty() && !self.clock.is_empty()
    }

    /// The merged events that `clock` does not cover, each with a flag that says whether it is live. Considers live versions, deletes, and
    /// each actor's last event.
    fn beyond(&self, clock: &Clock) -> Vec<(Dot, bool)> {
        let is_news = |dot: &Dot| !clock.covers(*dot);
        let live = self.live.iter().map(|version| version.dot).filter(is_news);
        let mut beyond: Vec<(Dot, bool)> = live.map(|dot| (dot, true)).collect();
        let last = self.clock.iter().map(|(actor, counter)| Dot::new(actor, counter));
        for dot in self.deletions.iter().copied().chain(last).filter(is_news) {
            if !beyond.iter().any(|(other, _)| *other == dot) {
                beyond.push((dot, false));
            }
        }
        beyond.sort_unstable();
        beyond
    }
}

/// All versions but open uploads.
fn written_versions(versions: &[KeptVersion]) -> impl Iterator<Item = &KeptVersion> {
    versions.iter().filter(|version| !version.open)
}

/// Whether a version is live in a record. Always true if the report's version list was truncated.
fn holds(record: &KeptRecord, dot: Dot) -> bool {
    record.versions.iter().any(|version| version.dot == dot)
        || (record.live as usize > record.versions.len())
}

impl Reports<'_> {
    fn about_nodes(self) -> Vec<Finding> {
        let layout = self.all().map(|report| report.layout).max_by_key(|layout| {
            let name = (layout.lineage, layout.version);
            (name, self.all().filter(|report| report.layout == *layout).count())
        });
        let mut findings = Vec::new();
        for node in self.done.owners.iter().chain(&self.done.fallbacks).copied() {
            let silent = self.done.silent.iter().find(|silent| silent.node == node);
            if let Some(silent) = silent {
                findings.push(Finding::Silent { node, cause: silent.cause, seen: self.seen(node) });
            }
            let Some(report) = self.all().find(|report| report.node == node) else { continue };
            let copy = if self.is_owner(node) { &report.owned } else { &report.hinted };
            match copy {
                KeptCopy::Unread { cause } => {
                    findings.push(Finding::Unread { node, cause: *cause });
                }
                KeptCopy::Damaged { .. } => findings.push(Finding::Damaged { node }),
                _ => {}
            }
            if report.refilling {
                findings.push(Finding::Refilling { node });
            }
            if Some(report.layout) != layout {
                findings.push(Finding::OtherLayout { node });
            }
        }
        findings
    }

    /// The most recent outage of `node` in any report.
    fn seen(self, node: NodeId) -> Option<Outage> {
        let outages = self.all().filter_map(|report| outage(report, node));
        outages.min_by_key(|outage| outage.fell_ms.unwrap_or(u64::MAX))
    }

    /// Finds versions that one owner holds and another has dropped, although the second has seen no write that could replace them.
    fn contradictions(self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let records =
            || self.owners().filter_map(|report| Some((report.node, record(&report.owned)?)));
        for (holder, held) in records() {
            for (other, seen) in records().filter(|(other, _)| *other != holder) {
                let differs = |dot: Dot| seen.clock.covers(dot) && !holds(seen, dot);
                // If the other owner has seen an event that the holder has not, that event may have replaced the version.
                let excused = !held.clock.descends(&seen.clock);
                // Expiry, aborted uploads and the GC of hidden duplicates remove a version without an event.
                let lasts = written_versions(&held.versions)
                    .filter(|version| version.expires_at_ms.is_none() && !version.hidden);
                let of = lasts.filter(|version| !excused && differs(version.dot));
                findings.extend(of.map(|version| Finding::Contradiction {
                    holder,
                    other,
                    dot: version.dot,
                }));
            }
        }
        findings
    }

    fn hints(self) -> Vec<Finding> {
        let hints = self.all().filter_map(|report| {
            let held = record(&report.hinted)?;
            let failures = report.events.iter().filter_map(|event| match event.what {
                Happened::HintUndelivered { cause, .. } => Some(cause),
                _ => None,
            });
            let causes: Vec<_> = failures.collect();
            Some(Finding::Hint(Hint {
                node: report.node,
                targets: held.held_for.clone(),
                spare: held.spare,
                held_ms: held.held_ms,
                failed: causes.last().map(|cause| (causes.len(), *cause)),
            }))
        });
        hints.collect()
    }

    /// Finds owners whose Merkle leaves differ although they agree on this key. Another key in the leaf must differ.
    fn trees(self) -> Vec<Finding> {
        let owners: Vec<&Testimony> =
            self.owners().filter(|report| report.leaf.is_some()).collect();
        let digest = |report: &Testimony| record(&report.owned).map(|record| record.digest);
        let mut findings = Vec::new();
        for (place, left) in owners.iter().enumerate() {
            for right in &owners[place + 1..] {
                if left.leaf != right.leaf && digest(left) == digest(right) {
                    findings.push(Finding::TreesDiffer { left: left.node, right: right.node });
                }
            }
        }
        findings
    }

    /// The conditions that block the removal of a tombstone.
    fn waits_for(self, findings: &[Finding]) -> Vec<WaitsFor> {
        let waits = findings.iter().filter_map(|finding| match finding {
            Finding::Silent { node, .. } => Some(WaitsFor::Silent(*node)),
            Finding::Unread { node, .. } => Some(WaitsFor::Silent(*node)),
            Finding::Refilling { node } => Some(WaitsFor::Refilling(*node)),
            Finding::Behind(behind) => Some(WaitsFor::Behind(behind.node)),
            Finding::Hint(hint) => Some(WaitsFor::Hint(hint.node)),
            _ => None,
        });
        let waits: Vec<WaitsFor> = waits.collect();
        if waits.is_empty() { vec![WaitsFor::Round] } else { waits }
    }
}

/// The last outage of `node` that the reporting node observed, if any.
fn outage(report: &Testimony, node: NodeId) -> Option<Outage> {
    let sight = report.peers.iter().find(|sight| sight.node == node)?;
    let is_known = sight.fell_ms.is_some() || !sight.up;
    is_known.then_some(Outage {
        by: report.node,
        fell_ms: sight.fell_ms,
        rose_ms: sight.rose_ms.filter(|_| sight.up),
        now_ms: report.now_ms,
    })
}

/// How long after its deadline a write may still be unfinished.
const ENDING_MS: u64 = 1_000;

impl Reports<'_> {
    /// The stale owners, in preference list order.
    fn behind(self, merged: &Merged) -> Vec<Behind> {
        let owners = self.done.owners.iter();
        let report = owners.filter_map(|node| self.all().find(|report| report.node == *node));
        report.filter_map(|report| self.behind_of(report, merged)).collect()
    }

    fn behind_of(self, owner: &Testimony, merged: &Merged) -> Option<Behind> {
        let known = match &owner.owned {
            KeptCopy::Unread { .. } | KeptCopy::Other(_) => return None,
            copy => record(copy).map_or(Clock::EMPTY, |record| record.clock.clone()),
        };
        let beyond = merged.beyond(&known);
        if beyond.is_empty() {
            return None;
        }
        let lacks: Vec<Lack> =
            beyond.into_iter().map(|(dot, live)| self.lack(owner, dot, live)).collect();
        Some(Behind {
            node: owner.node,
            shows: self.shows_otherwise(owner, merged),
            mending: self.repairs(owner, &lacks),
            lacks,
        })
    }

    /// Whether this owner's live versions differ from those of the merge.
    fn shows_otherwise(self, owner: &Testimony, merged: &Merged) -> bool {
        let held = record(&owner.owned).map_or(&[][..], |record| &record.versions);
        !written_versions(held)
            .map(|version| version.dot)
            .eq(written_versions(&merged.live).map(|version| version.dot))
    }

    fn lack(self, owner: &Testimony, dot: Dot, live: bool) -> Lack {
        let holders = self.all().filter(|report| knows(report, dot));
        let holders = holders.map(|report| report.node).collect();
        let ago_ms = self.minted(dot).map(|(_, ago_ms, _)| ago_ms);
        Lack { dot, live, holders, ago_ms, reason: self.reason(owner, dot, live) }
    }

    fn reason(self, owner: &Testimony, dot: Dot, live: bool) -> Reason {
        if let KeptCopy::Damaged { .. } = owner.owned {
            return Reason::Damaged;
        }
        let reclaimed = owner.events.iter().rev();
        let mut reclaimed = reclaimed.filter(|event| event.what == Happened::Reclaimed);
        match (reclaimed.next(), &owner.owned) {
            // Writes after tombstone GC start a new clock, which covers no earlier event.
            (Some(event), _) if !live => return Reason::Reclaimed { ago_ms: event.ago_ms },
            // Tombstone GC has removed the record, but not synced the removal yet. After a layout change, a handover could be the cause.
            (None, KeptCopy::Removed { .. }) if self.unchanged_ms().is_none() => {
                return Reason::Reclaimed { ago_ms: 0 };
            }
            _ => {}
        }
        if owner.refilling {
            return Reason::Refilling;
        }
        match self.minted(dot) {
            Some((writer, ago_ms, minted)) => {
                match self.told_by_writer(owner, dot, writer, (ago_ms, minted)) {
                    Reason::Unexplained | Reason::UnderWay { left_ms: 0, .. }
                        if self.has_changed_within(ago_ms) =>
                    {
                        Reason::OwnersChanged
                    }
                    // Tombstone GC may have removed the record before the start of the owner's event history.
                    Reason::Unexplained if !live && owner.remembers_ms < ago_ms => {
                        Reason::Reclaimed { ago_ms: owner.remembers_ms }
                    }
                    reason => reason,
                }
            }
            None => Reason::WriterUnknown { suspects: self.suspects(dot) },
        }
    }

    /// Whether ownership may have changed in the last `ago_ms`, given that nodes learn of a change at different times.
    fn has_changed_within(self, ago_ms: u64) -> bool {
        let ago_ms = ago_ms + ENDING_MS + u64::from(self.done.took_ms);
        self.unchanged_ms().is_some_and(|unchanged_ms| unchanged_ms <= ago_ms)
    }

    /// The time since the last layout change. While the reports name different layouts, the node that collected them may not know it.
    fn unchanged_ms(self) -> Option<u64> {
        let is_changing = self.done.testimonies.windows(2).any(|it| it[0].layout != it[1].layout);
        if is_changing { Some(0) } else { self.done.unchanged_ms }
    }

    fn told_by_writer(
        self,
        owner: &Testimony,
        dot: Dot,
        writer: &Testimony,
        (ago_ms, minted): (u64, &Happened),
    ) -> Reason {
        let left = writer.events.iter().rev().find_map(|event| match event.what {
            Happened::LeftBehind { node, cause, dot: left }
                if left == dot && node == owner.node =>
            {
                Some((event.ago_ms, cause))
            }
            _ => None,
        });
        if let Some((ago_ms, cause)) = left {
            let (by, outage) = (writer.node, outage(writer, owner.node));
            return Reason::LeftBehind { by, cause, ago_ms, outage };
        }
        let Happened::Minted { within_ms, .. } = minted else { return Reason::Unexplained };
        let within_ms = u64::from(*within_ms) + ENDING_MS;
        if ago_ms <= within_ms {
            return Reason::UnderWay { by: writer.node, left_ms: within_ms - ago_ms };
        }
        // The owner had acknowledged the write and lost it with a damaged record.
        let is_it = |event: &KeyEvent| {
            event.what == Happened::FoundDamaged && event.ago_ms <= ago_ms + ENDING_MS
        };
        if owner.events.iter().any(is_it) {
            return Reason::Damaged;
        }
        // The write has ended, but another node's report may be up to `took_ms` older than the writer's. That is only a possibility, so
        // it comes after the causes that a report states.
        let may_be_older = owner.node != writer.node;
        match may_be_older && ago_ms <= within_ms + u64::from(self.done.took_ms) {
            true => Reason::UnderWay { by: writer.node, left_ms: 0 },
            false => Reason::Unexplained,
        }
    }

    /// The possible coordinators of a write that is in no event history. If a node's record is marked with the write's actor, returns only
    /// that node; otherwise all owners and fallbacks.
    fn suspects(self, dot: Dot) -> Vec<Suspect> {
        let nodes = self.done.owners.iter().chain(&self.done.fallbacks);
        let suspect = |node: &NodeId| match self.all().find(|report| report.node == *node) {
            None => Suspect { node: *node, why: Forgotten::Silent },
            Some(report) => {
                let (ago_ms, is_writer) = (report.remembers_ms, names(report, dot.actor));
                let lacks = !knows(report, dot);
                let unanswered = report
                    .events
                    .iter()
                    .rev()
                    .find(|event| matches!(event.what, Happened::Unanswered { .. }));
                let why = match unanswered {
                    Some(event) => Forgotten::Unanswered { ago_ms: event.ago_ms },
                    None if report.remembers_ms < report.up_ms => {
                        Forgotten::Overwritten { ago_ms, is_writer, lacks }
                    }
                    None => Forgotten::Restarted { ago_ms, is_writer, lacks },
                };
                Suspect { node: *node, why }
            }
        };
        let suspects: Vec<Suspect> = nodes.map(suspect).collect();
        let is_named = |suspect: &&Suspect| match suspect.why {
            Forgotten::Restarted { is_writer, .. } | Forgotten::Overwritten { is_writer, .. } => {
                is_writer
            }
            Forgotten::Silent | Forgotten::Unanswered { .. } => false,
        };
        match suspects.iter().find(is_named) {
            Some(writer) => vec![*writer],
            None => suspects,
        }
    }

    fn repairs(self, owner: &Testimony, lacks: &[Lack]) -> Vec<Mending> {
        let mut repairs = Vec::new();
        for report in self.all() {
            let held = record(&report.hinted);
            if held.is_some_and(|held| held.held_for.contains(&owner.node)) {
                repairs.push(Mending::Hint { node: report.node });
            }
        }
        for lack in lacks {
            if let Reason::UnderWay { by, .. } = lack.reason
                && !repairs.contains(&Mending::Write { by })
            {
                repairs.push(Mending::Write { by });
            }
        }
        let knows = |other: &&Testimony| {
            other.node != owner.node && lacks.iter().any(|lack| lack.holders.contains(&other.node))
        };
        for other in self.owners().filter(knows) {
            // The owner with the lower id starts anti-entropy.
            let (asking, asked) = match owner.node < other.node {
                true => (owner, other),
                false => (other, owner),
            };
            let sight = asking.peers.iter().find(|sight| sight.node == asked.node);
            let compared_ms = sight.and_then(|sight| sight.compared_ms);
            repairs.push(Mending::Exchange { with: other.node, compared_ms });
        }
        repairs
    }
}

/// Whether a node has seen an event, in its own record or a hint.
fn knows(report: &Testimony, dot: Dot) -> bool {
    let mut records = [&report.owned, &report.hinted].into_iter().filter_map(record);
    records.any(|record| record.clock.covers(dot))
}

/// The live versions of the merged record, sorted by dot. Excludes open uploads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Siblings(pub Vec<Sibling>);

/// One live version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sibling {
    /// The version.
    pub version: KeptVersion,
    /// The coordinator, if the write is still in its event history.
    pub writer: Option<NodeId>,
    /// The write time in milliseconds since 1970, by the coordinator's clock.
    pub written_at_ms: Option<u64>,
    /// How the write selected the versions to replace.
    pub mode: Option<WriteMode>,
    /// Owners that hold it.
    pub owners: Vec<NodeId>,
}

impl Siblings {
    fn of(report: &Reports<'_>, merged: &Merged) -> Siblings {
        let sibling = |version: &KeptVersion| {
            let minted = report.minted(version.dot);
            Sibling {
                version: *version,
                writer: minted.map(|(writer, _, _)| writer.node),
                written_at_ms: minted
                    .map(|(writer, ago_ms, _)| writer.now_ms.saturating_sub(ago_ms)),
                mode: minted.and_then(|(_, _, minted)| match minted {
                    Happened::Minted { mode, .. } => Some(*mode),
                    _ => None,
                }),
                owners: owners_with(*report, version.dot),
            }
        };
        Siblings(
            written_versions(&merged.live).filter(|version| !version.hidden).map(sibling).collect(),
        )
    }

    /// Whether there are siblings to resolve.
    pub fn are_several(&self) -> bool {
        self.0.len() > 1
    }

    /// The version with the latest write time, by the writers' clocks; none unless the time of every version is known.
    pub fn newest(&self) -> Option<&Sibling> {
        let is_known = self.0.iter().all(|sibling| sibling.written_at_ms.is_some());
        self.0.iter().filter(|_| is_known).max_by_key(|sibling| sibling.written_at_ms)
    }
}

fn owners_with(reports: Reports<'_>, dot: Dot) -> Vec<NodeId> {
    let holds = |report: &&crate::message::why::Testimony| {
        record(&report.owned)
            .is_some_and(|record| record.versions.iter().any(|version| version.dot == dot))
    };
    reports.owners().filter(holds).map(|report| report.node).collect()
}
