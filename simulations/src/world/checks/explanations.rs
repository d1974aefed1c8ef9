//! Checks `why` requests during faults: every difference between replicas must have a correct explanation.
//!
//! At the times that the plan lists, a node is asked about every key, over the faulty network. Production code derives the reasons from the
//! response. Each reason is compared with the simulator's own record of mints, of acknowledgements and refusals that reached the
//! coordinator, and of peers reported down.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::engine::{ClientId, Input};
use kvorum_node::peer_message::{PeerFrame, PeerMessage, ReplicateOutcome};
use kvorum_protocol::explain::{Behind, Finding, Forgotten, Reason, explain};
use kvorum_protocol::message::{
    KeptCopy, OwnerCause, Request, RequestOptions, Response, Why, WhyDone,
};
use kvorum_protocol::{Dot, OperationId};
use kvorum_ring::NodeId;

use super::store::shadow;
use crate::checkers::p24_explanations;
use crate::checkers::p24_explanations::{Cause, Claim, Suspect, Truth};
use crate::oracle::ShadowDot;
use crate::reached::Rare;
use crate::violation::{Property, Violation};
use crate::world::actors::clients::GRACE_NS;
use crate::world::{Event, World};

/// The client of `why` requests. No client of the plan has this id.
pub(crate) const EXPLAINER: ClientId = ClientId(u64::MAX);

/// The interval between the requests for two keys, so that small queues accept them.
const BETWEEN_NS: u64 = 2_000_000;

/// The deadline of a request, in milliseconds.
const DEADLINE_MS: u32 = 4_000;

const MS: u64 = 1_000_000;

/// Intervals in virtual nanoseconds. An ongoing interval ends in `None`.
type Spans = Vec<(u64, Option<u64>)>;

#[derive(Clone, Copy, Debug)]
struct Mint {
    node: u16,
    at_ns: u64,
    /// The token of the machine that coordinates the write.
    token: u64,
    invoked_ns: u64,
    deadline_ns: u64,
    /// The number of the minter's epoch.
    epoch: u64,
}

#[derive(Clone, Copy, Debug)]
struct Question {
    key: u16,
    asked_ns: u64,
}

/// The ground truth for explanations, and the `why` requests sent so far.
#[derive(Debug, Default)]
pub(crate) struct Explanations {
    mints: BTreeMap<(u16, ShadowDot), Mint>,
    /// When a minter first received an owner's acknowledgement, by minter, token and owner.
    acks: BTreeMap<(u16, u64, u16), u64>,
    /// The time of the last refusal, by minter and owner.
    refusals: BTreeMap<(u16, u16), u64>,
    /// The intervals in which a node considered a peer down, by node and peer.
    down: BTreeMap<(u16, u16), Spans>,
    damaged: BTreeSet<u16>,
    /// Owners that a tombstone GC round told to remove their record of a key.
    collecting: BTreeSet<(u16, u16)>,
    rebuilding: BTreeSet<u16>,
    questions: Vec<Question>,
    /// Differences that were explained correctly.
    pub(crate) explained: u64,
}

impl Explanations {
    /// When a version was minted.
    pub(crate) fn minted_ns(&self, key: u16, dot: ShadowDot) -> Option<u64> {
        self.mints.get(&(key, dot)).map(|mint| mint.at_ns)
    }

    /// The token of the machine that coordinated a version's write.
    pub(crate) fn minted_by(&self, key: u16, dot: ShadowDot) -> Option<u64> {
        self.mints.get(&(key, dot)).map(|mint| mint.token)
    }

    /// Records that a node is about to remove its record of a key, or prune its clock.
    pub(crate) fn note_collecting(&mut self, number: u16, key: u16) {
        self.collecting.insert((number, key));
    }

    /// Whether a `why` request has this number.
    pub(crate) fn has_asked(&self, request_id: u64) -> bool {
        request_id < self.questions.len() as u64
    }

    /// Records that a node's store found a damaged record.
    pub(crate) fn note_damage(&mut self, number: u16) {
        self.damaged.insert(number);
    }

