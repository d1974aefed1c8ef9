//! Finds and signals the descendants of this process, whichever process groups they have moved to.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitIdStatus, getpid, kill_process, waitid,
};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::terminal::failure::{Failure, Outcome};

/// How long killed processes may take to end. One that waits for a disk or a network file system can take longer.
const KILL_PATIENCE: Duration = Duration::from_secs(2);

/// How long a job may keep replacing the processes that are killed.
const SUCCESSOR_PATIENCE: Duration = Duration::from_secs(60);

/// How many successors of a process are killed before the next scan.
const QUICK_KILLS: usize = 100;

#[derive(Clone, Copy, PartialEq)]
struct Process {
    id: Pid,
    parent: i32,
    /// It is a zombie, which its parent has not collected yet.
    has_ended: bool,
}

/// Makes the orphans among this process's descendants its children, so that they can still be found. Only Linux can do that.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Fails if this process could not find or signal its descendants, as after `unshare --pid`.
pub(super) fn check_visible() -> Outcome<()> {
    if !cfg!(target_os = "linux") {
        return Ok(());
    }
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    if stat.split(' ').next() != Some(&getpid().as_raw_pid().to_string()) {
        return Err(Failure::usage(
            "cannot follow the command's processes, because /proc does not show this PID namespace",
        )
        .advise("Mount its own /proc, for example with unshare --mount-proc."));
    }
    Ok(())
}

/// Includes those that have ended and are not collected yet.
pub(super) fn has_children() -> bool {
    !matches!(peek(WaitId::All), Err(Errno::CHILD))
}

/// Finds a child that has ended, without collecting it.
fn peek(children: WaitId<'_>) -> Result<Option<WaitIdStatus>, Errno> {
    waitid(children, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT)
}

/// Whether a scan finds anything. It does not if no more files can be opened.
pub(super) async fn can_scan() -> bool {
    scan().await.iter().any(|process| process.id == getpid())
}

/// Lists all processes. That can take seconds on a busy machine, and must delay neither a renewal nor a deadline.
async fn scan() -> Vec<Process> {
    on_own_thread(all).await.unwrap_or_else(all)
}

/// `None` if the command has used up the user's limit of processes. `spawn_blocking` would panic then.
pub(super) async fn on_own_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().spawn(move || sender.send(work())).ok()?;
    result.await.ok()
}

/// The ids of a process's group and session. An id is 0 if it has no name here: it is from outside the PID namespace, or from the kernel.
#[derive(Clone, Copy)]
pub(super) struct Membership {
    pub(super) group: i32,
    pub(super) session: i32,
}

/// `None` if the process is gone. Unlike `/proc`, this also answers for a process that `hidepid` hides. The safe wrappers cannot return 0.
#[allow(unsafe_code)] // These calls take and return only integers.
pub(super) fn membership(process: Pid) -> Option<Membership> {
    let id = process.as_raw_pid();
    let (group, session) = unsafe { (libc::getpgid(id), libc::getsid(id)) };
    (group >= 0 && session >= 0).then_some(Membership { group, session })
}

/// Only Linux can tell.
pub(super) fn has_name(process: Pid, name: &CStr) -> bool {
    let found = std::fs::read(format!("/proc/{}/comm", process.as_raw_pid()));
    found.is_ok_and(|found| found.trim_ascii_end() == name.to_bytes())
}

/// Those that have not ended. The descendants of the processes in `except` are left out too.
pub(super) async fn descendants(except: &BTreeSet<i32>) -> Vec<Pid> {
    running_ids(&tree(scan().await, except))
}

/// Like [`descendants`], for the chosen ones. It returns none only if none is left, for the reason that [`kill_all`] gives.
pub(super) async fn chosen_descendants(
    except: &BTreeSet<i32>,
    is_chosen: impl Fn(Pid) -> bool,
) -> Vec<Pid> {
    let mut previous = Vec::new();
    loop {
        let found = scan_chosen(except, &is_chosen).await;
        let running = running_ids(&found);
        if !running.is_empty() || found == previous {
            return running;
        }
        previous = found;
    }
}

/// The chosen descendants, including those that have ended.
async fn scan_chosen(except: &BTreeSet<i32>, is_chosen: impl Fn(Pid) -> bool) -> Vec<Process> {
    let mut found = tree(scan().await, except);
    found.retain(|process| is_chosen(process.id));
    found
}

/// The descendants that are found without a scan. Some kernels list none.
pub(super) fn listed_descendants() -> Vec<Pid> {
    running_ids(&tree(Vec::new(), &BTreeSet::new()))
}

/// Follows a process's parents up to this one, which needs no scan. Only Linux can tell.
pub(super) fn is_descendant(process: Pid) -> bool {
    let parent_of = |process: &Pid| {
        let id = process.as_raw_pid().to_string();
        Pid::from_raw(parse(&id, &status_fields(&id)?)?.parent)
    };
    std::iter::successors(parent_of(&process), parent_of).any(|ancestor| ancestor == getpid())
}

/// The parents of a process group's members.
pub(super) fn parents_of_group(group: i32) -> Vec<Pid> {
    let is_member = |process: &Process| membership(process.id).is_some_and(|it| it.group == group);
    all().into_iter().filter(is_member).filter_map(|it| Pid::from_raw(it.parent)).collect()
}

