//! Fits caches and budgets to the memory limit of the container.
//!
//! The default sizes assume 1 GiB and shrink proportionally under a lower limit. For example, a limit of 128 MiB
//! shrinks a 64 MiB cache to 8 MiB.

use std::path::Path;
use std::sync::LazyLock;

/// The amount of memory that the default sizes assume.
const REFERENCE_MEMORY_BYTES: u64 = 1 << 30;
/// The least memory that a node needs. Smaller budgets would not hold the largest requests.
pub(crate) const MIN_MEMORY_BYTES: u64 = 128 << 20;

/// Returns the memory limit of this process's cgroup in bytes, or `None` unless the limit is below 1 GiB.
pub fn cgroup_limit() -> Option<u64> {
    static LIMIT: LazyLock<Option<u64>> = LazyLock::new(|| {
        let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        lowest_cgroup_limit(&groups, Path::new("/sys/fs/cgroup")).filter(|limit| *limit < REFERENCE_MEMORY_BYTES)
    });
    if cfg!(any(test, simulated)) { None } else { *LIMIT }
}

/// Scales the size `usual`, which assumes 1 GiB of memory, down in proportion to the memory limit, if there is one.
pub(crate) fn scale_to_memory_limit(usual: usize) -> usize {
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
