//! What the nodes of both clusters report about their disks and lost values. The tasks of all buckets share each reading.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kvorum_client::Client;
use kvorum_protocol::{BucketName, Key};
use tokio::sync::Mutex;

use crate::connect::reports::{statuses, values_at_risk};
use crate::copy::disks::Disks;
use crate::keys::transfer::failed;
use crate::terminal::failure::Outcome;

/// How long a node may take to report its status.
const PATIENCE: Duration = Duration::from_secs(5);

pub(super) struct Nodes {
    source: Client,
    target: Client,
    /// Each with the time at which its reading began.
    disks: Mutex<Option<(Instant, Disks)>>,
    lost: Mutex<Option<(Instant, Outcome<LostKeys>)>>,
}

type LostKeys = BTreeSet<(BucketName, Key)>;

/// Returns the saved result if its reading began at `since` or later, and otherwise reads.
async fn shared<T: Clone>(
    saved: &Mutex<Option<(Instant, T)>>,
    since: Instant,
    read: impl Future<Output = T>,
) -> T {
    let mut saved = saved.lock().await;
    match &*saved {
        Some((began, result)) if *began >= since => result.clone(),
        _ => {
            let began = Instant::now();
            let result = read.await;
            *saved = Some((began, result.clone()));
            result
        }
    }
}

impl Nodes {
    pub(super) fn new(source: Client, target: Client) -> Nodes {
        Nodes { source, target, disks: Mutex::default(), lost: Mutex::default() }
    }

    pub(super) async fn source_disks(&self, since: Instant) -> Disks {
        shared(&self.disks, since, async { Disks::of(&statuses(&self.source, PATIENCE).await) })
            .await
    }

    /// The keys of a bucket whose large values the target knows to be lost.
    pub(super) async fn lost_in_target(
        &self,
        bucket: &BucketName,
        since: Instant,
    ) -> Outcome<Vec<Key>> {
        let lost = shared(&self.lost, since, self.list_lost()).await?;
        Ok(lost
            .into_iter()
            .filter(|(name, _)| *name == *bucket.plain())
            .map(|(_, key)| key)
            .collect())
    }

    async fn list_lost(&self) -> Outcome<LostKeys> {
        let mut lost = BTreeSet::new();
        for (node, status) in statuses(&self.target, PATIENCE).await {
            let Some(large) = status.and_then(|status| status.large) else { continue };
            if large.lost.known == 0 {
                continue;
            }
            let values = values_at_risk(&self.target, node).await;
            let values = values
                .map_err(|error| failed("list the target's lost values", &error, &self.target))?;
            for value in values {
                if value.is_lost {
                    lost.insert((value.bucket, value.key));
                }
            }
        }
        Ok(lost)
    }
}
