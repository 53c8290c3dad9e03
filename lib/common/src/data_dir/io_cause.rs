//! Classifies I/O errors and suggests a remedy.

use std::fmt;
use std::io::{Error, ErrorKind};

use rustix::io::Errno;

/// The cause of an I/O error. Only [`Self::Device`] points to a disk problem, and no cause implies corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IoCause {
    /// This process, or the machine, has too many open files.
    OpenFiles,
    /// The machine has no free memory.
    Memory,
    /// The call was interrupted, or would have blocked.
    Busy,
    /// The disk or the quota is full.
    Space,
    /// This process lacks the permission, or the file system is read-only.
    Permission,
    /// Any other error, which may be a disk failure.
    Device,
}

impl IoCause {
    /// Classifies an error.
    pub fn classify(error: &Error) -> Self {
        match (Errno::from_io_error(error), error.kind()) {
            (Some(Errno::MFILE | Errno::NFILE), _) => Self::OpenFiles,
            (_, ErrorKind::OutOfMemory) => Self::Memory,
            (_, ErrorKind::Interrupted | ErrorKind::WouldBlock) => Self::Busy,
            (_, ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Self::Space,
            (_, ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => Self::Permission,
            _ => Self::Device,
        }
    }

    /// Whether the same call may succeed later, with the same files and settings.
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::OpenFiles | Self::Memory | Self::Busy)
    }
}

/// Displays advice on how to fix this kind of error.
impl fmt::Display for IoCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OpenFiles => "raise the limit of open files (`ulimit -n`) and try again; the data is not affected",
            Self::Memory => "free some memory and try again; the data is not affected",
            Self::Busy => "try again; the data is not affected",
            Self::Space => "free some space on that disk, and check its inodes (`df -i`) and quotas",
            Self::Permission => {
                let user = rustix::process::geteuid().as_raw();
                return write!(f, "check the permissions of --data-dir: user {user} must be able to write there");
            }
            Self::Device => "check --data-dir and its disk",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_errors_do_not_blame_the_disk() {
        let table = [
            (Errno::MFILE, IoCause::OpenFiles),
            (Errno::NFILE, IoCause::OpenFiles),
            (Errno::NOMEM, IoCause::Memory),
            (Errno::INTR, IoCause::Busy),
            (Errno::AGAIN, IoCause::Busy),
            (Errno::NOSPC, IoCause::Space),
            (Errno::DQUOT, IoCause::Space),
            (Errno::ACCESS, IoCause::Permission),
            (Errno::ROFS, IoCause::Permission),
            (Errno::IO, IoCause::Device),
        ];
        for (errno, expected) in table {
            let cause = IoCause::classify(&errno.into());
            assert_eq!(cause, expected, "{errno:?}");
            assert_eq!(cause.is_temporary(), cause.to_string().contains("the data is not affected"));
        }
    }
}
