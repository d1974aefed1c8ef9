//! Sends the items of a batch again whose operation ids were too old for a `consensus` key, with a later time.
//!
//! A node reports [`RequestError::StaleOperation`] unwrapped only if no attempt can have applied the item. The id keeps its random part,
//! so the key still recognises a retry with the caller's id.

use std::time::Duration;

use kvorum_protocol::OperationId;
use kvorum_protocol::limits::OPERATION_STEP_US;
use kvorum_protocol::message::{BatchPutDone, PutItem, PutOutcome, RequestError};
use tokio::time::Instant;

use crate::bucket::{BatchPutRequest, Reply};
use crate::error::{ErrorKind, OperationError};

/// The id for the next attempt. `time_us` is the lowest time that the key accepted, and `took` the duration of the refused attempt.
pub(crate) fn retimed(operation: OperationId, time_us: u64, took: Duration) -> OperationId {
    // Other clients keep writing while the next attempt travels.
    let lead_us = (2 * took.as_micros() as u64).min(OPERATION_STEP_US / 2);
    operation.at(time_us.saturating_add(lead_us))
}

/// Sends a batch, and then its stale items until none is left, or its deadline or number of attempts is reached.
pub(crate) async fn send(batch: BatchPutRequest) -> Result<Reply<BatchPutDone>, OperationError> {
    let mut begun = Instant::now();
    let end = begun + batch.settings.deadline;
    let mut reply = batch.clone().ready()?.send().await?;
    while reply.attempts < batch.bucket.client.shared.attempts {
        let (took, left) = (begun.elapsed(), end.saturating_duration_since(Instant::now()));
        let stale = |(place, (outcome, item)): (usize, (&PutOutcome, &PutItem))| match outcome {
            PutOutcome::Failed { error: RequestError::StaleOperation { time_us } } => {
                let operation = retimed(item.operation, *time_us, took);
                Some((place, PutItem { operation, ..item.clone() }))
            }
            _ => None,
        };
        let items = reply.outcomes.iter().zip(&batch.items).enumerate().filter_map(stale);
        let (places, items): (Vec<usize>, Vec<PutItem>) = items.unzip();
        // An attempt that runs out of time would turn a definite refusal into an unknown outcome.
        if places.is_empty() || left <= 2 * took {
            break;
        }
        let about = places.iter().filter_map(|place| batch.about.get(*place).cloned()).collect();
        let (bucket, settings) = (batch.bucket.clone(), batch.settings.clone());
        let again = BatchPutRequest { bucket, items, about, settings }.deadline(left);
        begun = Instant::now();
        let again = match again.ready() {
            Ok(ready) => ready.send().await,
            Err(error) => Err(error),
        };
        let attempts = match &again {
            Ok(done) => done.attempts,
            Err(error) => error.attempts,
        };
        reply.attempts += attempts.max(1);
        for (index, place) in places.into_iter().enumerate() {
            let operation = batch.items[place].operation;
            let unknown = PutOutcome::Failed { error: RequestError::OutcomeUnknown { operation } };
            reply.answer.outcomes[place] = match &again {
                Ok(done) => done.outcomes.get(index).cloned().unwrap_or(unknown),
                Err(error) if !error.is_not_applied() => unknown,
                Err(OperationError { kind: ErrorKind::Answered { error, .. }, .. }) => {
                    PutOutcome::Failed { error: error.clone() }
                }
                Err(_) => PutOutcome::Failed { error: RequestError::DeadlineExceeded },
            };
        }
    }
    Ok(reply)
}
