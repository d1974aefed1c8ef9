//! Waits until a local cluster's nodes answer and see each other.

use std::fs;
use std::path::Path;
use std::time::Duration;

use kvorum_client::Client;
use tokio::time::{Instant, sleep};

use crate::lab::local::LocalCluster;
use crate::lab::local::process::how_it_ended;
use crate::state::health::{Health, NodeHealth};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// How long a cluster may take to get ready: a second or two on an idle machine, much longer on a busy one.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The pause between two checks.
const INTERVAL: Duration = Duration::from_millis(50);

/// How long one check may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Lines of a dead node's log that are shown.
const LOG_LINES: usize = 8;

/// Waits until these nodes answer. If they are the whole cluster, each must also see all the others.
///
/// # Errors
/// A node exits, in which case the failure quotes its log, or the nodes are not ready within `TIMEOUT`.
pub(crate) async fn wait_until_ready(cluster: &mut LocalCluster, nodes: &[usize]) -> Outcome<()> {
    let begun = Instant::now();
    loop {
        // A node that was declared lost while it was down finds out now, and exits.
        let dead = cluster.dead();
        let is_excused = |node: &usize| nodes.len() > 1 && cluster.is_gone(*node);
        let nodes: Vec<usize> = nodes.iter().copied().filter(|node| !is_excused(node)).collect();
        if let Some((node, status)) = dead.iter().find(|(node, _)| !is_excused(node)) {
            let name = &cluster.nodes()[*node].name;
            let message = format!("node {name} did not start: {}", how_it_ended(*status));
            return Err(with_log(
                Failure::new(ExitCode::Unavailable, message),
                &cluster.log(*node),
            ));
        }
        let missing = match probe(cluster, &nodes).await {
            Ok(()) => return Ok(()),
            Err(missing) => missing,
        };
        if begun.elapsed() > TIMEOUT {
            let seconds = TIMEOUT.as_secs();
            return Err(Failure::unavailable(format!(
                "the cluster is not ready after {seconds} s: {missing}"
            )));
        }
        sleep(INTERVAL).await;
    }
}

/// Checks readiness once. The error says what is missing.
async fn probe(cluster: &LocalCluster, nodes: &[usize]) -> Result<(), String> {
    let config =
        cluster.client_config(nodes, None).map_err(|failure| failure.message().to_owned())?;
    let client = Client::connect(config.deadline(PROBE_TIMEOUT)).await;
    let client = client.map_err(|error| error.to_string())?;
    let health = Health::ask(&client).await;
    let wanted: Vec<&str> = nodes.iter().map(|node| cluster.nodes()[*node].name.as_str()).collect();
    let whole = wanted.len() == cluster.present().len();
    let mut statuses = health.nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let is_empty = statuses.all(|status| status.node.keys == 0);
    for name in wanted {
        let Some(node) = health.nodes.iter().find(|node| node.name == name) else {
            return Err(format!("{name} is not a member yet"));
        };
        check_ready(node, if whole { nodes.len() } else { 1 })?;
        // A new cluster confirms its disks within a moment, and is not healthy before.
        let large = node.status.as_ref().ok().and_then(|status| status.large);
        if whole && is_empty && large.is_some_and(|large| large.has_new_disk) {
            return Err(format!("{name} waits for the others to confirm its new disk"));
        }
    }
    Ok(())
}

/// Checks that a node answers and sees `members` nodes, including itself.
fn check_ready(node: &NodeHealth, members: usize) -> Result<(), String> {
    let name = &node.name;
    match &node.status {
        Err(error) => Err(format!("{name} does not answer: {error}")),
        Ok(status) => {
            let seen =
                status.peers.iter().filter(|peer| peer.up && peer.node != node.id).count() + 1;
            if seen >= members {
                Ok(())
            } else {
                Err(format!("{name} sees {seen} of {members} nodes"))
            }
        }
    }
}

/// Appends the end of a node's log to a failure.
fn with_log(failure: Failure, log: &Path) -> Failure {
    let failure = failure.advise_all(end_of(log));
    failure.advise(format!("Full log: {}", log.display()))
}

/// The last lines of a node's log.
pub(crate) fn end_of(log: &Path) -> Vec<String> {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].iter().map(|line| (*line).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::with_log;
    use crate::terminal::failure::Failure;

    #[test]
    fn a_node_that_died_shows_the_end_of_its_log() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let log = directory.path().join("n1.log");
        let lines: Vec<String> = (0..20).map(|number| format!("line {number}")).collect();
        fs::write(&log, lines.join("\n")).expect("written");
        let failure = with_log(Failure::unavailable("dead"), &log);
        assert_eq!(failure.advice()[0], "line 12");
        assert_eq!(failure.advice().len(), 9);
    }
}
