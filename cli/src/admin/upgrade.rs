//! `kv cluster upgrade finish`: moves an upgraded cluster's buckets and tokens into the catalog, after which it cannot be downgraded.

use std::time::{Duration, Instant};

use clap::Subcommand;
use kvorum_client::{Client, OperationError};
use kvorum_protocol::RequestError;
use kvorum_protocol::message::{CatalogState, ChangeRefusal, ChangeStep};
use serde_json::json;
use tokio::time::sleep;

use crate::connect::{connect, explain};
use crate::state::health::Health;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

/// The pause between two checks of the import.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The subcommands of `kv cluster upgrade`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum UpgradeVerb {
    /// Let a majority decide buckets and tokens from now on; earlier releases can then no longer run
    #[command(after_help = FINISH_EXAMPLES)]
    Finish {
        /// Accepted as for the other cluster commands, although this one asks no question
        #[arg(short, long, hide = true)]
        yes: bool,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
}

pub(crate) const FINISH_EXAMPLES: &str = "\
Examples:
  kv cluster upgrade finish          once all nodes run this release, and all are up
";

pub(crate) async fn run(verb: UpgradeVerb, output: Output) -> Outcome<ExitCode> {
    let UpgradeVerb::Finish { connection, .. } = verb;
    let client = connect(&connection, output).await?;
    let was_finished = is_finished(&client).await;
    if !was_finished {
        client.change(ChangeStep::StartCatalog).await.map_err(|error| refused(&client, &error))?;
        let begun = Instant::now();
        while !is_finished(&client).await {
            if begun.elapsed() > connection.timeout {
                let message = "the upgrade has begun, but the buckets and tokens are not imported yet. They cannot be changed until then";
                let advice = "The import needs every member, and continues by itself. kv status shows which are down.";
                return Err(Failure::new(ExitCode::Unknown, message).advise(advice));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    if output.is_json() {
        output.json(&json!({ "finished": true, "changed": !was_finished }))?;
    } else if was_finished {
        output.line("nothing to change: a majority already decides buckets and tokens")?;
    } else {
        output.line("the upgrade is finished: a majority now decides buckets and tokens")?;
    }
    Ok(ExitCode::Success)
}

/// Whether every node that answers has the catalog.
async fn is_finished(client: &Client) -> bool {
    Health::ask(client).await.catalog_state() == Some(CatalogState::Active)
}

fn refused(client: &Client, error: &OperationError) -> Failure {
    let failure = explain::operation("finish the upgrade", error, &client.topology());
    match error.refusal() {
        Some(RequestError::ChangeRefused { reason: ChangeRefusal::NoMajority { .. } }) => failure.advise(
            "Every member is needed, because any one may know of a bucket or a token. Start those that kv status shows as down, or declare them lost with kv cluster lost.",
        ),
        _ => failure,
    }
}
