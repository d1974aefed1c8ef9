//! The command with all its processes, as the guard runs it.
//!
//! The command is in the caller's process group, so it can use the terminal, and gets the signals that are sent to that group. Passing such
//! a signal on would deliver it twice, which many programs take as an order to exit without cleaning up. An idle *probe* process in the
//! group tells the two cases apart: it dies of a signal that was sent to the whole group.
//!
//! A group whose id is 0 can be inherited, but not joined. The guard then starts the command before it leaves that group, and cannot
//! replace its first probe.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::pin::pin;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, setpgid, wait};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::caller::{CALLER_VARIABLE, GUARD_NAME};
use super::processes::{self, Membership, membership};
use super::relay::{Relay, STOPPING};
use super::suspension::Suspension;
use crate::terminal::failure::{Failure, Outcome};

/// How long the processes that the command leaves behind get for each step: to handle an interrupt, and to handle `SIGTERM`.
const GRACE: Duration = Duration::from_secs(10);

/// How long they may run on after a normal end. A process substitution may still be writing the command's output.
const LINGER: Duration = Duration::from_secs(2);

/// `timeout` and some service managers signal a process first, and its group a moment later.
const GROUP_SIGNAL_DELAY: Duration = Duration::from_millis(20);

/// If the caller passes no `SIGTERM` on within this time, the one that has ended the probe is taken as sent to the probe alone, as by
/// `killall cat`. Repeating that signal does less harm than dropping it.
const PASSED_ON_WITHIN: Duration = Duration::from_secs(1);

/// The interval for checking whether processes have ended that are not this one's children.
const POLL: Duration = Duration::from_millis(50);

pub(super) struct Job {
    relay: Relay,
    /// The caller's process group and session.
    caller: Membership,
    command: Pid,
    /// The command's exit code, or 128 plus its signal as a shell has it.
    code: Option<i32>,
    probe: Option<Child>,
    /// The signal that a probe has died of, until the caller has passed it on.
    group_signal: Option<i32>,
    /// When the probe died, unless it has been replaced.
    probe_died_at: Option<Instant>,
    /// `SIGTERM`, or else the last signal that has asked the command to end.
    stopped_by: Option<Signal>,
    suspension: Suspension,
    /// The session had a terminal when the command began.
    had_terminal: bool,
    /// The command has ended by itself, and its background processes had to be stopped.
    pub(super) has_ended_leftovers: bool,
}

/// The result of [`Job::start`].
pub(super) enum Start<T> {
    Running(Job),
    Interrupted(T),
}

impl Job {
    /// Leaves the caller's process group, and starts the program `words[0]` in it, with the fencing token in its environment.
    ///
    /// Loading a program from a network file system can take long. If `interruption` completes first, the program is killed.
    pub(super) async fn start<T>(
        words: &[OsString],
        token: u64,
        mut relay: Relay,
        interruption: impl AsyncFnOnce(&mut Relay) -> T,
    ) -> Outcome<Start<T>> {
        let caller = membership(getpid())
            .ok_or_else(|| Failure::unavailable("cannot find the process group of kv"))?;
        processes::adopt_orphans();
        let had_terminal = has_terminal();
        let inherited_probe = if caller.group == 0 { probe_command().spawn().ok() } else { None };
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .env("KV_LOCK_TOKEN", token.to_string())
            .env_remove(CALLER_VARIABLE);
        die_with_parent(&mut command);
        let starting = spawn_with_probe(command, caller.group, relay.caught());
        let spawned = tokio::select! {
            biased;
            spawned = starting => {
                spawned.map_err(|error| Failure::file("run", words[0].as_ref(), &error))
            }
            cause = interruption(&mut relay) => {
                kill_all(&BTreeSet::new(), |_| true).await;
                rejoin(caller.group);
                return Ok(Start::Interrupted(cause));
            }
        };
        let (command, mut probe) = spawned.inspect_err(|_| rejoin(caller.group))?;
        if let Some(mut inherited) = inherited_probe
            && matches!(inherited.try_wait(), Ok(None))
        {
            probe = Some(inherited);
        }
        Ok(Start::Running(Job {
            relay,
            caller,
            command,
            code: None,
            probe,
            group_signal: None,
            probe_died_at: None,
            stopped_by: None,
            suspension: Suspension::new(caller),
            had_terminal,
            has_ended_leftovers: false,
        }))
    }

