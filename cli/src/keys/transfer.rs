//! The deadline and the read quorum of commands that transfer many keys.

use std::time::Duration;

use kvorum_client::{Client, OperationError};
use kvorum_protocol::BucketSettings;
use kvorum_protocol::limits::DEADLINE_MAX_MS;
use kvorum_protocol::message::KeyVersion;

use crate::connect::explain;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::failure::Failure;

/// The deadline of a pipelined request. It is a multiple of `--timeout`, because the request queues behind earlier ones.
pub(crate) fn deadline(options: &ConnectionArguments) -> Duration {
    (options.timeout * 6).min(Duration::from_millis(DEADLINE_MAX_MS.into()))
}

/// Whether any of a key's versions is stored as fragments.
pub(crate) fn has_large(versions: &[KeyVersion]) -> bool {
    versions.iter().any(|version| version.value.large.is_some())
}

/// The strict read quorum that overlaps every write acknowledged by W owners: N - W + 1, regardless of the bucket's own R.
///
/// It is at least a majority, because a strict read also needs N - R + 1 owners to hold its result.
pub(crate) fn read_quorum(client: &Client, settings: &BucketSettings) -> u8 {
    let members = u8::try_from(client.topology().layout.members().len()).unwrap_or(u8::MAX);
    let n = settings.n().map_or(members, |n| n.min(members));
    let majority = n / 2 + 1;
    (n.saturating_sub(settings.w.unwrap_or(majority).max(1)) + 1).max(majority)
}

/// Converts the error of a read or write into a failure. `doing` completes "cannot ..".
pub(crate) fn failed(doing: &str, error: &OperationError, client: &Client) -> Failure {
    explain::operation(doing, error, &client.topology())
}
