//! Collects the node's snapshot, listing the store's maintenance among the background tasks.

use std::rc::Rc;
use std::sync::Arc;

use kvorum_protocol::RecordKey;
use kvorum_protocol::message::{
    CatalogStatus, CertificateErrors, CorruptKey, LongHistory, NodeStatus, TaskKind, TaskState,
};
use kvorum_protocol::version::ArchiveId;
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{ScrubPhase, ShardStats, Upkeep};

use crate::engine::{EngineStats, Now, Reading, TaskFigures};
use crate::readiness::{self, OwnerState, Quorums};
use crate::runtime::cluster::{Detection, Snapshot};
use crate::runtime::driver::{Driver, Parts};
use crate::runtime::metrics::ProcessUse;
use crate::runtime::storage::disk_space::Measured;
use crate::runtime::storage::index_memory::reported_limit_bytes;

impl Driver {
    fn node_status(
        &self,
        now: Now,
        (store, stats, disks): (&ShardStats, &EngineStats, &Measured),
    ) -> NodeStatus {
        let Parts { me, engine, starts, meters, .. } = &self.parts;
        let errors = meters.credentials.errors.borrow().clone();
        NodeStatus {
            node: *me,
            name: String::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            run: *starts,
            uptime_ms: now.mono_ns / NS_PER_MS,
            keys: store.keys.saturating_sub(store.hints.keys as u64),
            log_bytes: store.log_bytes,
            live_bytes: store.live_bytes,
            index_backlog: store.index_backlog as u64,
            refilling: readiness::is_rebuilding(store),
            requests: self.clients.answered(),
            hinted_keys: store.hints.keys as u64,
            certificate_expires_at_ms: self.parts.security.borrow().expires_at_ms,
            disk_free_bytes: disks.free_bytes(store),
            disk: disks.room(store),
            clock_ahead_ms: u64::try_from(stats.clock_off_ms).unwrap_or(0),
            clock_behind_ms: u64::try_from(stats.clock_off_ms.saturating_neg()).unwrap_or(0),
            index_bytes: store.index_bytes,
            index_limit_bytes: reported_limit_bytes(store),
            disk_fault: disks.fault(),
            certificate_errors: (errors != CertificateErrors::default()).then(|| Box::new(errors)),
            store: engine.disk_id(),
        }
    }

    pub(super) fn snapshot(&self, now: Now) -> Snapshot {
        let Parts { me, engine, shard, membership, cluster, .. } = &self.parts;
        let (store, stats, disks) = (shard.stats(), engine.stats(), self.parts.disks.latest());
        let stepped = TaskKind::ALL.into_iter().filter(|kind| !kind.is_upkeep());
        let is_up = |node: NodeId| node == *me || self.peers.is_up(node);
        let members = cluster.view().members.iter().map(|member| member.id);
        let rebuilding: Vec<NodeId> = members.filter(|id| cluster.is_rebuilding(*id)).collect();
        let owner_state = |node| match is_up(node) {
            true if rebuilding.contains(&node) => OwnerState::Rebuilding,
            true => OwnerState::Up,
            false => OwnerState::Down,
        };
        let others = cluster.view().members.iter().map(|member| member.id).filter(|id| id != me);
        Snapshot {
            node: self.node_status(now, (&store, &stats, &disks)),
            time_ms: engine.confirmed_time_ms(now),
            peers: others.map(|peer| self.peers.state(peer, engine.peer_stats(peer))).collect(),
            engine: stats,
            catalog: CatalogStatus {
                encryption: cluster.encryption(),
                ..engine.catalog_status(now)
            },
            usage: (engine.collected_usage(), Arc::clone(&cluster.view().buckets)),
            store,
            disks,
            hinted: shard.hint_targets(),
            set_aside: Rc::clone(&self.parts.set_aside),
            tasks: with_upkeep(engine.tasks(now), engine.upkeep(), &store),
            steps: stepped.map(|kind| (kind, engine.steps(kind))).collect(),
            process: ProcessUse::now(),
            meters: Rc::clone(&self.parts.meters),
            admission: self.parts.admission.stats(),
            clients: self.clients.count(),
            detection: Detection {
                irregularities: membership.irregularities(),
                lateness: membership.lateness(),
                suspects: membership.suspects(),
            },
            partitions: cluster.partitions(is_up),
            quorums: Quorums::count(cluster.view(), owner_state),
            corrupt_keys: corrupt_keys(self.parts.shard.doubted_keys()),
            long_histories: self.parts.shard.long_histories().map(long_history).collect(),
            is_serving: *self.parts.serves.borrow(),
            is_stalled_behind: engine.is_stalled_behind(now),
            hung_ms: readiness::hung_ms(&store, now.mono_ns),
            has_lost_catalog: engine.has_lost_catalog(),
            awaits_vote: engine.awaits_vote(),
            has_lost_member: cluster.view().epoch.has_lost_member(),
            is_stopping: self.stopping.is_some(),
        }
    }
}

