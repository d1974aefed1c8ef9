//! Polling with a timeout, for the commands that wait for a local cluster. Each command supplies its own criterion.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Repeats `attempt` until it succeeds, with a pause of `interval` after each failure. A running attempt is never interrupted.
///
/// # Errors
/// The error of the first attempt that fails after `timeout`.
pub(super) async fn until<T, E>(
    timeout: Duration,
    interval: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, E> {
    let begun = Instant::now();
    loop {
        match attempt().await {
            Err(_) if begun.elapsed() < timeout => sleep(interval).await,
            last => return last,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::until;

    #[tokio::test]
    async fn polling_ends_with_the_first_success() {
        let mut results = [Err("starting"), Err("rebuilding"), Ok(1), Ok(2)].into_iter();
        let attempt = async || results.next().expect("another result");
        assert_eq!(until(Duration::MAX, Duration::ZERO, attempt).await, Ok(1));
    }

    #[tokio::test]
    async fn a_timeout_returns_the_last_error_and_allows_one_attempt() {
        let mut results = [Err("starting"), Ok(1)].into_iter();
        let attempt = async || results.next().expect("another result");
        assert_eq!(until(Duration::ZERO, Duration::ZERO, attempt).await, Err("starting"));
    }
}
