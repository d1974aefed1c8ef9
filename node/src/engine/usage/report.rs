//! Answers a collector with this node's counters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_ring::{ClassId, NodeId};
use kvorum_store::{Now, StoreEvent, StoreRequest, UsageShare};

use super::{UsageTable, Usages};
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::{ClusterView, Engine};
use crate::peer_message::{PeerMessage, UsageReport};

impl Engine {
    /// Answers [`PeerMessage::AskUsage`] from the machine `token` of `collector`.
    pub(crate) fn report_usage(
        &mut self,
        now: Now,
        (collector, token): (NodeId, u64),
        (round, of_all): (u32, bool),
        reporters: Vec<NodeId>,
    ) {
        let layout = self.view.layout().name();
        let share = match &self.usages.share {
            Some((name, order, share)) if *name == layout && *order == reporters => share.clone(),
            _ => share_of(self.me, &self.view, &reporters, self.options.planted),
        };
        self.usages.share = Some((layout, reporters, share.clone()));
        let report = Report { collector, token, round, of_all, share };
        self.start(now, Box::new(report), None, Kind::Background);
    }
}

/// The partitions of which `me` is the first owner among the reporters. While data is copied, only the old owners have all of it.
fn share_of(
    me: NodeId,
    view: &ClusterView,
    reporters: &[NodeId],
    planted: Option<Planted>,
) -> UsageShare {
    let Some(place) = reporters.iter().position(|node| *node == me) else { return Arc::default() };
    let earlier = BTreeSet::from_iter(&reporters[..place]);
    let target = view.epoch.target().filter(|_| Planted::UsageFromNewOwners.is_armed(planted));
    let layout = target.unwrap_or(view.layout());
    let share = view.partitions().filter(|(class, partition)| {
        layout.preference(*class, *partition).is_some_and(|list| {
            list.is_owner(me) && !list.owners().any(|owner| earlier.contains(&owner))
        })
    });
    Arc::new(share.collect())
}

#[derive(Clone)]
struct Report {
    collector: NodeId,
    token: u64,
    round: u32,
    of_all: bool,
    share: UsageShare,
}

impl Writes<Usages> for Report {}

impl Machine for Report {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.usages.write(self).admitted_since_report.clear();
        turn.store(StoreRequest::Usage { token: turn.token, share: self.share.clone() });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let (mut buckets, is_whole) = match event {
            StoreEvent::Usage { buckets, rebuilding, .. } => {
                (UsageTable::from_iter(buckets), !rebuilding && !turn.rebuild.is_rebuilding())
            }
            _ => (UsageTable::new(), false),
        };
        for (name, bytes) in &turn.usages.upload_bytes {
            buckets.entry(name.clone()).or_default().upload_bytes = *bytes;
        }
        buckets.retain(|name, _| {
            turn.view.buckets.get(name).is_some_and(|it| self.of_all || it.quota.is_some())
        });
        let mut partitions: BTreeMap<ClassId, u32> = BTreeMap::new();
        for (class, _) in self.share.iter() {
            *partitions.entry(*class).or_default() += 1;
        }
        let report = Box::new(UsageReport {
            buckets: buckets.into_iter().collect(),
            partitions: partitions.into_iter().collect(),
            is_whole,
            connected_ms: turn.usages.connected_ms(turn.now),
        });
        let message = PeerMessage::Usage { round: self.round, report };
        turn.send_to_any(self.collector, self.token, message);
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        false
    }

    /// No timer is set, because the store answers at once.
    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
