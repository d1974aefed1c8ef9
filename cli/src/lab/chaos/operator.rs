//! Layout changes in a scenario: runs the step as a `kv cluster` command, as an operator would, and retries until it succeeds.

use std::time::Duration;

use kvorum_simulations::violation::{Property, Violation};
use tokio::process::Command;
use tokio::time::sleep;

use crate::lab::chaos::state::RunState;
use crate::lab::chaos::watch::COMPLETE_WITHIN;
use crate::lab::local::LocalCluster;
use crate::terminal::failure::Outcome;

/// The pause before a retry. A node that the change needs may be down, or its failure may not have been detected yet.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Builds the command that makes a change and waits for its end.
pub(super) fn command(cluster: &LocalCluster, words: &str) -> Outcome<Command> {
    cluster.command(&format!("{words} --yes --wait"))
}

/// Retries the command until it succeeds. A refusal long after the last fault violates P10, unless the script has destroyed disks.
pub(super) async fn retry(mut command: Command, state: &RunState) {
    let end_us = state.scenario.time_us + COMPLETE_WITHIN.as_micros() as u64 / 2;
    loop {
        let said = match command.output().await {
            Ok(output) if output.status.success() => return,
            Ok(output) => String::from_utf8_lossy(&output.stderr)
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned(),
            Err(error) => error.to_string(),
        };
        if state.now_us() > end_us && state.destroys {
            return drop(state.refusal.replace(Some(said)));
        }
        if state.now_us() > end_us {
            return state.report(Violation::new(
                Property::P10,
                format!("a layout change keeps failing: {said}"),
            ));
        }
        sleep(RETRY_PAUSE).await;
    }
}