/// Adds the progress of the store's scrub, compaction and index rebuild, in bytes.
pub(super) fn with_upkeep(
    mut tasks: Vec<TaskFigures>,
    upkeep: Upkeep,
    store: &ShardStats,
) -> Vec<TaskFigures> {
    let (scrub, compaction, rebuild) = (store.scrub, store.compaction, store.rebuild);
    for task in &mut tasks {
        let (is_slow, is_active, reading) = match task.kind {
            TaskKind::Scrubs => (
                upkeep.scrub_percent < 100,
                scrub.phase != ScrubPhase::Idle,
                reading(scrub.done_bytes, scrub.total_bytes, scrub.took_ms),
            ),
            TaskKind::Compactions => (
                false,
                compaction.total_bytes > 0,
                reading(compaction.done_bytes, compaction.total_bytes, compaction.took_ms),
            ),
            TaskKind::Rebuilds => (
                false,
                store.reindexing,
                reading(rebuild.done_bytes, rebuild.total_bytes, rebuild.took_ms),
            ),
            _ => continue,
        };
        if !is_active {
            continue;
        }
        task.reading = reading;
        task.state = match task.state {
            TaskState::Idle if is_slow => TaskState::Yielding,
            TaskState::Idle => TaskState::Running,
            state => state,
        };
    }
    tasks
}

fn reading(done: u64, total: u64, running_ms: u64) -> Reading {
    // The total is an estimate, and may be too low.
    let total = total.max(done);
    let per_s = done.saturating_mul(1_000) / running_ms.max(1);
    Reading { done, total, per_s, running_ms, ..Reading::default() }
}

fn long_history((key, versions): (&RecordKey, u32)) -> LongHistory {
    LongHistory { bucket: key.bucket.plain().into_owned(), key: key.key.clone(), versions }
}

/// The first of these keys, under the names that clients use.
fn corrupt_keys<'a>(keys: impl Iterator<Item = &'a RecordKey>) -> Vec<CorruptKey> {
    let named = |RecordKey { bucket, key, .. }: &RecordKey| {
        let of_version = ArchiveId::split(key).filter(|_| bucket.is_archive());
        let key = of_version.map_or_else(|| key.clone(), |(key, _)| key);
        CorruptKey { bucket: bucket.plain().into_owned(), key, is_old_version: bucket.is_archive() }
    };
    keys.take(crate::runtime::limits::CORRUPT_KEYS_LISTED).map(named).collect()
}

#[cfg(test)]
mod upkeep_tests {
    use kvorum_protocol::message::{TaskKind, TaskState};
    use kvorum_store::{
        CompactionProgress, RebuildProgress, ScrubPhase, ScrubProgress, ShardStats, Upkeep,
    };

    use super::with_upkeep;
    use crate::engine::{Reading, TaskFigures};

    #[test]
    fn the_stores_own_work_is_shown_while_it_is_done() {
        let idle = |kind| TaskFigures {
            kind,
            peer: None,
            state: TaskState::Idle,
            reading: Reading::default(),
        };
        let tasks =
            vec![idle(TaskKind::Scrubs), idle(TaskKind::Compactions), idle(TaskKind::Rebuilds)];
        let slow = Upkeep { scrub_percent: 25, ..Upkeep::default() };
        assert_eq!(with_upkeep(tasks.clone(), slow, &ShardStats::default()), tasks);
        let scrub = ScrubProgress {
            phase: ScrubPhase::Log,
            done_bytes: 1_000,
            total_bytes: 4_000,
            took_ms: 500,
            ..ScrubProgress::default()
        };
        let compaction = CompactionProgress { done_bytes: 10, total_bytes: 20, took_ms: 0 };
        let rebuild = RebuildProgress { done_bytes: 30, total_bytes: 120, took_ms: 100 };
        let store =
            ShardStats { scrub, compaction, reindexing: true, rebuild, ..ShardStats::default() };
        let shown = with_upkeep(tasks, slow, &store);
        assert_eq!((shown[0].state, shown[1].state), (TaskState::Yielding, TaskState::Running));
        let reading = shown[0].reading;
        assert_eq!((reading.per_s, reading.left_ms()), (2_000, Some(1_500)));
        assert_eq!(shown[1].reading.total, 20);
        assert_eq!((shown[2].state, shown[2].reading.left_ms()), (TaskState::Running, Some(300)));
    }
}
