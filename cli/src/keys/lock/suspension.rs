//! Keeps a job from staying stopped, with its lock, when no shell can continue it.
//!
//! The kernel does that for an *orphaned* process group: one whose members have no parent in another group of the same session. The guard
//! is such a parent, so the job's group is never orphaned, and the guard applies the kernel's two rules itself.

use rustix::process::{Pid, Signal};

use super::caller::GUARD_NAME;
use super::processes::{self, Membership, membership};

#[derive(Clone, Copy)]
pub(super) struct Suspension {
    job: Membership,
    /// The signal that has stopped the command, until [`Suspension::check_shell`] has seen it.
    new_stop: Option<i32>,
    /// The command is stopped, and had a shell at that time.
    awaits_shell: bool,
}

impl Suspension {
    pub(super) fn new(job: Membership) -> Suspension {
        Suspension { job, new_stop: None, awaits_shell: false }
    }

    /// Records the signal that has stopped the command, or `None` if it runs again or has ended.
    pub(super) fn note(&mut self, signal: Option<i32>) {
        self.new_stop = signal;
        self.awaits_shell = false;
    }

    /// Hangs up a stopped job whose shell has ended. Without a shell, Ctrl-Z has no effect.
    pub(super) async fn check_shell(&mut self) {
        if self.new_stop.is_none() && !self.awaits_shell {
            return;
        }
        let this = *self;
        let scanned = processes::on_own_thread(move || this.may_have_shell()).await;
        self.awaits_shell = scanned.unwrap_or_else(|| self.may_have_shell());
        match self.new_stop.take() {
            _ if self.awaits_shell => {}
            Some(signal) if signal == Signal::TSTP.as_raw() => self.signal(Signal::CONT),
            Some(_) => {}
            None => {
                self.signal(Signal::HUP);
                self.signal(Signal::CONT);
            }
        }
    }

    fn may_have_shell(&self) -> bool {
        let Membership { group, session } = self.job;
        let may_be_shell = |parent: Pid| match membership(parent) {
            _ if processes::has_name(parent, GUARD_NAME) => false,
            Some(its) => its.session == session && its.group != group,
            None => true,
        };
        // The shell of session 0 is outside this PID namespace.
        session == 0 || processes::parents_of_group(group).into_iter().any(may_be_shell)
    }

    fn signal(&self, signal: Signal) {
        // A signal to group 1 would go to all processes.
        if let Some(group) = Pid::from_raw(self.job.group).filter(|group| !group.is_init()) {
            let _ = rustix::process::kill_process_group(group, signal);
        }
    }
}
