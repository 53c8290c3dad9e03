//! What a server needs from the operating system: file descriptors, a protected data directory, and clear I/O errors.

pub(crate) mod files;
pub(crate) mod io_cause;
pub(crate) mod locked_dir;
pub(crate) mod private;
pub(crate) mod secured;
