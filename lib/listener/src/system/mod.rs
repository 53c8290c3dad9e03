//! What a server needs from the operating system: file descriptors, and a protected data directory.

pub(crate) mod files;
pub(crate) mod private;
pub(crate) mod secured;
