//! Limits the connections, so that clients never use up the files that the service itself needs.

use std::fs::File;
use std::io;

use rustix::process::{Resource, getrlimit, setrlimit};

/// macOS reports no hard limit, but enforces one that depends on the machine. Its manual says to ask for `OPEN_MAX`.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit of open files (`ulimit -n`) to the hard limit. If the system refuses, the old limit stays.
pub fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(OPEN_MAX);
    limit.current = limit.current.map(|current| current.max(wanted));
    let _: Result<_, _> = setrlimit(Resource::Nofile, limit);
}

/// Returns how many connections each of `workers` may have: `most`, or fewer if the limit of open files is too low for
/// them and for `own` files.
pub(crate) fn connections_per_worker(most: usize, workers: usize, own: usize) -> usize {
    let open = getrlimit(Resource::Nofile).current;
    // `None` is no limit.
    let Some(open) = open.map(|open| usize::try_from(open).unwrap_or(usize::MAX)) else { return most };
    let each = share(open, workers, own);
    if each < most / 2 {
        log::warn!(
            "this process may open {open} files, so at most {} clients are served at a time and not {}; raise `ulimit -n`",
            each * workers,
            most * workers
        );
    }
    each.min(most)
}

/// Checks that this process can open `threads` runtimes and a few files more. tokio and actix panic if it cannot.
///
/// # Errors
/// When the system allows fewer open files.
pub fn can_open(threads: usize) -> io::Result<()> {
    /// For each runtime: epoll, a copy of it, its waker and its receiver of signals.
    const EACH: usize = 4;
    const OTHERS: usize = 8;
    (0..EACH * threads + OTHERS).map(|_| File::open("/dev/null")).collect::<io::Result<Vec<_>>>().map(drop)
}

/// If the limit is too low even for the service's own files, the service and its clients get half of it each.
fn share(open: usize, workers: usize, own: usize) -> usize {
    ((open - own.min(open / 2)) / workers.max(1)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_keeps_its_own_files_or_half_of_all() {
        assert_eq!(share(20_000, 2, 1_000), 9_500);
        assert_eq!(share(1_024, 2, 1_000), 256);
        assert_eq!(share(0, 2, 1_000), 1);
    }
}
