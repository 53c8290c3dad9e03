//! What both servers need for their data directories: a lock, and clear I/O errors.

mod io_cause;
mod locked_dir;

pub use io_cause::IoCause;
pub use locked_dir::{DirDisplaced, LockedDir, LockedFile, leads_to_file};

/// The name of the empty file that marks a data directory as secured.
pub const SECURED_MARKER: &str = "secured";