    /// Records that a node's store reported lost records.
    pub(crate) fn note_rebuilding(&mut self, number: u16) {
        self.rebuilding.insert(number);
    }
}

impl World {
    /// Schedules the `why` requests of the plan.
    pub(crate) fn schedule_explanations(&mut self) {
        for at_us in self.plan.explain_at_us.clone() {
            for key in 0..self.plan.topology.keys {
                let at_ns = at_us * 1_000 + u64::from(key) * BETWEEN_NS;
                self.schedule.push(at_ns, 0, Event::Explain { key });
            }
        }
    }

    /// Sends a `why` request for a key to the first of its owners that is awake, or else to any node that is.
    pub(crate) fn ask_why(&mut self, key: u16) {
        let owners = self.owners[usize::from(key)].clone();
        let mut nodes = owners.into_iter().chain(0..self.plan.topology.nodes);
        let Some(number) = nodes.find(|number| self.nodes[usize::from(*number)].is_awake()) else {
            return;
        };
        let asked_ns = self.schedule.now_ns();
        let request_id = self.explanations.questions.len() as u64;
        self.explanations.questions.push(Question { key, asked_ns });
        let operation = OperationId(u128::MAX - u128::from(request_id));
        let options = RequestOptions { deadline_ms: DEADLINE_MS, ..RequestOptions::new(operation) };
        let (bucket, name) = (self.bucket.clone(), self.keys[usize::from(key)].clone());
        self.log(Some(number), Some(key), || "receives a why request".to_owned());
        let request = Request::Why(Why { bucket, key: name, options });
        self.feed(number, Input::Client { client: EXPLAINER, request_id, request });
    }

    pub(crate) fn note_mint(
        &mut self,
        number: u16,
        key: u16,
        dot: Dot,
        (token, write): (u64, u32),
    ) {
        let Some(row) = self.history.row(write) else { return };
        // The coordinator's deadline, which is before the client gives up.
        let (invoked_ns, deadline_ns) = (row.invoked_ns, row.deadline_ns - GRACE_NS);
        let at_ns = self.schedule.now_ns();
        let epoch = self.epoch_of(number).number;
        let mint = Mint { node: number, at_ns, token, invoked_ns, deadline_ns, epoch };
        self.explanations.mints.insert((key, shadow(dot)), mint);
    }

    /// Records the peer replies and failure detector reports that an engine receives.
    pub(crate) fn note_input(&mut self, number: u16, input: &Input) {
        let now_ns = self.schedule.now_ns();
        if let Input::Peer { from, frame } = input {
            self.note_reply(number, *from, frame);
        }
        match input {
            Input::PeerDown { node } => {
                let other = self.number_of(*node);
                let spans = self.explanations.down.entry((number, other)).or_default();
                if spans.last().is_none_or(|(_, end)| end.is_some()) {
                    spans.push((now_ns, None));
                }
            }
            Input::PeerUp { node } => {
                let other = self.number_of(*node);
                let spans = self.explanations.down.entry((number, other)).or_default();
                match spans.last_mut() {
                    // A peer that was never up counts as down from the start.
                    None => spans.push((0, Some(now_ns))),
                    Some((_, end)) => {
                        end.get_or_insert(now_ns);
                    }
                }
            }
            Input::Peer {
                from,
                frame:
                    PeerFrame { token, message: PeerMessage::Replicated { outcome, held_for }, .. },
            } => {
                let of = (number, *token, self.number_of(*from));
                match outcome {
                    // A hint does not count as an owner's record, even if its holder has become an owner.
                    ReplicateOutcome::Durable if *held_for > 0 => {}
                    ReplicateOutcome::Durable => {
                        self.explanations.acks.entry(of).or_insert(now_ns);
                    }
                    ReplicateOutcome::Refused { .. } => {
                        self.explanations.refusals.insert((number, of.2), now_ns);
                    }
                }
            }
            _ => {}
        }
    }

