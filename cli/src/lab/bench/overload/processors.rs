//! Pins the load generator and the nodes to different CPUs (Linux only).

use std::fs;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Divides the processors between this process and the nodes. Errors are ignored: if the generator is too slow, the verdict says so.
pub(super) fn pin(pids: impl IntoIterator<Item = u32>) {
    let parts = sched_getaffinity(None).ok().and_then(|all| halves(&all));
    let (Some((own, others)), mut pids) = (parts, pids.into_iter().peekable()) else { return };
    if pids.peek().is_none() {
        return;
    }
    pids.for_each(|pid| move_to(&pid.to_string(), &others));
    move_to("self", &own);
}

/// Splits a CPU set into its first CPU and the rest. Returns `None` if it has only one.
fn halves(all: &CpuSet) -> Option<(CpuSet, CpuSet)> {
    let first = (0..CpuSet::MAX_CPU).find(|processor| all.is_set(*processor))?;
    let (mut own, mut others) = (CpuSet::new(), *all);
    own.set(first);
    others.unset(first);
    (others.count() > 0).then_some((own, others))
}

/// Sets the CPU affinity of every thread of a process. New threads inherit it.
fn move_to(process: &str, processors: &CpuSet) {
    let threads = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let ids = threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok());
    for id in ids.filter_map(Pid::from_raw) {
        let _ = sched_setaffinity(Some(id), processors);
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::CpuSet;

    use super::halves;

    #[test]
    fn the_generator_gets_one_cpu_unless_there_is_only_one() {
        let of = |processors: &[usize]| {
            let mut set = CpuSet::new();
            processors.iter().for_each(|processor| set.set(*processor));
            set
        };
        assert_eq!(halves(&of(&[2, 5, 7])), Some((of(&[2]), of(&[5, 7]))));
        assert_eq!(halves(&of(&[1])), None);
    }
}
