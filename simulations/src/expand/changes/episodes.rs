//! Episodes for layout changes: scripted sequences of three or four precisely timed faults, with randomised nodes and delays.
//!
//! In a layout of three members or fewer, all members own every partition.

use crate::expand::episodes::calm;
use crate::plan::{
    Action, ContextChoice, Fault, GcPlan, Moment, Move, Operation, OperationKind, Operator, Plan,
    PlanEvent, Step, Trigger,
};
use crate::streams::Stream;

/// Replaces a plan by an episode.
pub(super) fn replace_plan(own: Stream, plan: &mut Plan) {
    let mut script = Episode::begin(own, plan);
    match script.own.below(7) {
        0 => {
            plan.disk.load_us = 50_000;
            script.mints_while_the_epoch_changes();
        }
        1 => script.is_left_alone_without_a_write(),
        2 => script.forgets_its_vote(),
        3 => script.is_wiped_after_it_has_joined(),
        4 => script.misses_a_write_after_it_has_copied(),
        5 => script.loses_most_new_owners(),
        _ => {
            plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 100 });
            script.is_away_with_what_is_deleted();
        }
    }
    script.end(plan);
}

/// Replaces a plan by an episode in which slow streaming of several keys is cancelled or interrupted, or in which streaming or a rebuild
/// loses a source.
pub(super) fn disturb_copy(own: Stream, plan: &mut Plan) {
    let shrink = plan.shrink;
    let mut script = Episode::begin(own, plan);
    (plan.shrink, plan.topology.keys) = (shrink, COPIED_KEYS);
    plan.topology.partitions = script.own.pick(&[1, 4]);
    match script.own.below(6) {
        0 | 1 => script.cancels_and_repeats_a_slow_copy(),
        2 => script.loses_a_source_of_a_rebuild(),
        3 => {
            // With buffers this small, the source has to read its records from disk.
            (plan.buggify, plan.topology.partitions) = (3, 4);
            script.interrupts_a_copy_from_an_unreadable_disk();
        }
        _ => script.loses_a_source_of_a_copy(),
    }
    script.end(plan);
}

/// Replaces a plan by an episode in which voters have accepted different proposals for one epoch.
pub(super) fn contest_vote(own: Stream, plan: &mut Plan) {
    let mut script = Episode::begin(own, plan);
    script.finds_two_accepted_proposals();
    script.end(plan);
}

/// The number of keys in a streaming episode: more than fit in a reduced page.
const COPIED_KEYS: u16 = 6;

struct Episode {
    own: Stream,
    /// The initial members, randomly rotated. `new` holds the spares in the same way.
    old: [u16; 3],
    new: [u16; 3],
    at_us: u64,
    events: Vec<PlanEvent>,
}

fn ask(node: u16, kind: OperationKind) -> Action {
    let (id, client, quorum, strict, timeout_us, retries) = (0, 0, 2, true, 500_000, 0);
    Action::Operation(Operation { id, client, node, kind, quorum, strict, timeout_us, retries })
}

fn put(node: u16) -> Action {
    let replaces = ContextChoice::Nothing;
    ask(node, OperationKind::Put { key: 0, replaces, size: 64, ttl_ms: None })
}

fn put_all(node: u16) -> Action {
    ask(node, OperationKind::BatchPut { keys: (0..COPIED_KEYS).collect(), size: 64 })
}

fn cut(from: u16, to: u16, for_ms: u64) -> Action {
    Action::Fault(Fault::Cut { from, to, both: true, for_us: for_ms * 1_000 })
}

fn get(node: u16) -> Action {
    ask(node, OperationKind::Get { key: 0 })
}

fn order(node: u16, step: Step) -> Action {
    Action::Operator(Operator { node, step, retries: 12 })
}

fn change(node: u16, join: &[u16], leave: &[u16]) -> Action {
    order(node, Step::Move(Move { join: join.into(), leave: leave.into(), ..Move::default() }))
}

fn isolate(node: u16, for_ms: u64) -> Action {
    Action::Fault(Fault::Isolate { node, inbound: true, outbound: true, for_us: for_ms * 1_000 })
}

fn wipe(node: u16) -> Action {
    Action::Fault(Fault::Wipe { node, down_us: 1_000 })
}

impl Episode {
    /// Resets a plan to three members and three spares without faults.
    fn begin(mut own: Stream, plan: &mut Plan) -> Self {
        calm(plan);
        (plan.topology.nodes, plan.spares, plan.disk.commit_us) = (6, 3, 2_000);
        let (mut old, mut new) = ([0, 1, 2], [3, 4, 5]);
        old.rotate_left(own.below(3) as usize);
        new.rotate_left(own.below(3) as usize);
        Self { own, old, new, at_us: 0, events: Vec::new() }
    }