    /// Records a crash: the node considers all peers down until they are reported up again.
    pub(crate) fn note_death(&mut self, number: u16) {
        let now_ns = self.schedule.now_ns();
        for other in 0..self.plan.topology.nodes {
            let spans = self.explanations.down.entry((number, other)).or_default();
            if spans.last().is_none_or(|(_, end)| end.is_some()) {
                spans.push((now_ns, None));
            }
        }
    }

    /// Checks the response to a `why` request.
    pub(crate) fn check_why(&mut self, number: u16, request_id: u64, response: &Response) {
        let Some(question) = self.explanations.questions.get(request_id as usize).copied() else {
            return;
        };
        if let Response::Why(done) = response {
            let checked = self.check_explanation(question, done);
            self.report(checked, Some(number), Some(question.key));
        }
    }

    fn check_explanation(&mut self, question: Question, done: &WhyDone) -> Result<(), Violation> {
        let explanation = explain(done);
        for finding in &explanation.findings {
            match finding {
                Finding::Behind(behind) => self.check_behind(question, behind)?,
                Finding::Contradiction { holder, other, dot } => {
                    let (holder, other) = (self.number_of(*holder), self.number_of(*other));
                    let what = format!("nodes {holder} and {other} contradict each other in {dot}");
                    return Err(Violation::new(Property::P24, what));
                }
                _ => {}
            }
        }
        self.check_noticed(done, &explanation.findings)?;
        for sibling in &explanation.siblings.0 {
            let mint = self.explanations.mints.get(&(question.key, shadow(sibling.version.dot)));
            let writer = sibling.writer.map(|writer| self.number_of(writer));
            if writer.is_some() && writer != mint.map(|mint| mint.node) {
                let what = format!("{writer:?} is named as the writer of {mint:?}");
                return Err(Violation::new(Property::P24, what));
            }
        }
        Ok(())
    }

    fn check_behind(&mut self, question: Question, behind: &Behind) -> Result<(), Violation> {
        let owner = self.number_of(behind.node);
        let span = (question.asked_ns, self.schedule.now_ns());
        for lack in &behind.lacks {
            let of = (question.key, shadow(lack.dot));
            let Some(mint) = self.explanations.mints.get(&of).copied() else {
                let what =
                    format!("an owner is reported to lack {}, which was never minted", lack.dot);
                return Err(Violation::new(Property::P24, what));
            };
            let claim = self.claim_of(&lack.reason);
            if matches!(lack.reason, Reason::OwnersChanged | Reason::WriterUnknown { .. })
                && self.has_moved(of.0, owner, mint)
            {
                // The owners did change, and a minter that has left the preference list is not asked.
                continue;
            }
            let truth = self.truth_of(owner, question.key, mint);
            let is_true = |claim| p24_explanations::check(&claim, &truth, span).is_ok();
            // Across a layout change, replica reports cannot distinguish these cases from a coordinator that did not know the owner.
            if lack.reason == Reason::OwnersChanged
                && self.epochs.may_change
                && (is_true(Claim::Collected) || is_true(Claim::UnderWay { by: mint.node }))
            {
                continue;
            }
            p24_explanations::check(&claim, &truth, span)?;
            self.explanations.explained += 1;
            self.reached.mark(match claim {
                Claim::LeftBehind { .. } => Rare::ExplainedByWriter,
                Claim::OneOf(_) => Rare::WriterForgot,
                _ => Rare::DifferenceExplained,
            });
            self.log(Some(owner), Some(question.key), || {
                format!("lacks {}: {:?}", lack.dot, lack.reason)
            });
        }
        Ok(())
    }

    /// Whether, in any epoch since the mint, `owner` did not own the key or the minter was outside its preference list. Includes the epoch
    /// before the mint, in which the write may have begun.
    fn has_moved(&self, key: u16, owner: u16, mint: Mint) -> bool {
        self.epochs_since(mint.epoch.saturating_sub(1)).any(|epoch| {
            let owners = self.owners_in(epoch, key);
            let is_asked =
                owners.contains(&mint.node) || self.others_in(epoch, key).contains(&mint.node);
            !owners.contains(&owner) || !is_asked
        })
    }

