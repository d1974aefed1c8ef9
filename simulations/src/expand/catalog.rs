//! Draws the catalog run of a seed. Half of them are random throughout, and the others vary a scripted failure.

mod episodes;
mod histories;
mod protection;

use crate::plan::{
    CatalogEvent, CatalogKey, CatalogMoment, CatalogPlan, CatalogStep, CatalogTrigger, NetworkPlan,
};
use crate::streams::{Purpose, Stream};

/// When the buckets have been created, and the workload begins.
const BEGIN_US: u32 = 300_000;

/// One seed in four has a catalog run that changes buckets. One in sixteen has one with long histories, and another one with
/// Object Lock or usage.
pub(super) fn plan(seed: u64) -> Option<CatalogPlan> {
    let has_histories = seed % 16 == 10;
    let has_protection = seed % 16 == 2;
    if seed % 4 != 1 && !has_histories && !has_protection {
        return None;
    }
    let mut draft = Draft::new(Stream::new(seed, Purpose::CatalogPlan, 0));
    match seed % 8 {
        _ if has_histories => draft.draw_histories(),
        _ if has_protection => draft.draw_protection(),
        1 => draft.draw_everything(),
        _ => draft.draw_episode(seed / 8),
    }
    draft.plan.events.sort_by_key(|event| event.at_us);
    Some(draft.plan)
}

/// A plan that is being drawn.
struct Draft {
    stream: Stream,
    plan: CatalogPlan,
}

impl CatalogEvent {
    const fn at(&mut self, node: u16) -> &mut Self {
        self.node = Some(node);
        self
    }

    const fn repeated(&mut self, repeats: u8, every_us: u32) -> &mut Self {
        (self.repeats, self.every_us) = (repeats, every_us);
        self
    }

    const fn after(&mut self, moment: CatalogMoment, delay_us: u32) -> &mut Self {
        self.trigger = Some(CatalogTrigger { moment, delay_us });
        self
    }
}

impl Draft {
    fn new(mut stream: Stream) -> Self {
        let network = NetworkPlan {
            minimum_us: stream.pick(&[20, 200]),
            mean_us: stream.pick(&[50, 300, 1_500]),
            loss_ppm: 0,
            duplicate_ppm: stream.pick(&[0, 0, 20_000]),
            reorder_ppm: stream.pick(&[0, 0, 100_000]),
        };
        let plan = CatalogPlan {
            members: 3,
            spares: 0,
            partitions: 1,
            network,
            sync_us: stream.pick(&[100, 1_000, 3_000]),
            detect_us: stream.pick(&[1_000, 20_000, 200_000]),
            phase_us: 0,
            repair_every_ms: 0,
            ask_clock_every_ms: 0,
            shrink: if stream.below(2) == 0 { 0 } else { stream.word() },
            upgraded: false,
            events: Vec::new(),
        };
        Self { stream, plan }
    }

    /// Adds an event at a random node.
    fn add(&mut self, at_us: u32, step: CatalogStep) -> &mut CatalogEvent {
        let event =
            CatalogEvent { at_us, trigger: None, node: None, repeats: 0, every_us: 0, step };
        self.plan.events.push(event);
        self.plan.events.last_mut().expect("it was just added")
    }

    /// Adds an event that repeats at random nodes throughout the workload.
    fn spread(&mut self, step: CatalogStep, repeats: u8, span_us: u32) {
        let every_us = span_us / u32::from(repeats);
        let at_us = BEGIN_US + self.below(every_us);
        self.add(at_us, step).repeated(repeats, every_us);
    }

    fn below(&mut self, bound: u32) -> u32 {
        self.stream.below(bound.into()) as u32
    }

    fn any_node(&mut self) -> u16 {
        self.below(self.plan.nodes().into()) as u16
    }

    fn draw_everything(&mut self) {
        let plan = &mut self.plan;
        plan.members = self.stream.pick(&[1, 2, 3, 3, 3, 4, 5, 5, 7]);
        plan.spares = self.stream.pick(&[0, 0, 1, 2]);
        plan.partitions = self.stream.pick(&[1, 1, 2, 4]);
        plan.network.loss_ppm = self.stream.pick(&[0, 0, 5_000, 50_000]);
        plan.phase_us = self.stream.pick(&[0, 50_000, 400_000]);
        plan.repair_every_ms = self.stream.pick(&[0, 0, 300]);
        plan.upgraded = self.stream.below(6) == 0;
        if self.plan.upgraded {
            self.add(20_000, CatalogStep::FinishUpgrade).repeated(3, 100_000);
        }
        let span_us = self.stream.pick(&[300_000, 1_000_000, 3_000_000]);
        let buckets = self.stream.pick(&[&[0][..], &[0], &[0, 1], &[0, 2], &[2]]);
        for bucket in buckets {
            self.draw_workload(*bucket, span_us);
        }
        if self.below(3) == 0 {
            self.spread(CatalogStep::RotateToken, 12, span_us);
            self.spread(CatalogStep::ReplayToken, 12, span_us);
        }
        self.add(0, CatalogStep::ListBuckets).repeated(20, span_us / 15);
        for _ in 0..self.stream.pick(&[0, 0, 1, 3]) {
            let (join, leave) =
                (vec![self.plan.members.into(), self.any_node()], vec![self.any_node()]);
            let at_us = self.below(span_us);
            self.add(at_us, CatalogStep::Move { join, leave }).repeated(2, 100_000);
        }
        for _ in 0..self.stream.pick(&[1, 4, 8, 12]) {
            self.draw_fault(span_us);
        }
        if buckets.contains(&0) && self.below(2) == 0 {
            self.draw_versioning(span_us);
        }
        if buckets.contains(&2) && self.below(2) == 0 {
            self.draw_hints(span_us);
        }
        if self.below(3) == 0 {
            self.draw_clocks(span_us);
        }
        if self.below(2) == 0 {
            self.add(100_000, CatalogStep::PutToAllOwners).repeated(3, 100_000);
            self.spread(CatalogStep::GetFromOneOwner, 40, span_us);
        }
        if self.below(8) == 0 {
            self.spread(CatalogStep::CreateTwice, 2, span_us);
        }
    }

