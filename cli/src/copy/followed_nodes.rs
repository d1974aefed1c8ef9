//! Follows what a cluster's nodes report during a backup, a restore, an import or an export.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_client::Client;
use kvorum_protocol::message::{Bucket, StatusDone};
use kvorum_ring::NodeId;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::connect::reports::nodes_with_unseen_writes;
use crate::copy::disks::{
    Copies, Disks, FOLLOW_EVERY, LayoutHistory, Loss, OwnerDisks, current_statuses,
};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

/// How long nodes that run are asked again. The connections to one that has restarted take some seconds to fail.
const SILENCE_PATIENCE: Duration = Duration::from_secs(20);

const ASK_EVERY: Duration = Duration::from_millis(500);

/// A restore or an import compares its values only with those that it can read.
pub(super) const UNCOMPARED_WRITES: &str = "Writes and deletes that it has not passed on are not taken into account, so repeat this command when kv status is healthy.";

pub(super) struct FollowedNodes {
    readings: Arc<Readings>,
    /// Dropping it ends the task.
    _following: JoinSet<()>,
}

struct Readings {
    client: Client,
    /// How long a reading waits for a node's status.
    patience: Duration,
    /// The nodes' statuses at the start.
    first: Vec<(NodeId, Option<StatusDone>)>,
    first_at: Instant,
    /// Each node's disk in its first answer.
    first_disks: Mutex<OwnerDisks>,
    history: Mutex<LayoutHistory>,
}

impl Readings {
    /// The disks now. A node that has kept running keeps its first id, although replacing a corrupt record gives it another.
    async fn disks(&self) -> Disks {
        let elapsed_ms = self.first_at.elapsed().as_millis() as u64;
        let mut current = current_statuses(&self.client, self.patience).await;
        for (node, status) in &mut current {
            let first = self.first.iter().find(|(other, _)| other == node);
            if let (Some(status), Some((_, Some(first)))) = (status, first)
                && status.node.uptime_ms >= elapsed_ms
            {
                status.node.store = first.node.store;
            }
        }
        let mut disks = Disks::of(&self.client, &current);
        self.history.lock().await.complete(&mut disks);
        self.first_disks.lock().await.fill_in(&disks.of_owners());
        disks
    }

    async fn follow(self: Arc<Self>) {
        loop {
            sleep(FOLLOW_EVERY).await;
            self.disks().await;
        }
    }
}

impl FollowedNodes {
    /// Call this before the first read or write.
    pub(super) async fn follow(client: &Client, patience: Duration) -> FollowedNodes {
        let first = current_statuses(client, patience).await;
        let mut disks = Disks::of(client, &first);
        let mut history = LayoutHistory::default();
        history.complete(&mut disks);
        let has_answer = first.iter().any(|(_, status)| status.is_some());
        let first_disks = if has_answer { disks.of_owners() } else { OwnerDisks::default() };
        let readings = Arc::new(Readings {
            client: client.clone(),
            patience,
            first,
            first_at: Instant::now(),
            first_disks: Mutex::new(first_disks),
            history: Mutex::new(history),
        });
        FollowedNodes { _following: JoinSet::from_iter([readings.clone().follow()]), readings }
    }

    /// Warns of each node that may have writes that no read finds, and adds what follows from that.
    pub(super) fn warn_of_unseen_writes(&self, consequence: &str, output: Output) {
        for node in nodes_with_unseen_writes(&self.readings.client, &self.readings.first) {
            output.warn(&format!("{node}. {consequence}"));
        }
    }

    /// Each node's disk in its first answer, and in its last one. A node that has answered late may have served reads too.
    pub(super) async fn first_and_last_disks(&self) -> (OwnerDisks, OwnerDisks) {
        let has_unseen_disk = self.readings.first_disks.lock().await.has_unseen_disk();
        if has_unseen_disk {
            self.readings.disks().await;
        }
        let first = self.readings.first_disks.lock().await.clone();
        (first, self.readings.history.lock().await.last_seen())
    }

    /// Fails if enough disks have been replaced since the start to lose writes to these buckets.
    pub(super) async fn check_no_loss(&self, buckets: &[Bucket], output: Output) -> Outcome<()> {
        let began = Instant::now();
        loop {
            let disks = self.readings.disks().await;
            let first_disks = self.readings.first_disks.lock().await.clone();
            let copies = buckets.iter().map(|it| Copies::of(&disks, &it.settings));
            let losses = Vec::from_iter(copies.map(|it| disks.loss_since(&first_disks, it)));
            if losses.contains(&Loss::Possible) {
                let message = "enough of the cluster's disks or nodes were replaced meanwhile to lose keys that had been written";
                return Err(Failure::new(ExitCode::Unknown, message)
                    .advise("Wait until kv status is healthy, and run this again."));
            }
            if !losses.contains(&Loss::Unknown) {
                return Ok(());
            }
            if began.elapsed() >= SILENCE_PATIENCE {
                output.warn(
                    "several nodes have stopped answering. If they have lost their disks, run this again.",
                );
                return Ok(());
            }
            sleep(ASK_EVERY).await;
        }
    }
}
