//! The client that all stages of the demo share.

use std::time::Duration;

use kvorum_client::{Bucket, Client, Config};

use crate::lab::local::LocalCluster;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

/// The bucket that everything is stored in; every cluster has it.
const BUCKET: &str = "default";

/// How long one request may take, retries included.
const DEADLINE: Duration = Duration::from_secs(8);

/// A client of the demo's cluster.
#[derive(Debug, Clone)]
pub(super) struct Demo {
    pub(super) client: Client,
    pub(super) bucket: Bucket,
    pub(super) output: Output,
}

impl Demo {
    pub(super) async fn open(cluster: &LocalCluster, output: Output) -> Outcome<Demo> {
        let config = Config::new(cluster.endpoints()).deadline(DEADLINE);
        let client = Client::connect(config).await;
        let client = client.map_err(|error| Failure::unavailable(error.to_string()))?;
        let bucket = client.bucket(BUCKET).map_err(|error| Failure::usage(error.to_string()))?;
        Ok(Demo { client, bucket, output })
    }

    pub(super) fn print(&self, text: &str) {
        if !self.output.is_json() {
            self.output.remark(&format!("      {text}"));
        }
    }
}

/// The failure for a violated guarantee.
pub(super) fn broken(message: impl Into<String>) -> Failure {
    Failure::new(ExitCode::Damaged, message)
}
