//! Fits caches and budgets to the memory limit of the container.
//!
//! The default sizes assume 1 GiB and shrink proportionally under a lower limit. For example, a limit of 128 MiB
//! shrinks a 64 MiB cache to 8 MiB. The limits on connections and watches also [grow](scale_to_all_memory) with more
//! memory. The tables that are replicated have [constant limits](crate::model::quota).
//!
//! What clients can claim adds up to more than a node has, so those budgets share the ceiling [`CLIENTS`].

use std::path::Path;
use std::sync::LazyLock;

/// The amount of memory that the default sizes assume.
const REFERENCE_MEMORY_BYTES: u64 = 1 << 30;
/// The least memory that a node needs. Smaller budgets would not hold the largest requests.
pub const MIN_MEMORY_BYTES: u64 = 128 << 20;
/// The memory that a node needs apart from its clients.
const BASE_MEMORY_BYTES: u64 = 64 << 20;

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

/// Returns the memory limit of this process's cgroup in bytes, or `None` unless the limit is below 1 GiB.
pub fn cgroup_limit() -> Option<u64> {
    any_cgroup_limit().filter(|limit| *limit < REFERENCE_MEMORY_BYTES)
}

/// Returns the memory limit of this process's cgroup in bytes, however high it is.
pub fn any_cgroup_limit() -> Option<u64> {
    static LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| {
        let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        lowest_cgroup_limit(&groups, Path::new("/sys/fs/cgroup"))
    });
    if cfg!(any(test, simulated)) { None } else { *LIMIT }
}

/// Scales an amount for 1 GiB in proportion to the memory limit, or to the machine's memory if that is less. The
/// first `BASE_MEMORY_BYTES` do not count, so 128 MiB get a fifteenth.
pub fn scale_to_all_memory(per_gib: usize) -> usize {
    let machine = std::fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let kib = text.strip_prefix("MemTotal:")?.split_whitespace().next()?;
        Some(kib.parse::<u64>().ok()? << 10)
    });
    let memory = machine.unwrap_or(REFERENCE_MEMORY_BYTES).min(any_cgroup_limit().unwrap_or(u64::MAX));
    let available = u128::from(memory.max(MIN_MEMORY_BYTES) - BASE_MEMORY_BYTES);
    (per_gib as u128 * available / u128::from(REFERENCE_MEMORY_BYTES - BASE_MEMORY_BYTES)) as usize
}

/// Scales the size `usual`, which assumes 1 GiB of memory, down in proportion to the memory limit, if there is one.
pub fn scale_to_memory_limit(usual: usize) -> usize {
    cgroup_limit().map_or(usual, |limit| (usual as u64 * limit.max(MIN_MEMORY_BYTES) / REFERENCE_MEMORY_BYTES) as usize)
}

/// Returns the lowest memory limit of a cgroup and its ancestors. `groups` is the content of `/proc/self/cgroup`.
/// Missing files are skipped, because a container may see only the root cgroup.
fn lowest_cgroup_limit(groups: &str, root: &Path) -> Option<u64> {
    let mut files = Vec::new();
    for line in groups.lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        // Version 2 of cgroups has one tree, and version 1 has a tree for each controller.
        let names: &[&str] =
            if controllers.is_empty() { &["memory.max", "memory.high"] } else { &["memory.limit_in_bytes"] };
        for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
            files.extend(names.iter().map(|name| root.join(controllers).join(ancestor).join(name)));
        }
    }
    files.iter().filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok()).min()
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
    fn the_lowest_limit_of_all_ancestors_counts() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in
            [("pod/memory.max", "300\n"), ("pod/app/memory.max", "max\n"), ("memory/memory.limit_in_bytes", "200\n")]
        {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        assert_eq!(lowest_cgroup_limit("0::/pod/app\n", root.path()), Some(300));
        assert_eq!(lowest_cgroup_limit("3:cpu:/\n2:memory:/docker/7f\n", root.path()), Some(200));
        assert_eq!(lowest_cgroup_limit("0::/\nnonsense", root.path()), None);
    }
}
