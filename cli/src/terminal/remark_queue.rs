//! Prints remarks and warnings on a thread of its own, so that a service keeps working while its terminal or log takes no output.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use crate::terminal::output::{Output, units};

/// The most messages that may wait. Further ones are only counted.
const CAPACITY: usize = 10_000;

enum Entry {
    Remark(String),
    Warning(String),
    /// The printing thread drops this sender when it has printed all earlier entries.
    Flush(SyncSender<()>),
}

/// Messages on their way to standard error.
pub(crate) struct RemarkQueue {
    entries: SyncSender<Entry>,
    dropped: Arc<AtomicU64>,
}

impl RemarkQueue {
    /// Starts the printing thread. It ends when the queue is dropped.
    pub(crate) fn start(output: Output) -> RemarkQueue {
        let (entries, queued) = sync_channel(CAPACITY);
        let dropped = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&dropped);
        thread::spawn(move || print_all(&queued, &counter, output));
        RemarkQueue { entries, dropped }
    }

    /// Like [`Output::remark`], but never waits.
    pub(crate) fn remark(&self, text: &str) {
        self.push(Entry::Remark(text.to_owned()));
    }

    /// Like [`Output::warn`], but never waits.
    pub(crate) fn warn(&self, text: &str) {
        self.push(Entry::Warning(text.to_owned()));
    }

    fn push(&self, entry: Entry) {
        if self.entries.try_send(entry).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until all queued messages are printed. Call it before other output, and before the command ends.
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
            let messages = units::plural(count, "message");
            output.warn(&format!("dropped {messages} while standard error took no output"));
        }
        match entry {
            Entry::Remark(text) => output.remark(&text),
            Entry::Warning(text) => output.warn(&text),
            Entry::Flush(sender) => drop(sender),
        }
    }
}
