//! Lets the commands that only look at buckets and tokens work without a majority. They use one node's copy, and say so.

use kvorum_client::OperationError;
use kvorum_protocol::ErrorClass;

use crate::terminal::output::Output;

/// An answer about buckets or tokens.
pub(super) struct Listed<T> {
    pub(super) answer: T,
    /// Set if the answer is from one node's copy: why no majority has answered.
    pub(super) unconfirmed: Option<OperationError>,
}

impl<T> Listed<T> {
    /// Returns the answer, after a warning if it may be stale.
    pub(super) fn with_warning(self, output: Output) -> T {
        if self.unconfirmed.is_some() {
            output.warn("this is one node's copy, and may be stale: no majority of the members confirms it. kv status shows which are down.");
        }
        self.answer
    }
}

/// The answer that a majority confirms, or else a node's own. If `local` has none either, the error is that of `current`.
pub(super) async fn current_or_local<T>(
    current: impl Future<Output = Result<T, OperationError>>,
    local: impl AsyncFnOnce() -> Option<T>,
) -> Result<Listed<T>, OperationError> {
    match current.await {
        Ok(answer) => Ok(Listed { answer, unconfirmed: None }),
        Err(error) if error.class() == ErrorClass::Unavailable => match local().await {
            Some(answer) => Ok(Listed { answer, unconfirmed: Some(error) }),
            None => Err(error),
        },
        Err(error) => Err(error),
    }
}
