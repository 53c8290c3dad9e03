//! Fits caches and budgets to one [memory limit](limit): `--memory-limit`, or else the smallest of the machine's memory
//! and the limits of all cgroups.
//!
//! The default sizes assume 1 GiB and shrink proportionally under a lower limit. For example, a limit of 128 MiB
//! shrinks a 64 MiB cache to 8 MiB. The limits on connections and watches also [grow](scale_to_all_memory) with more
//! memory. The tables that are replicated have [constant limits](crate::model::quota).
//!
//! What clients can claim adds up to more than a node has, so those budgets share the ceiling [`CLIENTS`].

use std::path::Path;
use std::sync::OnceLock;

/// The amount of memory that the default sizes assume.
pub const REFERENCE_MEMORY_BYTES: u64 = 1 << 30;
/// The least memory that a node needs. Smaller budgets would not hold the largest requests.
pub const MIN_MEMORY_BYTES: u64 = 128 << 20;
/// The memory that a node needs apart from its clients.
const BASE_MEMORY_BYTES: u64 = 64 << 20;
/// Version 1 of cgroups reports a number above this one if there is no limit.
const NO_LIMIT: u64 = 1 << 62;

static LIMIT: OnceLock<u64> = OnceLock::new();

macro_rules! budgets {
    ($($(#[$doc:meta])+ $name:ident = $count:literal x $mib:literal MiB;)+) => {
        $($(#[$doc])+ pub const $name: Budget = Budget { unscaled: $mib << 20 };)+
        #[cfg(test)]
        const TOTAL_MIB: u64 = 0 $(+ $count * $mib)+;
    };
}

/// Request bodies that are being received or written. It is raised if four maximum-size bodies would not fit.
pub const REQUEST_BODIES: Budget = Budget { unscaled: 64 << 20 };
/// Large responses, from the read until the client has them: fifty maximum-size pages or sixteen maximum-size values.
pub const RESPONSES: Budget = Budget { unscaled: 256 << 20 };
/// Watch events, from the read until the client has them.
pub const EVENTS: Budget = Budget { unscaled: 112 << 20 };
/// The watches themselves. See [`Budget::growing_bytes`].
pub const WATCHES: Budget = Budget { unscaled: 128 << 20 };

// How many of each budget a node has, and its size. Memtables and the ids of recent writes come on top.
budgets! {
    /// The ceiling for the four budgets above, and for connections, calls and waiting requests. It is half of the memory
    /// beyond `BASE_MEMORY_BYTES`. See [`Budget::growing_bytes`].
    CLIENTS = 1 x 480 MiB;
    /// The default of `--cache-size`, for each keyspace.
    CACHE = 2 x 64 MiB;
    /// The indexes by which watches find their events in the history.
    HISTORY_INDEX = 1 x 32 MiB;
    /// Batches of writes in flight. Further requests wait in the proposer's queue.
    PROPOSALS = 1 x 16 MiB;
    /// Entries in flight to a follower, which holds them all if its disk is slow. A single request may exceed this.
    REPLICATION = 1 x 32 MiB;
    /// Log entries that wait for a stalled disk. Beyond this, Raft's main loop blocks, which applies backpressure.
    UNWRITTEN_LOG = 1 x 64 MiB;
    /// Ring records that requests have read from disk. Further requests wait.
    RING_READS = 1 x 64 MiB;
    /// Ring records that wait to be written. Further merges are refused.
    RING_WRITES = 1 x 64 MiB;
    /// One object of a snapshot for the archive.
    ARCHIVE_CHUNK = 1 x 8 MiB;
    /// One part of a large delete. While a part is prepared, two more may await their flush.
    BULK_DELETE_PART = 3 x 8 MiB;
    /// The pointers of one pass of the value log's garbage collection.
    VALUE_POINTERS = 1 x 32 MiB;
}

/// A limit on the memory for one purpose.
pub struct Budget {
    /// The bytes with 1 GiB of memory or more.
    pub(crate) unscaled: usize,
}

impl Budget {
    /// Returns the size under this process's memory limit.
    pub fn bytes(&self) -> usize {
        scale_to_memory_limit(self.unscaled)
    }

    /// Like [`Self::bytes`], but also grows beyond 1 GiB of memory.
    pub fn growing_bytes(&self) -> usize {
        scale_to_all_memory(self.unscaled)
    }
}

/// Replaces the detected limit with `bytes`.
///
/// # Panics
/// If anything has already asked for the limit, because two budgets would then assume different limits.
pub fn set_limit(bytes: u64) {
    assert!(LIMIT.set(bytes).is_ok(), "the memory limit was used before it was set");
}

/// Returns the memory that this process may use, in bytes. It never changes, because budgets are sized once.
pub fn limit() -> u64 {
    *LIMIT.get_or_init(|| detect_limit().unwrap_or(REFERENCE_MEMORY_BYTES))
}

/// Returns the memory that the system allows this process, in bytes, or `None` if it does not tell, as on macOS.
pub fn detect_limit() -> Option<u64> {
    if cfg!(any(test, simulated)) { None } else { find_lowest_limit(|path| std::fs::read_to_string(path).ok()) }
}

/// Scales an amount for 1 GiB up or down in proportion to the memory limit. The first `BASE_MEMORY_BYTES` do not count,
/// so 128 MiB get a fifteenth.
pub fn scale_to_all_memory(per_gib: usize) -> usize {
    let available = u128::from(limit().max(MIN_MEMORY_BYTES) - BASE_MEMORY_BYTES);
    (per_gib as u128 * available / u128::from(REFERENCE_MEMORY_BYTES - BASE_MEMORY_BYTES)) as usize
}

/// Scales the size `usual`, which assumes 1 GiB of memory, down in proportion to a lower memory limit.
pub fn scale_to_memory_limit(usual: usize) -> usize {
    (usual as u64 * limit().clamp(MIN_MEMORY_BYTES, REFERENCE_MEMORY_BYTES) / REFERENCE_MEMORY_BYTES) as usize
}

/// Returns the smallest of the machine's memory and the limits of this process's cgroup and its ancestors. `read` returns
/// the content of a file. Missing files are skipped, because a container may see only its own cgroup, as the root.
fn find_lowest_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    // Returns the number after `label` at the start of a line. "max" is no number, and so no limit.
    let read_number = |path: &Path, label: &str| -> Option<u64> {
        read(path)?.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?.parse().ok()
    };
    let mut limits = Vec::new();
    limits.extend(read_number(Path::new("/proc/meminfo"), "MemTotal:").map(|kib| kib.saturating_mul(1 << 10)));
    for line in read(Path::new("/proc/self/cgroup")).unwrap_or_default().lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        // Version 2 of cgroups has one tree, and version 1 has a tree for each controller. Only version 1 shows the
        // limit of a parent that is hidden from a container, such as a task of ECS.
        let files = match controllers {
            "" => [("memory.max", ""), ("memory.high", "")],
            _ => [("memory.limit_in_bytes", ""), ("memory.stat", "hierarchical_memory_limit ")],
        };
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            let dir = Path::new("/sys/fs/cgroup").join(controllers).join(ancestor);
            limits.extend(files.iter().filter_map(|(name, label)| read_number(&dir.join(name), label)));
        }
    }
    limits.into_iter().filter(|limit| *limit < NO_LIMIT).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budgets_together_fit_into_the_memory_limit() {
        let excess_mib = TOTAL_MIB.saturating_sub(REFERENCE_MEMORY_BYTES >> 20);
        assert_eq!(excess_mib, 0, "the budgets add up to {TOTAL_MIB} MiB per GiB");
    }

    #[test]
    fn the_lowest_limit_of_the_machine_and_all_cgroups_counts() {
        const UNLIMITED: &str = "9223372036854771712\n";
        const MACHINE: &str = "MemTotal:           8 kB\nMemFree:            1 kB\n";
        const V1: &str = "3:cpu:/\n2:memory:/ecs/7f\n0::/\n";
        const V2: &str = "0::/pod/app\n";
        let stat = "cache 1\nhierarchical_memory_limit 100\nhierarchical_memsw_limit 50\n";
        // The content of /proc/meminfo, of /proc/self/cgroup, and of the files below /sys/fs/cgroup.
        for (case, meminfo, groups, files, expected) in [
            ("nothing is known", "", "", &[][..], None),
            ("only the machine", MACHINE, "0::/\n", &[], Some(8_192)),
            ("a limit above the machine's memory", MACHINE, V2, &[("pod/app/memory.max", "9000\n")], Some(8_192)),
            ("2: the own group", MACHINE, V2, &[("pod/app/memory.max", "300\n")], Some(300)),
            ("2: a parent", MACHINE, V2, &[("pod/memory.max", "300\n"), ("pod/app/memory.max", "max\n")], Some(300)),
            ("2: a sibling", MACHINE, V2, &[("pod/other/memory.max", "300\n")], Some(8_192)),
            ("2: throttling", MACHINE, V2, &[("pod/memory.max", "300\n"), ("pod/memory.high", "200\n")], Some(200)),
            ("2: a container", MACHINE, "0::/\n", &[("memory.max", "300\n")], Some(300)),
            ("1: a parent", MACHINE, V1, &[("memory/ecs/memory.limit_in_bytes", "200\n")], Some(200)),
            ("1: a container", MACHINE, V1, &[("memory/memory.limit_in_bytes", "200\n")], Some(200)),
            (
                "1: a hidden parent",
                MACHINE,
                V1,
                &[("memory/memory.limit_in_bytes", UNLIMITED), ("memory/memory.stat", stat)],
                Some(100),
            ),
            ("1: no limit", "", V1, &[("memory/memory.limit_in_bytes", UNLIMITED)], None),
            ("nonsense", "MemTotal: many", "nonsense\n0::/", &[("memory.max", ""), ("memory.high", "-1")], None),
        ] {
            let read = |path: &Path| match path.to_str().unwrap() {
                "/proc/meminfo" => Some(meminfo.to_owned()),
                "/proc/self/cgroup" => Some(groups.to_owned()),
                _ => files.iter().find(|it| Path::new("/sys/fs/cgroup").join(it.0) == path).map(|it| it.1.to_owned()),
            };
            assert_eq!(find_lowest_limit(read), expected, "{case}");
        }
    }
}