    fn end(self, plan: &mut Plan) {
        (plan.events, plan.heal_at_us) = (self.events, self.at_us + 2_000_000);
    }

    /// `ms` with up to 25% jitter, in microseconds.
    fn about(&mut self, ms: u64) -> u64 {
        self.own.between(750 * ms, 1_250 * ms)
    }

    /// Adds an event about `ms` after the last one.
    fn after(&mut self, ms: u64, mut action: Action) {
        if let Action::Operation(operation) = action.bare_mut() {
            // A batch uses one operation id per key.
            let extra = |event: &PlanEvent| match event.action.bare() {
                Action::Operation(earlier) => earlier.keys().len().max(1) as u32,
                _ => 1,
            };
            operation.id = self.events.iter().map(extra).sum::<u32>() + 1;
        }
        self.at_us += self.about(ms);
        self.events.push(PlanEvent { at_us: self.at_us, action });
    }

    /// Adds a trigger that fires `action` about `ms` after `node` next reaches `moment`.
    fn when(&mut self, (moment, node): (Moment, u16), ms: u64, action: Action) {
        let (at, delay_us, action) = (Some(node), self.about(ms), Box::new(action));
        self.after(0, Action::Ambush(Trigger { moment, at, delay_us, aimed: false, action }));
    }

    /// A store is still looking a key up for a write when its node adopts the next epoch.
    fn mints_while_the_epoch_changes(&mut self) {
        let ([writer, second, third], [one, two, _]) = (self.old, self.new);
        self.when((Moment::Accepted, writer), 0, put(writer));
        self.after(20, change(second, &[one, two], &[second, third]));
        self.after(1_500, get(one));
    }

    /// An owner misses a write, and the others leave.
    fn is_left_alone_without_a_write(&mut self) {
        let [alone, writer, third] = self.old;
        self.after(10, isolate(alone, 200));
        self.after(40, put(writer));
        self.when((Moment::Switched, alone), 0, isolate(alone, 500));
        self.when((Moment::Switched, alone), 100, get(alone));
        self.after(300, change(writer, &[], &[writer, third]));
    }

    /// Two voters choose an epoch. One is then isolated; the other is wiped and votes with the third.
    fn forgets_its_vote(&mut self) {
        let ([away, wiped, late], [one, ..]) = (self.old, self.new);
        for node in self.new.into_iter().chain([late]) {
            self.after(1, isolate(node, 500));
        }
        self.after(100, change(away, &[one], &[]));
        self.after(200, isolate(away, 2_000));
        self.after(10, wipe(wiped));
        self.after(400, change(late, &[], &[away]));
    }

    /// A first proposal is accepted only by its proposer. The other two voters choose a second one, whose proposer is cut off before it can
    /// announce the result. The next ballot finds both proposals, the outdated one first.
    fn finds_two_accepted_proposals(&mut self) {
        let ([first, second, slow], [one, two, _]) = (self.old, self.new);
        let mute =
            |from, to| Action::Fault(Fault::Cut { from, to, both: false, for_us: 3_000_000 });
        let once = |node, joiner| {
            let step = Step::Move(Move { join: vec![joiner], ..Move::default() });
            Action::Operator(Operator { node, step, retries: 0 })
        };
        for node in self.new {
            self.after(1, isolate(node, 3_000));
        }
        self.after(1, cut(first, slow, 800));
        self.when((Moment::Promised, second), 0, mute(first, second));
        self.after(100, once(first, one));
        self.after(200, cut(first, second, 3_000));
        self.after(0, Action::Fault(Fault::SlowDisk { node: slow, factor: 10, for_us: 3_000_000 }));
        self.when((Moment::Accepted, slow), 0, mute(second, slow));
        self.after(50, once(second, two));
        self.after(700, once(first, one));
    }

    /// A member that joined after epoch 0 is wiped. A read then reaches only it and an owner that has missed a write.
    fn is_wiped_after_it_has_joined(&mut self) {
        let ([leaver, behind, writer], [joiner, ..]) = (self.old, self.new);
        self.after(20, change(writer, &[joiner], &[leaver]));
        self.after(1_500, isolate(behind, 200));
        self.after(40, put(writer));
        self.after(400, wipe(joiner));
        self.after(1_500, isolate(writer, 500));
        self.after(100, get(behind));
    }

    /// A new owner misses a write after it has finished streaming.
    fn misses_a_write_after_it_has_copied(&mut self) {
        let ([writer, ..], [behind, ..]) = (self.old, self.new);
        let cut = Fault::Cut { from: writer, to: behind, both: false, for_us: 100_000 };
        self.when((Moment::Copied, behind), 0, Action::Fault(cut));
        self.when((Moment::Copied, behind), 20, put(writer));
        self.after(20, change(writer, &self.new.clone(), &self.old.clone()));
    }

