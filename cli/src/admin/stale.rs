//! Lets the commands that only look at buckets and tokens work without a majority. They use one node's copy, and say so.

use kvorum_client::OperationError;
use kvorum_protocol::ErrorClass;

use crate::terminal::output::Output;

/// The list that a majority confirms, or else a node's own.
pub(super) async fn current_or_local<T>(
    current: impl Future<Output = Result<T, OperationError>>,
    local: impl Future<Output = Result<T, OperationError>>,
    output: Output,
) -> Result<T, OperationError> {
    match current.await {
        Err(error) if error.class() == ErrorClass::Unavailable => {
            let listed = local.await.map_err(|_| error)?;
            warn_stale(output);
            Ok(listed)
        }
        listed => listed,
    }
}

pub(super) fn warn_stale(output: Output) {
    output.warn("this is one node's copy, and may be stale: no majority of the members confirms it. kv status shows which are down.");
}
