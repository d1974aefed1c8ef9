//! Finds and signals the descendants of this process, whichever process groups they have moved to.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process};
use tokio::time::{Instant, sleep};

/// How long killed processes may take to end. One that waits for a disk or a network file system can take longer.
const KILL_PATIENCE: Duration = Duration::from_secs(2);

/// A process that has not ended.
struct Process {
    id: Pid,
    parent: i32,
}

/// Makes the orphans among this process's descendants its children, so that they can still be found. Only Linux can do that.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Parents come before their children. The descendants of the processes in `except` are left out too.
pub(super) fn descendants(except: &BTreeSet<i32>) -> Vec<Pid> {
    let mut children: BTreeMap<i32, Vec<Pid>> = BTreeMap::new();
    for Process { id, parent } in all() {
        if !except.contains(&id.as_raw_pid()) {
            children.entry(parent).or_default().push(id);
        }
    }
    let (mut found, mut next) = (vec![getpid()], 0);
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(&parent.as_raw_pid()).unwrap_or_default());
        next += 1;
    }
    found.split_off(1)
}

/// A process may have ended meanwhile, or belong to another user.
pub(super) fn signal(processes: &[Pid], signal: Signal) {
    for process in processes {
        let _ = kill_process(*process, signal);
    }
}

/// Kills what `find` returns until nothing is left, because a process may fork meanwhile. Returns those that survive.
pub(super) async fn kill_all(find: impl Fn() -> Vec<Pid>) -> Vec<Pid> {
    let end = Instant::now() + KILL_PATIENCE;
    loop {
        let left = find();
        if left.is_empty() || Instant::now() >= end {
            return left;
        }
        signal(&left, Signal::KILL);
        sleep(Duration::from_millis(5)).await;
    }
}

/// Parses `STATE PARENT`. A zombie has ended.
fn parse(id: &str, rest: &str) -> Option<Process> {
    let mut fields = rest.split_ascii_whitespace();
    fields.next().filter(|state| !state.starts_with(['Z', 'X']))?;
    Some(Process { id: Pid::from_raw(id.parse().ok()?)?, parent: fields.next()?.parse().ok()? })
}

#[cfg(target_os = "linux")]
fn all() -> Vec<Process> {
    let read = |entry: std::fs::DirEntry| {
        let id = entry
            .file_name()
            .into_string()
            .ok()
            .filter(|it| it.starts_with(|it: char| it.is_ascii_digit()))?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        // The name before the last parenthesis may contain anything.
        parse(&id, String::from_utf8_lossy(&stat).rsplit_once(')')?.1)
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}

#[cfg(not(target_os = "linux"))]
fn all() -> Vec<Process> {
    let mut ps = std::process::Command::new("/bin/ps");
    ps.args(["-A", "-o", "pid=,state=,ppid="]).stdout(std::process::Stdio::piped());
    let Ok(ps) = ps.spawn() else { return Vec::new() };
    let (own, output) =
        (Pid::from_child(&ps), ps.wait_with_output().map(|it| it.stdout).unwrap_or_default());
    let read = |line: &str| line.trim().split_once(' ').and_then(|(id, rest)| parse(id, rest));
    String::from_utf8_lossy(&output).lines().filter_map(read).filter(|it| it.id != own).collect()
}
