//! Computes the index's memory limit, and warns when it is reached.
//!
//! The whole index is in memory. Without a limit, the system would eventually kill the node, and again at every start. The default is only
//! half of the available memory, because replica writes, hints, rebuilds and rebalancing may exceed it.
//!
//! **Not here:** refusing new keys, which the store does.

use std::fs;
use std::path::Path;

use kvorum_store::ShardStats;

use crate::config::{Config, StoreConfig, node_directories};
use crate::runtime::limits;

const MIB: u64 = 1 << 20;

/// The store's value for no limit.
const UNLIMITED: u64 = u64::MAX;

/// The index size at which the store refuses new keys. The nodes of a machine get equal shares of its memory.
pub(crate) fn index_limit_bytes(config: &Config, directory: &Path) -> u64 {
    let memory = memory_bytes(|path| fs::read_to_string(path).ok());
    limit_within(&config.store, memory.map(|bytes| bytes / nodes_of_machine(config, directory)))
}

/// Counts this machine's nodes in the directories beside this node's. If it is alone there, counts those in its settings.
fn nodes_of_machine(config: &Config, directory: &Path) -> u64 {
    let zone = &config.me().zone;
    if zone.machine().is_none() {
        return 1;
    }
    let directory = std::path::absolute(directory).unwrap_or_default();
    let beside = directory.parent().map(node_directories).unwrap_or_default();
    let beside = beside.iter().filter_map(|node| Config::load(node).ok());
    match beside.filter(|other| other.me().zone.shares_machine(zone)).count() {
        0 | 1 => {
            config.cluster.members.iter().filter(|it| it.zone.shares_machine(zone)).count() as u64
        }
        nodes => nodes as u64,
    }
}

/// The limit for status replies and metrics, where 0 means unlimited.
pub(crate) fn reported_limit_bytes(store: &ShardStats) -> u64 {
    if store.index_limit_bytes == UNLIMITED { 0 } else { store.index_limit_bytes }
}

fn limit_within(store: &StoreConfig, memory_bytes: Option<u64>) -> u64 {
    match (store.index_mib, memory_bytes) {
        (0, None) => UNLIMITED,
        (0, Some(bytes)) => {
            let left = bytes.saturating_sub(store.table_mib.saturating_mul(2 * MIB));
            (left / 2).max(limits::INDEX_BYTES_LEAST)
        }
        (mib, _) => mib.saturating_mul(MIB),
    }
}

/// The minimum of the machine's memory and the limits of this process's cgroup and its ancestors. `None` if none can be read.
fn memory_bytes(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        total.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1_024)
    });
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let of_groups = groups.lines().filter_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        // Above `memory.high` the kernel throttles a process, above `memory.max` it kills it.
        let (root, files): (_, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|one| one == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        // A container may see its own cgroup as the root. An unlimited cgroup has `max` or a huge number.
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let paths = groups.flat_map(|it| files.iter().map(move |file| it.join(file)));
        paths.filter_map(|path| read(&Path::new(root).join(path))?.trim().parse().ok()).min()
    });
    of_groups.chain(machine).min()
}

/// Whether the warning that new keys are refused has been logged.
#[derive(Default, Debug)]
pub(crate) struct MemoryNotice {
    is_told: bool,
}

impl MemoryNotice {
    /// Warns when the store starts refusing new keys.
    pub(crate) fn log_change(&mut self, store: &ShardStats) {
        if self.is_due(store.index_bytes, store.index_limit_bytes) {
            tracing::warn!(
                used_mib = store.index_bytes / MIB,
                limit_mib = store.index_limit_bytes / MIB,
                "the index has used up its memory: this node refuses new keys. Raise store.index_mib, add nodes, or delete keys"
            );
        }
    }

    /// Warns again only after usage has dropped by a tenth, because an index near the limit flaps.
    fn is_due(&mut self, bytes: u64, limit_bytes: u64) -> bool {
        let is_due = bytes >= limit_bytes && !self.is_told;
        self.is_told = is_due || (self.is_told && bytes >= limit_bytes - limit_bytes / 10);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{MIB, MemoryNotice, UNLIMITED, limit_within, memory_bytes};
    use crate::config::StoreConfig;

    #[test]
    fn the_default_is_half_of_what_is_left_beside_twice_the_table() {
        let store = StoreConfig { table_mib: 128, ..StoreConfig::default() };
        assert_eq!(limit_within(&store, Some(1_024 * MIB)), 384 * MIB);
        assert_eq!(limit_within(&store, Some(200 * MIB)), 16 * MIB);
        assert_eq!(limit_within(&store, None), UNLIMITED);
        let set = StoreConfig { index_mib: 1, ..store };
        assert_eq!((limit_within(&set, Some(1 << 40)), limit_within(&set, None)), (MIB, MIB));
    }

    #[test]
    fn the_lowest_of_the_machine_and_its_cgroups_counts() {
        let of = |files: &[(&str, &str)]| {
            memory_bytes(|path| {
                let file = files.iter().find(|(name, _)| Path::new(name) == path);
                file.map(|(_, text)| (*text).to_owned())
            })
        };
        let machine = ("/proc/meminfo", "MemTotal:    8 kB\nMemFree:    1 kB\n");
        let second = ("/proc/self/cgroup", "0::/srv/b\n");
        let own = ("/sys/fs/cgroup/srv/b/memory.max", "max\n");
        assert_eq!((of(&[]), of(&[machine, second, own])), (None, Some(8_192)));
        let above = ("/sys/fs/cgroup/srv/memory.max", "4096\n");
        assert_eq!(of(&[machine, second, own, above]), Some(4_096));
        let high = ("/sys/fs/cgroup/srv/b/memory.high", "1024\n");
        assert_eq!(of(&[machine, second, own, above, high]), Some(1_024));
        let first = ("/proc/self/cgroup", "5:cpu:/\n4:memory:/unseen\n");
        let root = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(of(&[machine, first, (root, "2048\n")]), Some(2_048));
        assert_eq!(of(&[machine, first, (root, "9223372036854771712\n")]), Some(8_192));
    }

    #[test]
    fn an_index_at_the_edge_is_warned_of_once() {
        let mut notice = MemoryNotice::default();
        let due = [99, 100, 101, 95, 100, 89, 100].map(|bytes| notice.is_due(bytes, 100));
        assert_eq!(due, [false, true, false, false, false, false, true]);
    }
}