    /// A new owner cannot reach one source, and saves its progress with the others. The change is cancelled, and later requested again.
    fn cancels_and_repeats_a_slow_copy(&mut self) {
        let ([writer, slow, leaver], [joiner, ..]) = (self.old, self.new);
        self.after(10, put_all(writer));
        self.after(50, cut(joiner, slow, 4_000));
        self.after(10, change(writer, &[joiner], &[leaver]));
        if self.own.below(2) == 0 {
            self.when(
                (Moment::Copying, joiner),
                2_200,
                Action::Fault(Fault::restart(joiner, 1_000)),
            );
        }
        self.after(3_000, order(writer, Step::Cancel));
        self.after(1_500, isolate(slow, 200));
        self.after(40, put_all(writer));
        self.after(500, change(writer, &[joiner], &[leaver]));
        self.after(1_500, get(joiner));
    }

    /// A source cannot read its disk for a while, so a new owner postpones partitions. The new owner restarts meanwhile.
    fn interrupts_a_copy_from_an_unreadable_disk(&mut self) {
        let ([writer, source, leaver], [joiner, ..]) = (self.old, self.new);
        self.after(10, put_all(writer));
        self.after(700, Action::Fault(Fault::restart(source, 1_000)));
        self.after(50, isolate(writer, 3_000));
        self.after(0, cut(joiner, leaver, 3_000));
        self.after(0, Action::Fault(Fault::Unreadable { node: source, for_us: 3_000_000 }));
        self.after(10, change(source, &[joiner], &[leaver]));
        self.after(3_000, Action::Fault(Fault::restart(joiner, 1_000)));
        self.after(1_500, get(joiner));
    }

    /// A wiped owner rebuilds from an owner that missed a write. Read repair then updates that source. The third owner, which had the
    /// write, is wiped before the rebuild can read from it.
    fn loses_a_source_of_a_rebuild(&mut self) {
        let [wiped, holder, behind] = self.old;
        self.after(10, isolate(behind, 200));
        self.after(40, put_all(wiped));
        self.after(300, cut(wiped, holder, 1_500));
        self.after(10, wipe(wiped));
        self.after(300, ask(behind, OperationKind::BatchGet { keys: (0..COPIED_KEYS).collect() }));
        self.after(300, wipe(holder));
        self.after(0, cut(behind, holder, 2_000));
        self.after(1_500, get(wiped));
    }

    /// Two owners have a write. One is wiped, and a new owner streams from it before it is rebuilt. The other is then wiped or lost before
    /// the new owner can stream from it.
    fn loses_a_source_of_a_copy(&mut self) {
        let ([wiped, holder, behind], [joiner, ..]) = (self.old, self.new);
        self.after(10, isolate(behind, 200));
        self.after(40, put_all(wiped));
        self.after(300, cut(wiped, holder, 1_000));
        self.after(0, cut(joiner, holder, 4_500));
        match self.own.below(2) {
            0 => self.after(10, wipe(wiped)),
            _ => self.when((Moment::Accepted, behind), 0, wipe(wiped)),
        }
        self.after(100, change(behind, &[joiner], &[holder]));
        if self.own.below(2) == 0 {
            self.after(3_000, wipe(holder));
            self.after(0, cut(wiped, holder, 3_000));
        } else {
            self.after(
                3_000,
                order(behind, Step::Lose { lost: holder, anew: false, back_us: None }),
            );
        }
        if self.own.below(2) == 0 {
            self.after(20, Action::Fault(Fault::restart(joiner, 300_000)));
        }
        self.after(2_500, get(joiner));
    }

    /// Two of the new layout's three owners are lost before they finish streaming.
    fn loses_most_new_owners(&mut self) {
        let ([first, second, staying], [one, two, _]) = (self.old, self.new);
        self.after(10, put(first));
        self.after(10, isolate(one, 2_000));
        self.after(10, isolate(two, 2_000));
        self.after(100, change(first, &[one, two], &[first, second]));
        for lost in [one, two] {
            self.after(400, order(staying, Step::Lose { lost, anew: false, back_us: None }));
        }
    }

    /// A former owner goes down before its handover. Meanwhile an operator requests the next change, and the key is deleted.
    fn is_away_with_what_is_deleted(&mut self) {
        let ([away, second, third], [one, two, _]) = (self.old, self.new);
        self.after(10, put(away));
        self.when((Moment::Switched, away), 0, Action::Fault(Fault::restart(away, 4_500_000)));
        self.after(100, change(second, &[one], &[away]));
        self.after(1_000, change(third, &[two], &[second]));
        let replaces = ContextChoice::Latest;
        self.after(1_500, ask(third, OperationKind::Delete { key: 0, replaces }));
        self.after(3_000, get(third));
    }
}
