//! What the nodes of both clusters report about their disks and lost values. The tasks of all buckets share each reading.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvorum_client::Client;
use kvorum_protocol::message::StatusDone;
use kvorum_protocol::{BucketName, Key};
use kvorum_ring::NodeId;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::connect::reports::{Survey, is_cut_off, statuses, values_at_risk};
use crate::copy::disks::{Disks, FOLLOW_EVERY, LayoutHistory};
use crate::keys::transfer::failed;
use crate::terminal::failure::Outcome;

/// How long a node may take to report its status.
const PATIENCE: Duration = Duration::from_secs(5);

/// The same where changes wait for the answer, so that a node that hangs delays it little.
const SHORT_PATIENCE: Duration = Duration::from_secs(1);

pub(super) struct Nodes {
    source: Client,
    target: Client,
    source_disks: Reading<Disks>,
    source_disks_quickly: Reading<Disks>,
    target_disks: Reading<Disks>,
    target_disks_quickly: Reading<Disks>,
    history: Mutex<LayoutHistory>,
    lost: Reading<Outcome<LostKeys>>,
    /// The source's nodes that did not answer the last [`Nodes::source_obstacle`].
    absent: AtomicUsize,
    /// The target's nodes that have answered in this run, each with whether it did so last time.
    target_answers: Mutex<BTreeMap<NodeId, bool>>,
}

/// Why the mirror waits for a cluster's nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The target must get every write before the mirror stops.
    Drain,
    /// A scan does not read the owners that are down, so it does not wait for their hints.
    Scan,
}

impl Purpose {
    fn awaits_hints_of(self, status: &StatusDone) -> bool {
        match self {
            Purpose::Drain => status.node.hinted_keys > 0,
            Purpose::Scan => {
                // After a restart, a node has hints whose owners it has not read yet.
                let with_known_owner: u64 = status.peers.iter().map(|peer| peer.hinted_keys).sum();
                status.node.hinted_keys > with_known_owner
                    || status.peers.iter().any(|peer| peer.up && peer.hinted_keys > 0)
            }
        }
    }
}

/// The latest result, with the time at which its reading began.
type Reading<T> = Mutex<Option<(Instant, T)>>;

/// The keys for which the target reports a lost large value or a corrupt record.
#[derive(Clone, Default, PartialEq)]
pub(super) struct LostKeys {
    keys: BTreeSet<(BucketName, Key)>,
    /// A node has named only its first corrupt records. It names the next ones once those are replaced.
    pub(super) has_more: bool,
}

impl LostKeys {
    pub(super) fn of(&self, bucket: &BucketName) -> Vec<Key> {
        let of_bucket = self.keys.iter().filter(|(name, _)| name.has_same_plain_name(bucket));
        of_bucket.map(|(_, key)| key.clone()).collect()
    }
}

