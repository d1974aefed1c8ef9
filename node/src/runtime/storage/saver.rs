//! Saves the facts file or the epoch file on a separate thread, so that the driver never waits for a disk.
//!
//! On a full disk it retries until there is space. The request that made the change waits, and the node keeps serving others.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::sync::mpsc;

use crate::runtime::limits;

/// The thread that saves one kind of state.
pub(crate) struct Saver<T> {
    files: SyncSender<T>,
    thread: JoinHandle<()>,
}

impl<T: Send + 'static> Saver<T> {
    /// Starts the thread. The result of each [`Saver::save`] is sent on `saved`.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    pub(crate) fn start(
        name: &str,
        mut save: impl FnMut(&T) -> io::Result<()> + Send + 'static,
        saved: mpsc::Sender<io::Result<()>>,
    ) -> io::Result<Saver<T>> {
        // The caller has at most one save in flight.
        let (files, queue) = sync_channel::<T>(1);
        let write = move || {
            while let Ok(content) = queue.recv() {
                let replace = || save(&content);
                let Some(result) = retry_while_full(replace, &queue, limits::METADATA_RETRY) else {
                    return;
                };
                if saved.blocking_send(result).is_err() {
                    return;
                }
            }
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(write)?;
        Ok(Saver { files, thread })
    }

    /// Queues a durable replacement of the file. Do not call again before its result has arrived.
    pub(crate) fn save(&self, content: T) {
        // This cannot fail: the thread outlives `self`, and at most one save is in flight.
        let _ = self.files.try_send(content);
    }

    /// Stops the thread once its current write is complete.
    pub(crate) fn stop(self) {
        drop(self.files);
        let _ = self.thread.join();
    }
}

/// Retries `save` while the disk is full. `None` if the queue is closed meanwhile.
fn retry_while_full<T>(
    mut save: impl FnMut() -> io::Result<()>,
    queue: &Receiver<T>,
    pause: Duration,
) -> Option<io::Result<()>> {
    let mut is_told = false;
    loop {
        match save() {
            Err(error) if is_full(&error) => {
                if !is_told {
                    tracing::error!(
                        "the disk is full: changes of buckets, tokens and members wait for space"
                    );
                    is_told = true;
                }
            }
            result => return Some(result),
        }
        if !matches!(queue.recv_timeout(pause), Err(RecvTimeoutError::Timeout)) {
            return None;
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use super::retry_while_full;

    #[test]
    fn a_save_on_a_full_disk_is_retried_until_it_succeeds_or_the_node_stops() {
        let (files, queue) = sync_channel::<()>(1);
        let full = || Err(io::Error::from(io::ErrorKind::StorageFull));
        let pause = Duration::from_millis(1);
        let mut tries = 0;
        let save = || {
            tries += 1;
            if tries < 4 { full() } else { Ok(()) }
        };
        assert!(matches!(retry_while_full(save, &queue, pause), Some(Ok(()))));
        assert_eq!(tries, 4);
        let broken = || Err(io::Error::from(io::ErrorKind::PermissionDenied));
        assert!(matches!(retry_while_full(broken, &queue, pause), Some(Err(_))));
        drop(files);
        assert!(retry_while_full(full, &queue, pause).is_none());
    }
}