    /// Passes signals on until the command and its background processes have ended. Returns the command's exit code, and the processes
    /// that cannot be killed.
    pub(super) async fn run(&mut self) -> (i32, Vec<Pid>) {
        let code = loop {
            match self.code {
                Some(code) => break code,
                None => {
                    let signal = self.relay.next().await;
                    self.handle(signal).await;
                }
            }
        };
        // A signal to the group may have ended the command before the caller has passed it on.
        self.end_probe().await;
        let group_signal = self.group_signal.and_then(Signal::from_named_raw);
        if group_signal == Some(Signal::KILL) {
            return (code, self.kill().await);
        }
        // This is the usual case, and needs no scan.
        if !processes::has_children() {
            return (code, Vec::new());
        }
        self.stopped_by = self.stopped_by.or(group_signal.filter(|it| STOPPING.contains(it)));
        if group_signal.is_none() {
            self.probe = start_probe(self.caller.group).await;
        }
        match self.stopped_by {
            // Its sender decides when the time for cleaning up is over.
            Some(Signal::TERM) => self.await_end().await,
            Some(_) => drop(timeout(GRACE, self.await_end()).await),
            None => drop(timeout(LINGER, self.await_end()).await),
        }
        let leftovers = self.attached().await;
        self.has_ended_leftovers = self.stopped_by.is_none() && !leftovers.is_empty();
        terminate(&leftovers);
        let _ = timeout(GRACE, self.await_end()).await;
        (code, kill_all(&self.probe_id(), |it| self.is_attached(it)).await)
    }

    /// Kills all processes at once. Returns those that cannot be killed.
    pub(super) async fn kill(&mut self) -> Vec<Pid> {
        self.stop(Duration::ZERO, Vec::new()).await
    }

    /// Ends all processes, even daemons, within `grace`. Returns those that cannot be killed. `last_seen` is the result of a recent scan.
    pub(super) async fn stop(&mut self, grace: Duration, last_seen: Vec<Pid>) -> Vec<Pid> {
        self.stopped_by = Some(Signal::TERM);
        self.kill_probe();
        let deadline = Instant::now() + grace;
        let mut known = self.find_within(grace / 2, last_seen).await;
        if Instant::now() < deadline {
            terminate(&known);
            let ended = async {
                while !known.is_empty() {
                    sleep(POLL).await;
                    known = self.all().await;
                }
            };
            let _ = timeout_at(deadline, ended).await;
        }
        processes::signal(&known, Signal::KILL);
        processes::signal(&processes::listed_descendants(), Signal::KILL);
        kill_all(&BTreeSet::new(), |_| true).await
    }

    /// All processes, or those that are known without a new scan if that takes too long.
    async fn find_within(&self, patience: Duration, last_seen: Vec<Pid>) -> Vec<Pid> {
        // Only on Linux does a later scan still find the children of a process that has ended.
        if !cfg!(target_os = "linux") {
            return self.all().await;
        }
        if let Ok(found) = timeout(patience, self.all()).await {
            return found;
        }
        let mut found = self.command_if_running();
        for process in processes::listed_descendants().into_iter().chain(last_seen) {
            // Another process may have got the id since.
            if !found.contains(&process) && processes::is_descendant(process) {
                found.push(process);
            }
        }
        found
    }

    fn probe_id(&self) -> BTreeSet<i32> {
        self.probe.iter().map(|it| Pid::from_child(it).as_raw_pid()).collect()
    }

    async fn all(&self) -> Vec<Pid> {
        processes::descendants(&self.probe_id()).await
    }

    /// Whether the job is being ended from outside. A session of its own then spares no process, because `su` gives its job one too.
    fn is_aborted(&self) -> bool {
        self.stopped_by.is_some_and(|it| it == Signal::TERM || self.code == Some(128 + it.as_raw()))
    }

    /// Whether a process must end with the job. One that has made itself a daemon by starting a session need not.
    fn is_attached(&self, process: Pid) -> bool {
        let sessions = [self.caller.session, self.command.as_raw_pid()];
        self.is_aborted() || membership(process).is_none_or(|it| sessions.contains(&it.session))
    }

    /// Whether a process is known to be outside the caller's group, so that a signal to that group has missed it.
    fn has_left_group(&self, process: Pid) -> bool {
        let Some(Membership { group, .. }) = membership(process) else { return false };
        group != self.caller.group
    }

    fn command_if_running(&self) -> Vec<Pid> {
        Vec::from_iter(self.code.is_none().then_some(self.command))
    }