/// Returns the saved result if its reading began at `since` or later, and otherwise reads.
async fn shared<T: Clone>(saved: &Reading<T>, since: Instant, read: impl Future<Output = T>) -> T {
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

/// Why a read of a cluster could miss a write: a node has undelivered hints, or is or has just been cut off.
fn obstacle(survey: &Survey, cluster: &str, purpose: Purpose) -> Option<String> {
    let answers = &survey.statuses;
    let statuses = || answers.iter().filter_map(|(_, status)| status.as_ref());
    for status in statuses() {
        let name = &status.node.name;
        if purpose.awaits_hints_of(status) {
            return Some(format!("node {name} of the {cluster} holds writes as hints"));
        }
        if is_cut_off(status, answers) {
            return Some(format!("node {name} of the {cluster} is cut off from the others"));
        }
    }
    let has_answered = |node| statuses().any(|status| status.node.node == node);
    for status in statuses() {
        if let Some(peer) = status.peers.iter().find(|peer| !peer.up && has_answered(peer.node)) {
            return Some(format!(
                "nodes {} and {} of the {cluster} are not connected",
                status.node.name, peer.name
            ));
        }
    }
    let mut peers = statuses().flat_map(|status| &status.peers);
    if let Some(peer) = peers.find(|peer| survey.refusing.contains(&peer.node)) {
        let name = &peer.name;
        return Some(format!(
            "node {name} of the {cluster} runs, but refuses to report its status"
        ));
    }
    // A write with W = 1 during a partition may have no hint. A quorum read can miss it until anti-entropy has copied it.
    for status in statuses() {
        if let Some(peer) = status.peers.iter().find(|peer| peer.up && peer.uncompared) {
            return Some(format!(
                "nodes {} and {} of the {cluster} have not completed anti-entropy since they connected",
                status.node.name, peer.name
            ));
        }
    }
    None
}

/// A node that is down may have writes or hints that the others know nothing of.
fn missing_target_node(answers: &[(NodeId, Option<StatusDone>)]) -> Option<String> {
    if answers.iter().all(|(_, status)| status.is_none()) {
        return Some("no node of the target reports its status".to_owned());
    }
    Some(format!("node {} of the target is down", down_node(answers)?))
}

/// The name of a node that is down or cut off, as any other sees it.
pub(super) fn down_node(answers: &[(NodeId, Option<StatusDone>)]) -> Option<&str> {
    let statuses = answers.iter().filter_map(|(_, status)| status.as_ref());
    let down = statuses.flat_map(|status| &status.peers).find(|peer| !peer.up)?;
    Some(&down.name)
}

/// Why a scan could miss one of the target's own writes, which would later replace the source's value.
pub(super) fn target_obstacle(survey: &Survey, purpose: Purpose) -> Option<String> {
    obstacle(survey, "target", purpose).or_else(|| match purpose {
        Purpose::Drain => missing_target_node(&survey.statuses),
        Purpose::Scan => None,
    })
}

impl Nodes {
    pub(super) fn new(source: Client, target: Client) -> Nodes {
        Nodes {
            source,
            target,
            source_disks: Mutex::default(),
            source_disks_quickly: Mutex::default(),
            target_disks: Mutex::default(),
            target_disks_quickly: Mutex::default(),
            history: Mutex::default(),
            lost: Mutex::default(),
            absent: AtomicUsize::new(0),
            target_answers: Mutex::default(),
        }
    }

    pub(super) async fn source_disks(&self, since: Instant) -> Disks {
        shared(&self.source_disks, since, self.read_source(PATIENCE)).await
    }

    /// Like [`Nodes::source_disks`], but a slow node counts as silent.
    pub(super) async fn source_disks_quickly(&self, since: Instant) -> Disks {
        shared(&self.source_disks_quickly, since, self.read_source(SHORT_PATIENCE)).await
    }

    /// Keeps reading the source's disks while no other task does, as without a majority.
    pub(super) async fn follow_source(self: Arc<Self>) {
        loop {
            let since = Instant::now();
            sleep(FOLLOW_EVERY).await;
            self.source_disks_quickly(since).await;
        }
    }

    async fn read_source(&self, patience: Duration) -> Disks {
        let statuses = statuses(&self.source, patience).await;
        let mut disks = Disks::of(&self.source, &statuses);
        if disks.needs_current_topology() && self.source.refresh_topology().await.is_ok() {
            disks = Disks::of(&self.source, &statuses);
        }
        self.history.lock().await.complete(&mut disks);
        disks
    }

    /// Why a read of the source could miss a write.
    pub(super) async fn source_obstacle(&self, purpose: Purpose) -> Option<String> {
        let survey = Survey::of_members(&self.source, PATIENCE).await;
        let absent = survey.statuses.iter().filter(|(_, status)| status.is_none()).count();
        self.absent.store(absent, Ordering::Relaxed);
        match obstacle(&survey, "source", purpose) {
            Some(obstacle) => Some(obstacle),
            None => self.undetected_partition(&survey).await,
        }
    }

    /// Finds a node that has just been cut off. It may have acknowledged a write with W = 1 since.
    async fn undetected_partition(&self, survey: &Survey) -> Option<String> {
        let check = async |status: &StatusDone| {
            let checked = timeout(PATIENCE, self.source.check_majority_of(status.node.node)).await;
            let name = &status.node.name;
            let has_majority = matches!(checked, Ok(Ok(())));
            (!has_majority).then(|| {
                format!(
                    "node {name} of the source reaches no majority, or its disk is full or hung"
                )
            })
        };
        let statuses = survey.statuses.iter().filter_map(|(_, status)| status.as_ref());
        join_all(statuses.map(check)).await.into_iter().flatten().next()
    }

    /// How many of the source's nodes that check has not covered. Any of them may have started since, and not have caught up yet.
    pub(super) fn unchecked_in_source(&self) -> usize {
        self.absent.load(Ordering::Relaxed)
    }

    pub(super) async fn survey_target(&self) -> Survey {
        Survey::of_members(&self.target, PATIENCE).await
    }

    /// If that fails, so does the next reading of the target's disks.
    pub(super) async fn refresh_target_topology(&self) {
        let _ = timeout(PATIENCE, self.target.refresh_topology()).await;
    }

    pub(super) async fn target_disks(&self, since: Instant) -> Disks {
        shared(&self.target_disks, since, self.read_target(PATIENCE)).await
    }

    /// Like [`Nodes::target_disks`], but a slow node counts as silent.
    pub(super) async fn target_disks_quickly(&self, since: Instant) -> Disks {
        shared(&self.target_disks_quickly, since, self.read_target(SHORT_PATIENCE)).await
    }

    async fn read_target(&self, patience: Duration) -> Disks {
        let statuses = statuses(&self.target, patience).await;
        let mut answers = self.target_answers.lock().await;
        answers.retain(|known, _| statuses.iter().any(|(node, _)| node == known));
        for (node, status) in &statuses {
            if status.is_some() || answers.contains_key(node) {
                answers.insert(*node, status.is_some());
            }
        }
        Disks::of(&self.target, &statuses)
    }

    /// Whether a node of the target has stopped answering. One that has never answered may just be out of this machine's reach.
    pub(super) async fn has_target_node_fallen_silent(&self) -> bool {
        self.target_answers.lock().await.values().any(|has_answered| !has_answered)
    }

    pub(super) async fn lost_in_target(&self, since: Instant) -> Outcome<LostKeys> {
        shared(&self.lost, since, self.list_lost()).await
    }

    async fn list_lost(&self) -> Outcome<LostKeys> {
        let mut lost = LostKeys::default();
        for (node, status) in statuses(&self.target, PATIENCE).await {
            let Some(status) = status else { continue };
            let named = status.corrupt_keys.len() as u64;
            lost.has_more |= named > 0 && status.corrupt_records > named;
            for corrupt in status.corrupt_keys {
                lost.keys.insert((corrupt.bucket, corrupt.key));
            }
            if status.large.is_none_or(|large| large.lost.known == 0) {
                continue;
            }
            let values = values_at_risk(&self.target, node).await;
            let values = values
                .map_err(|error| failed("list the target's lost values", &error, &self.target))?;
            for value in values {
                if value.is_lost {
                    lost.keys.insert((value.bucket, value.key));
                }
            }
        }
        Ok(lost)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_ring::NodeId;

    use super::missing_target_node;

    #[test]
    fn a_target_that_does_not_answer_is_not_taken_for_complete() {
        assert!(missing_target_node(&[(NodeId(1), None)]).is_some());
    }
}