    fn truth_of(&self, owner: u16, key: u16, mint: Mint) -> Truth {
        let seen = &self.explanations;
        let of = (mint.node, mint.token, owner);
        Truth {
            minter: mint.node,
            minted_ns: mint.at_ns,
            invoked_ns: mint.invoked_ns,
            deadline_ns: mint.deadline_ns,
            acked_ns: seen.acks.get(&of).copied(),
            refused: seen.refusals.get(&(mint.node, owner)).is_some_and(|at| *at >= mint.at_ns),
            // A peer that was never reported up counts as down.
            down: seen.down.get(&(mint.node, owner)).cloned().unwrap_or(vec![(0, None)]),
            damaged: seen.damaged.contains(&owner),
            rebuilding: seen.rebuilding.contains(&owner),
            collected: seen.collecting.contains(&(owner, key)),
        }
    }

    fn claim_of(&self, reason: &Reason) -> Claim {
        match reason {
            Reason::LeftBehind { by, cause, ago_ms, .. } => Claim::LeftBehind {
                by: self.number_of(*by),
                cause: match cause {
                    OwnerCause::Unreachable => Cause::Unreachable,
                    OwnerCause::TimedOut => Cause::Late,
                    _ => Cause::Refused,
                },
                ago_ns: ago_ms * MS,
            },
            Reason::UnderWay { by, .. } => Claim::UnderWay { by: self.number_of(*by) },
            Reason::Damaged => Claim::Damaged,
            Reason::Refilling => Claim::Rebuilding,
            Reason::WriterUnknown { suspects } => {
                let suspect = |one: &kvorum_protocol::explain::Suspect| {
                    let (remembers_ns, lacks) = match one.why {
                        Forgotten::Silent | Forgotten::Unanswered { .. } => (None, false),
                        Forgotten::Restarted { ago_ms, lacks, .. }
                        | Forgotten::Overwritten { ago_ms, lacks, .. } => {
                            (Some(ago_ms * MS), lacks)
                        }
                    };
                    Suspect { node: self.number_of(one.node), remembers_ns, lacks }
                };
                Claim::OneOf(suspects.iter().map(suspect).collect())
            }
            Reason::Reclaimed { .. } => Claim::Collected,
            Reason::OwnersChanged | Reason::Unexplained | Reason::NotVoted => Claim::Nothing,
        }
    }

    /// Checks that the findings list exactly the dots that are missing from each owner's clock.
    fn check_noticed(&self, done: &WhyDone, findings: &[Finding]) -> Result<(), Violation> {
        let mut others: BTreeMap<u64, u64> = BTreeMap::new();
        let mut owners: Vec<(NodeId, Vec<(u64, u64)>)> = Vec::new();
        for told in &done.testimonies {
            for copy in [&told.owned, &told.hinted] {
                if let KeptCopy::Record(record) = copy {
                    for (actor, counter) in record.clock.iter() {
                        let known = others.entry(actor.0).or_default();
                        *known = counter.max(*known);
                    }
                }
            }
            let own = match &told.owned {
                KeptCopy::Record(record) => {
                    record.clock.iter().map(|(actor, counter)| (actor.0, counter)).collect()
                }
                KeptCopy::Unread { .. } | KeptCopy::Other(_) => continue,
                _ => Vec::new(),
            };
            if done.owners.contains(&told.node) {
                owners.push((told.node, own));
            }
        }
        let others: Vec<(u64, u64)> = others.into_iter().collect();
        for (node, own) in owners {
            let told = findings.iter().find_map(|finding| match finding {
                Finding::Behind(behind) if behind.node == node => Some(&behind.lacks),
                _ => None,
            });
            let dots = told.into_iter().flatten().map(|lack| shadow(lack.dot));
            let told: Vec<(u64, u64)> = dots.map(|dot| (dot.actor, dot.counter)).collect();
            p24_explanations::check_noticed(&others, &own, &told)?;
        }
        Ok(())
    }
}