    async fn attached(&self) -> Vec<Pid> {
        processes::chosen_descendants(&self.probe_id(), |it| self.is_attached(it)).await
    }

    /// Leaves out the guard of a nested `kv lock`, with its command. That guard's caller passes a signal on, so it would arrive twice.
    async fn attached_outside_locks(&self) -> Vec<Pid> {
        let guards = self.all().await.into_iter().filter(|it| processes::has_name(*it, GUARD_NAME));
        let mut except = self.probe_id();
        except.extend(guards.map(Pid::as_raw_pid));
        let others = processes::descendants(&except).await;
        others.into_iter().filter(|it| self.is_attached(*it)).collect()
    }

    /// Passes signals on until only daemons are left.
    pub(super) async fn await_end(&mut self) {
        while !self.attached().await.is_empty() {
            if let Ok(signal) = timeout(POLL, self.relay.next()).await {
                self.handle(signal).await;
            }
        }
    }

    async fn handle(&mut self, signal: Signal) {
        if signal == Signal::CHILD {
            self.reap();
            return self.suspension.check_shell().await;
        }
        // The probe ignores this one, so it cannot tell whether the terminal has sent it to the command already.
        if signal == Signal::WINCH {
            return processes::signal(&self.command_if_running(), signal);
        }
        sleep(GROUP_SIGNAL_DELAY).await;
        self.relay.forget(signal);
        self.end_probe().await;
        // The caller may pass on two signals in another order than they were sent, so the probe's other one is remembered.
        let has_reached_group = self.group_signal.take_if(|it| *it == signal.as_raw()).is_some();
        self.probe = start_probe(self.caller.group).await;
        let is_stopping = STOPPING.contains(&signal);
        if is_stopping && self.stopped_by != Some(Signal::TERM) {
            self.stopped_by = Some(signal);
        }
        // Unless the terminal was closed, this asks a server to reload its settings, and would kill its workers.
        let has_lost_terminal = self.had_terminal && !has_terminal();
        let may_be_reload = signal == Signal::HUP && !has_reached_group && !has_lost_terminal;
        let mut targets = match is_stopping && !may_be_reload {
            true => self.attached_outside_locks().await,
            false => self.command_if_running(),
        };
        if has_reached_group {
            targets.retain(|process| self.has_left_group(*process));
        }
        processes::signal(&targets, signal);
        if is_stopping {
            processes::signal(&targets, Signal::CONT);
        }
    }

    /// Collects the children that have ended, adopted orphans included.
    fn reap(&mut self) {
        let options = WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED;
        while let Ok(Some((child, status))) = wait(options) {
            if child == self.command {
                self.suspension.note(status.stopping_signal());
            }
            if status.stopped() || status.continued() {
                continue;
            }
            if child == self.command && self.code.is_none() {
                self.code = status.exit_status().or(status.terminating_signal().map(|it| 128 + it));
            } else if self.probe.take_if(|it| Pid::from_child(it) == child).is_some() {
                self.group_signal = status.terminating_signal().or(self.group_signal);
                self.probe_died_at = Some(Instant::now());
            }
        }
    }

    /// Ends the probe, and notes the signal that it had received before.
    ///
    /// Ctrl-Z may stop the probe at any time. A blocking wait would then hold up the renewals.
    async fn end_probe(&mut self) {
        if self.probe_died_at.take().is_some_and(|at| at.elapsed() > PASSED_ON_WITHIN) {
            self.group_signal.take_if(|it| *it == Signal::TERM.as_raw());
        }
        let Some(mut probe) = self.probe.take() else { return };
        // It ends when its input does, unless Ctrl-Z has stopped it.
        drop(probe.stdin.take());
        while let Ok(None) = probe.try_wait() {
            processes::signal(&[Pid::from_child(&probe)], Signal::CONT);
            sleep(Duration::from_millis(1)).await;
        }
        if let Ok(Some(status)) = probe.try_wait() {
            self.group_signal = status.signal().or(self.group_signal);
        }
    }