fn running_ids(processes: &[Process]) -> Vec<Pid> {
    let running = processes.iter().filter(|process| !process.has_ended);
    running.map(|process| process.id).collect()
}

/// Parents come before their children.
fn tree(scanned: Vec<Process>, except: &BTreeSet<i32>) -> Vec<Process> {
    let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in scanned.into_iter().filter(|it| !except.contains(&it.id.as_raw_pid())) {
        children.entry(process.parent).or_default().push(process);
    }
    let mut children_of = |parent: Pid| {
        let mut found = children.remove(&parent.as_raw_pid()).unwrap_or_default();
        for id in listed_children(parent) {
            let is_new = !except.contains(&id.as_raw_pid()) && found.iter().all(|it| it.id != id);
            if is_new {
                let has_ended = matches!(peek(WaitId::Pid(id)), Ok(Some(_)));
                found.push(Process { id, parent: parent.as_raw_pid(), has_ended });
            }
        }
        found
    };
    let mut found = children_of(getpid());
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children_of(parent.id));
        next += 1;
    }
    found
}

/// The children that Linux lists for a process. With the mount option `hidepid`, a scan of `/proc` misses those with further privileges.
fn listed_children(parent: Pid) -> Vec<Pid> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", parent.as_raw_pid()));
    let mut children = Vec::new();
    for thread in threads.into_iter().flatten().flatten() {
        let ids = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        children
            .extend(ids.split_ascii_whitespace().filter_map(|id| Pid::from_raw(id.parse().ok()?)));
    }
    children
}

/// A process may have ended meanwhile, or belong to another user.
pub(super) fn signal(processes: &[Pid], signal: Signal) {
    for process in processes {
        let _ = kill_process(*process, signal);
    }
}

/// Kills the chosen descendants until none is left. Returns those that survive.
///
/// A scan misses the child of a process that forks and ends meanwhile. That process then shows as a new zombie, because no orphan is
/// collected during this call. So all have ended only once two scans are equal.
pub(super) async fn kill_all(except: &BTreeSet<i32>, is_chosen: impl Fn(Pid) -> bool) -> Vec<Pid> {
    let began = Instant::now();
    let mut previous: Option<Vec<Process>> = None;
    loop {
        let found = scan_chosen(except, &is_chosen).await;
        let running = running_ids(&found);
        signal(&running, Signal::KILL);
        let is_target = |id: Pid| !except.contains(&id.as_raw_pid()) && is_chosen(id);
        let is_refused = kill_newest_child(is_target).await == Err(Errno::PERM);
        if running.is_empty() && previous.as_ref() == Some(&found) {
            return running;
        }
        if !running.is_empty() {
            // On a busy machine, two scans can take longer than the patience. A process that is new has not survived a kill.
            let killed_before = previous.as_deref().map(running_ids).unwrap_or_default();
            let has_survivor = running.iter().any(|process| killed_before.contains(process));
            let patience =
                if has_survivor || is_refused { KILL_PATIENCE } else { SUCCESSOR_PATIENCE };
            if previous.is_some() && began.elapsed() >= patience {
                return running;
            }
            sleep(Duration::from_millis(1)).await;
        }
        previous = Some(found);
    }
}

/// A process that starts its successor and ends can be gone before a scan is over. That successor is then this process's newest child,
/// which is found much sooner.
async fn kill_newest_child(is_chosen: impl Fn(Pid) -> bool) -> Result<(), Errno> {
    let mut ended = None;
    for _ in 0..QUICK_KILLS {
        let newest = listed_children(getpid()).into_iter().rfind(|id| is_chosen(*id));
        let Some(newest) = newest.filter(|id| ended != Some(*id)) else { break };
        kill_process(newest, Signal::KILL)?;
        // Its successor is adopted only when it has ended.
        match peek(WaitId::Pid(newest)) {
            Ok(None) => sleep(Duration::from_millis(1)).await,
            _ => ended = Some(newest),
        }
    }
    Ok(())
}

/// Parses `STATE PARENT`, and the further fields of Linux. A process whose first thread has ended looks like a zombie, but has other threads.
fn parse(id: &str, rest: &str) -> Option<Process> {
    let mut fields = rest.split_ascii_whitespace();
    let is_zombie = fields.next()?.starts_with(['Z', 'X']);
    let parent = fields.next()?.parse().ok()?;
    let threads: u32 = fields.nth(15).and_then(|it| it.parse().ok()).unwrap_or(1);
    let id = Pid::from_raw(id.parse().ok()?)?;
    Some(Process { id, parent, has_ended: is_zombie && threads <= 1 })
}

/// The fields of a process's `stat` file that follow its name. The name may contain anything, so it ends at the last parenthesis.
fn status_fields(id: &str) -> Option<String> {
    let stat = std::fs::read(std::path::Path::new("/proc").join(id).join("stat")).ok()?;
    Some(String::from_utf8_lossy(&stat).rsplit_once(')')?.1.to_owned())
}

#[cfg(target_os = "linux")]
fn all() -> Vec<Process> {
    let read = |entry: std::fs::DirEntry| {
        let id = entry.file_name().into_string().ok()?;
        if !id.starts_with(|first: char| first.is_ascii_digit()) {
            return None;
        }
        parse(&id, &status_fields(&id)?)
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
