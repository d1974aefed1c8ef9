//! The signals that `kv lock` passes on to its command.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::terminal::failure::Outcome;
use crate::terminal::signals::{is_ignored, watch};

/// The signals that ask a job to end. All of the command's processes get them, as from a terminal.
pub(super) const STOPPING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// The signals whose meaning a program chooses. Only the command itself gets them.
const OTHERS: &[Signal] = &[
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::ABORT,
    Signal::WINCH,
    Signal::XCPU,
    Signal::VTALARM,
    Signal::PROF,
    Signal::IO,
    #[cfg(target_os = "linux")]
    Signal::POWER,
];

const CHILD_POLL: Duration = Duration::from_secs(1);

pub(super) struct Relay(Vec<(Signal, unix::Signal)>);

impl Relay {
    /// Catches these signals, and `SIGCHLD`. One that is ignored, as `SIGHUP` under `nohup`, stays ignored, also for the command.
    pub(super) fn watch() -> Outcome<Relay> {
        let mut streams = Vec::new();
        for signal in [&STOPPING, OTHERS, &[Signal::CHILD]].concat() {
            let kind = SignalKind::from_raw(signal.as_raw());
            if signal == Signal::CHILD || !is_ignored(kind) {
                streams.push((signal, watch(kind)?));
            }
        }
        Ok(Relay(streams))
    }

    pub(super) fn caught(&self) -> Vec<Signal> {
        self.0.iter().map(|(signal, _)| *signal).collect()
    }

    /// Also returns `SIGCHLD` now and then, because the parent may have blocked it.
    pub(super) async fn next(&mut self) -> Signal {
        let arrival = poll_fn(|context| {
            let arrived = self.0.iter_mut().find_map(|(signal, stream)| {
                stream.poll_recv(context).is_ready().then_some(*signal)
            });
            arrived.map_or(Poll::Pending, Poll::Ready)
        });
        timeout(CHILD_POLL, arrival).await.unwrap_or(Signal::CHILD)
    }

    /// The next signal that would end a process without a handler.
    pub(super) async fn next_fatal(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if ![Signal::CHILD, Signal::WINCH].contains(&signal) {
                return signal;
            }
        }
    }

    /// Drops a repetition of this signal that has arrived meanwhile.
    pub(super) fn forget(&mut self, signal: Signal) {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        for (_, stream) in self.0.iter_mut().filter(|(other, _)| *other == signal) {
            let _ = stream.poll_recv(&mut context);
        }
    }
}