    fn kill_probe(&mut self) {
        if let Some(mut probe) = self.probe.take() {
            let _ = probe.kill().and_then(|()| probe.wait());
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.kill_probe();
        rejoin(self.caller.group);
    }
}

/// Like [`processes::kill_all`]. A guard that cannot find the processes kills itself, so that its caller ends them.
async fn kill_all(except: &BTreeSet<i32>, is_chosen: impl Fn(Pid) -> bool) -> Vec<Pid> {
    let survivors = processes::kill_all(except, is_chosen).await;
    if !processes::can_scan().await {
        processes::signal(&[getpid()], Signal::KILL);
    }
    survivors
}

/// Starts the probe after the command has joined the group, but before its program runs.
///
/// An earlier probe could get a signal that the command misses, which would then be lost. A later one could miss a signal that the program
/// handles, which would then arrive twice.
async fn spawn_with_probe(
    mut command: Command,
    group: i32,
    caught: Vec<Signal>,
) -> io::Result<(Pid, Option<Child>)> {
    let mut paused = pause_before_exec(&mut command, caught)?;
    let mut spawning = pin!(spawn_on_own_thread(command, group));
    tokio::select! {
        // It could not be forked, or a signal has ended it.
        child = &mut spawning => Ok((Pid::from_child(&child?), start_probe(group).await)),
        Ok(_) = paused.read_u8() => {
            let probe = start_probe(group).await;
            // This fails only if the command has ended, which `spawning` reports.
            let _ = paused.write_u8(0).await;
            Ok((Pid::from_child(&spawning.await?), probe))
        }
    }
}

/// Makes the forked command send a byte to the returned stream, and wait for one. It first drops the handlers of the `caught` signals,
/// which would swallow them.
#[allow(unsafe_code)] // The closure makes only system calls that are safe between `fork` and `exec`, and does not allocate.
fn pause_before_exec(command: &mut Command, caught: Vec<Signal>) -> io::Result<UnixStream> {
    let (ours, mut theirs) = std::os::unix::net::UnixStream::pair()?;
    let inherited = ours.as_raw_fd();
    let pause = move || {
        for signal in &caught {
            unsafe { libc::signal(signal.as_raw(), libc::SIG_DFL) };
        }
        // The read must end if the guard does.
        unsafe { libc::close(inherited) };
        theirs.write_all(&[0])?;
        theirs.read_exact(&mut [0])
    };
    unsafe { command.pre_exec(pause) };
    ours.set_nonblocking(true)?;
    UnixStream::from_std(ours)
}

/// Starting a command blocks until its program is loaded, which must not hold up the renewals.
async fn spawn_on_own_thread(mut command: Command, group: i32) -> io::Result<Child> {
    let (sender, spawned) = oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        if sender.send(spawn_and_leave(&mut command, group)).is_ok() {
            // Because of `die_with_parent`, the command is killed when this thread ends.
            loop {
                std::thread::park();
            }
        }
    })?;
    spawned.await.map_err(io::Error::other)?
}

/// Starts the command in this process's group, and leaves that group. It leaves first if it can, so that Ctrl-Z never stops both.
fn spawn_and_leave(command: &mut Command, group: i32) -> io::Result<Child> {
    if group == 0 {
        let child = command.spawn()?;
        // Only the leader of a session is refused, and the guard is none.
        let _ = setpgid(None, None);
        return Ok(child);
    }
    setpgid(None, None)?;
    command.process_group(group).spawn()
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Only the foreground group may be allowed to write to the terminal.
fn rejoin(group: i32) {
    if let Some(group) = Pid::from_raw(group) {
        let _ = setpgid(None, Some(group));
    }
}

/// Asks processes to end, including those that are stopped.
fn terminate(targets: &[Pid]) {
    processes::signal(targets, Signal::TERM);
    processes::signal(targets, Signal::CONT);
}

/// Starts a probe in a group that this process has left. Ctrl-Z can hold that up too.
async fn start_probe(group: i32) -> Option<Child> {
    if group == 0 {
        return None;
    }
    processes::on_own_thread(move || probe_command().process_group(group).spawn()).await?.ok()
}

fn probe_command() -> Command {
    let mut probe = Command::new("/bin/sh");
    // `bash` would ignore SIGQUIT, and that signal must not leave a core file.
    probe.args(["-c", "ulimit -c 0; PATH=/usr/bin:/bin:$PATH; exec cat"]);
    probe.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    probe
}

/// Has the kernel kill the command if the caller and the guard are both killed.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // The closure makes one system call, which is safe between `fork` and `exec`.
fn die_with_parent(command: &mut Command) {
    let ask = || Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?);
    unsafe { command.pre_exec(ask) };
}

#[cfg(not(target_os = "linux"))]
fn die_with_parent(_: &mut Command) {}
