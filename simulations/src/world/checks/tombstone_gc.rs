//! Checks the tombstone GC protocol: the participants' reports, and when the leader takes each step.
//!
//! The leader sends no messages to itself, so only the other participants are checked.

use std::collections::BTreeMap;

use kvorum_node::peer_message::{GcAnswer, GcStep, PeerFrame, PeerMessage};
use kvorum_protocol::version::Floor;
use kvorum_ring::{ClassId, PartitionId};

use crate::checkers::p8_resurrection::{self, Answers};
use crate::holders::Shelf;
use crate::violation::Property;
use crate::world::World;

/// One process's view of tombstone GC rounds.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// By leader and token: the watched partition, and whether this process has stored a hint or lost records since the watch began.
    watches: BTreeMap<(u16, u64), (Option<PartitionId>, bool)>,
    /// By leader and token: the floor that the round has asked for.
    floors: BTreeMap<(u16, u64), Floor>,
    /// The answers to the rounds that it leads, by token and participant.
    answers: BTreeMap<(u64, u16), Answers>,
}

impl World {
    /// Records an incoming message that begins a watch or answers a step.
    pub(crate) fn note_round(&mut self, number: u16, from: u16, frame: &PeerFrame) {
        let (now_ns, epoch) = (self.schedule.now_ns(), self.epoch_of(number).number);
        let Some(rounds) = self.process(number).map(|process| &mut process.rounds) else { return };
        match &frame.message {
            PeerMessage::Collect { step } => {
                if let GcStep::Fence { floor, .. } = **step {
                    rounds.floors.entry((from, frame.token)).or_insert(floor);
                }
                if let GcStep::Watch { class, partition, .. } = **step {
                    // A message from a later epoch is deferred until the node adopts it. Other classes have no keys.
                    let begins = frame.epoch == epoch && class == ClassId::default();
                    rounds
                        .watches
                        .insert((from, frame.token), (begins.then_some(partition), false));
                }
            }
            PeerMessage::Collected { answer } => {
                let answers = rounds.answers.entry((frame.token, from)).or_default();
                match **answer {
                    GcAnswer::Watching { .. } => _ = answers.watching_ns.get_or_insert(now_ns),
                    GcAnswer::Settled(_) => answers.is_settled = true,
                    GcAnswer::Fenced { is_quiet } => answers.is_quiet |= is_quiet,
                    _ => {}
                }
            }
            _ => {}
        }
    }

    /// Marks watches as disturbed: those of one partition after a hint, or all after a loss of records.
    pub(crate) fn disturb_watches(&mut self, number: u16, of: Option<PartitionId>) {
        let watches =
            self.process(number).into_iter().flat_map(|it| it.rounds.watches.values_mut());
        for (partition, is_disturbed) in watches {
            *is_disturbed |= partition.is_some() && (of.is_none() || of == *partition);
        }
    }

    /// Checks an outgoing message that confirms a fence, or begins the fence or drop step.
    pub(crate) fn check_round(&mut self, number: u16, to: u16, frame: &PeerFrame) {
        match &frame.message {
            PeerMessage::Collected { answer } => {
                let GcAnswer::Fenced { is_quiet } = **answer else { return };
                self.check_floor(number, (to, frame.token));
                if is_quiet {
                    self.check_quiet(number, (to, frame.token));
                }
            }
            PeerMessage::Collect { step } => match **step {
                GcStep::Fence { class, partition, .. } => {
                    self.check_step((number, frame.token), (class, partition), false);
                }
                GcStep::Drop { class, partition, .. } => {
                    self.check_step((number, frame.token), (class, partition), true);
                }
                GcStep::Watch { .. } | GcStep::Settle => {}
            },
            _ => {}
        }
    }

    fn check_floor(&mut self, number: u16, round: (u16, u64)) {
        let asked = self.process(number).and_then(|it| it.rounds.floors.get(&round).copied());
        let kept = self.nodes[usize::from(number)].kept.as_ref();
        let on_disk = kept.map_or_else(Floor::default, |kept| kept.floor);
        let is_durable = on_disk.join(asked.unwrap_or_default()) == on_disk;
        let checked = Property::P27.check(is_durable, || {
            format!("a fence is confirmed for {asked:?}, but the disk has {on_disk:?}")
        });
        self.report(checked, Some(number), None);
    }

    fn check_quiet(&mut self, number: u16, round: (u16, u64)) {
        let Some(process) = &self.nodes[usize::from(number)].process else { return };
        let watch = process.rounds.watches.get(&round);
        let is_undisturbed = watch.is_some_and(|(partition, is_disturbed)| {
            let holds_hint = |key: u16| {
                !self.holders.now_on(number, key, Shelf::Hinted).is_empty()
                    && !process.pending.iter().any(|one| one.key == key && one.released.is_some())
                    && Some(self.partition_of(key).1) == *partition
            };
            !is_disturbed && !(0..self.plan.topology.keys).any(holds_hint)
        });
        self.report(p8_resurrection::check_quiet(is_undisturbed), Some(number), None);
    }

    fn check_step(&mut self, (leader, token): (u16, u64), of: (ClassId, PartitionId), drops: bool) {
        let (epoch, now_ns) = (self.epoch_of(leader).clone(), self.schedule.now_ns());
        let Some(row) = epoch.layout.preference(of.0, of.1) else { return };
        let rest_ns = self.plan.gc.unwrap_or_default().rest_ms * 1_000_000;
        for id in row.nodes().filter(|id| !epoch.gone.contains(id)) {
            let node = self.number_of(id);
            let Some(process) = self.process(leader).filter(|_| node != leader) else { continue };
            let answers = process.rounds.answers.get(&(token, node)).copied().unwrap_or_default();
            let checked = p8_resurrection::check_step(node, answers, (now_ns, rest_ns), drops);
            self.report(checked, Some(leader), None);
        }
    }
}
