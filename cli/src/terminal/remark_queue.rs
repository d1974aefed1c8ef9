//! Prints warnings on a thread of its own, so that a service keeps working while its terminal or log takes no output.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use crate::terminal::output::{Output, units};

/// The most warnings that may wait. Further ones are only counted.
const CAPACITY: usize = 10_000;

enum Entry {
    Warning(String),
    /// The printing thread drops this sender when it has printed all earlier entries.
    Flush(SyncSender<()>),
}

/// Warnings on their way to standard error.
pub(crate) struct WarningQueue {
    entries: SyncSender<Entry>,
    dropped: Arc<AtomicU64>,
}

impl WarningQueue {
    /// Starts the printing thread. It ends when the queue is dropped.
    pub(crate) fn start(output: Output) -> WarningQueue {
        let (entries, queued) = sync_channel(CAPACITY);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        thread::spawn(move || print_all(&queued, &counter, output));
        WarningQueue { entries, dropped }
    }

    /// Queues a warning, and never waits.
    pub(crate) fn warn(&self, text: &str) {
        if self.entries.try_send(Entry::Warning(text.to_owned())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until all queued warnings are printed. Call it before other output, and before the command ends.
    pub(crate) fn flush(&self) {
        let (sender, printed) = sync_channel(0);
        if self.entries.send(Entry::Flush(sender)).is_ok() {
            let _ = printed.recv();
        }
    }
}

fn print_all(queued: &Receiver<Entry>, dropped: &AtomicU64, output: Output) {
    for entry in queued {
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            let warnings = units::plural(count, "warning");
            output.warn(&format!("dropped {warnings} while standard error took no output"));
        }
        match entry {
            Entry::Warning(text) => output.warn(&text),
            Entry::Flush(sender) => drop(sender),
        }
    }
}
