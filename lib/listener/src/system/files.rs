//! Limits the number of connections, so that clients cannot exhaust the file descriptors that the service needs.

use std::fs::File;
use std::io;

use muster_api::health::Code;
use muster_common::warnings;
use rustix::process::{Resource, getrlimit, setrlimit};

/// The open file limit to request if the system reports no hard limit. macOS reports none but enforces one, and its
/// manual says to ask for `OPEN_MAX`.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit of open files (`ulimit -n`) to the hard limit. If the system refuses, the old limit stays.
pub fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(OPEN_MAX);
    limit.current = limit.current.map(|current| current.max(wanted));
    let _: Result<_, _> = setrlimit(Resource::Nofile, limit);
}

/// Returns the connection limit for each worker thread. The result is `max_connections`, or less if the open file limit
/// is too low for that many connections after `reserved` descriptors are reserved for the service itself.
pub(crate) fn connection_limit_per_worker(max_connections: usize, workers: usize, reserved: usize) -> usize {
    let open = getrlimit(Resource::Nofile).current;
    // `None` means that the number of open files is unlimited.
    let Some(open) = open.map(|open| usize::try_from(open).unwrap_or(usize::MAX)) else { return max_connections };
    let each = file_descriptors_per_worker(open, workers, reserved);
    if each < max_connections / 2 {
        let message = format!(
            "the open file limit of {open} allows only {} concurrent clients instead of {}; raise `ulimit -n`",
            each * workers,
            max_connections * workers
        );
        log::warn!(count = each * workers; "{}", warnings::keep("open files", Code::OPEN_FILES_LOW.note(message, "")));
    }
    each.min(max_connections)
}

/// Checks that this process can open enough file descriptors to start `threads` runtimes, plus a few more. tokio and
/// actix would panic otherwise.
///
/// # Errors
/// When the system allows fewer open files.
pub fn check_file_limit(threads: usize) -> io::Result<()> {
    /// Each runtime needs an epoll descriptor, a duplicate of it, a waker and a signal receiver.
    const EACH: usize = 4;
    const OTHERS: usize = 8;
    (0..EACH * threads + OTHERS).map(|_| File::open("/dev/null")).collect::<io::Result<Vec<_>>>().map(drop)
}

/// Divides the open file limit `open` among `workers`, after reserving `reserved` descriptors for the service itself.
/// At most half of the limit is reserved.
fn file_descriptors_per_worker(open: usize, workers: usize, reserved: usize) -> usize {
    ((open - reserved.min(open / 2)) / workers.max(1)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_service_keeps_its_own_files_or_half_of_all() {
        assert_eq!(file_descriptors_per_worker(20_000, 2, 1_000), 9_500);
        assert_eq!(file_descriptors_per_worker(1_024, 2, 1_000), 256);
        assert_eq!(file_descriptors_per_worker(0, 2, 1_000), 1);
    }
}
