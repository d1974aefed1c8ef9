//! What the target's nodes report before and after a restore or an import.

use std::time::{Duration, Instant};

use kvorum_client::Client;
use kvorum_protocol::message::{Bucket, StatusDone};
use kvorum_ring::NodeId;
use tokio::time::sleep;

use crate::connect::reports::{nodes_with_unseen_writes, statuses};
use crate::copy::STATUS_PATIENCE;
use crate::copy::disks::{Copies, Disks, Loss};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

/// How long nodes that run are asked again. The connections to one that has restarted take some seconds to fail.
const SILENCE_PATIENCE: Duration = Duration::from_secs(20);

const ASK_EVERY: Duration = Duration::from_millis(500);

/// The nodes' statuses before the first write.
pub(super) struct TargetNodes {
    client: Client,
    statuses: Vec<(NodeId, Option<StatusDone>)>,
    disks: Disks,
}

impl TargetNodes {
    pub(super) async fn read(client: &Client) -> TargetNodes {
        let statuses = statuses(client, STATUS_PATIENCE).await;
        let disks = Disks::of(client, &statuses);
        TargetNodes { client: client.clone(), statuses, disks }
    }

    /// A restore or an import compares its values only with those that it can read.
    pub(super) fn warn_of_late_writes(&self, output: Output) {
        for node in nodes_with_unseen_writes(&self.client, &self.statuses) {
            output.warn(&format!(
                "{node}. Writes and deletes that it has not passed on are not taken into account, so repeat this command when kv status is healthy."
            ));
        }
    }

    /// Fails if enough disks have been replaced since to lose writes to these buckets.
    pub(super) async fn check_no_loss(&self, buckets: &[Bucket], output: Output) -> Outcome<()> {
        let began = Instant::now();
        loop {
            let now = TargetNodes::read(&self.client).await.disks;
            let copies = buckets.iter().map(|it| Copies::of(&self.client, &it.settings));
            let losses = Vec::from_iter(copies.map(|it| now.loss_of_disks(&self.disks, it)));
            if losses.contains(&Loss::Possible) {
                let message = "enough of the cluster's disks were replaced meanwhile to lose keys that had been written";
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