    /// Enables versioning in bucket 0, and may suspend it. An upgraded cluster may enable it by gossip.
    fn draw_versioning(&mut self, span_us: u32) {
        let changes = self.stream.pick(&[1, 4]);
        self.spread(CatalogStep::SetVersioning { bucket: 0, enabled: true }, changes, span_us);
        if self.below(2) == 0 {
            self.spread(CatalogStep::SetVersioning { bucket: 0, enabled: false }, changes, span_us);
        }
        let key = CatalogKey { bucket: 0, number: 0 };
        self.spread(CatalogStep::GetVersions { key }, 10, span_us);
        self.spread(CatalogStep::Delete { key }, 4, span_us);
        if self.plan.upgraded {
            self.add(0, CatalogStep::GossipBucket { versioning: false }).at(0);
            self.add(10_000, CatalogStep::GossipBucket { versioning: true }).repeated(2, 10_000);
        }
    }

    /// Adds writes to bucket 2 whose hints may wait.
    fn draw_hints(&mut self, span_us: u32) {
        let key = CatalogKey { bucket: 2, number: 2 };
        self.spread(CatalogStep::DefaultPut { key }, 3, span_us);
        self.spread(CatalogStep::PauseHints { paused: true }, 6, span_us);
        self.spread(CatalogStep::PauseHints { paused: false }, 3, span_us);
    }

    /// Sets some clocks wrong from the start, and others during the workload.
    fn draw_clocks(&mut self, span_us: u32) {
        self.plan.ask_clock_every_ms = self.stream.pick(&[0, 1_000, 10_000]);
        for _ in 0..self.stream.pick(&[1, 2, 5]) {
            let ahead_s = self.stream.pick(&[-3_600, -30, -2, 2, 30, 3_600]);
            let at_us = if self.below(2) == 0 { 0 } else { self.below(BEGIN_US + span_us) };
            self.add(at_us, CatalogStep::SetClock { ahead_s });
        }
    }

    /// Adds the clients of one bucket. Some buckets are often empty, so that their deletions succeed.
    fn draw_workload(&mut self, bucket: u8, span_us: u32) {
        let create =
            CatalogStep::CreateBucket { bucket, copies: self.stream.pick(&[3, 3, 3, 4, 5]) };
        self.add(20_000, create.clone()).repeated(3, 100_000);
        let is_deleted = self.below(2) == 0;
        for number in 0..self.stream.pick(&[1, 1, 2]) {
            let key = CatalogKey { bucket, number };
            let (deadline_ms, sloppy) = (self.stream.pick(&[20, 300, 2_000]), self.below(3) == 0);
            let puts = self.stream.pick(&[4, 12, 30]);
            self.spread(CatalogStep::Put { key, deadline_ms, sloppy }, puts, span_us);
            self.spread(CatalogStep::Get { key }, 30, span_us);
            if is_deleted {
                self.spread(CatalogStep::Delete { key }, 25, span_us);
            }
        }
        let hedge_us = self.stream.pick(&[None, Some(1_000), Some(100_000)]);
        let changes = self.stream.pick(&[3, 10, 25]);
        self.spread(CatalogStep::SetBucket { bucket, hedge_us }, changes, span_us);
        if is_deleted {
            self.spread(CatalogStep::DeleteBucket { bucket }, 12, span_us);
            self.spread(create, 20, span_us);
        }
    }

    /// Adds one fault. A third of them wait for a critical moment, and hit its node.
    fn draw_fault(&mut self, span_us: u32) {
        let for_us = self.stream.pick(&[5_000, 60_000, 400_000, 1_500_000]);
        let fault = match self.below(41) {
            0..8 => CatalogStep::Partition { with: Vec::new(), for_us },
            8..14 => {
                CatalogStep::Partition { with: vec![self.any_node(), self.any_node()], for_us }
            }
            14..18 => CatalogStep::Cut { peer: self.any_node(), for_us },
            18..21 => CatalogStep::Clog { for_us },
            21..28 => CatalogStep::StallSaves { for_us },
            28..35 => CatalogStep::Crash { down_us: for_us },
            35..38 => CatalogStep::Wipe { down_us: for_us.min(60_000) },
            38 => CatalogStep::LoseLog { down_us: for_us.min(60_000) },
            39 => CatalogStep::LoseEpochFile { down_us: for_us.min(60_000) },
            _ => CatalogStep::LoseMajority,
        };
        if matches!(fault, CatalogStep::LoseEpochFile { .. }) {
            // Only anti-entropy is certain to find the records of the buckets that were removed meanwhile.
            self.plan.repair_every_ms = 300;
        }
        let (at_us, is_aimed) = (self.below(BEGIN_US + span_us), self.below(3) == 0);
        let moment = self.stream.pick(&[
            CatalogMoment::Written,
            CatalogMoment::Accepted,
            CatalogMoment::Chosen,
            CatalogMoment::Removing,
            CatalogMoment::Copying,
            CatalogMoment::Switched,
        ]);
        let event = self.add(at_us, fault);
        if is_aimed {
            event.after(moment, 0);
        }
    }
}
