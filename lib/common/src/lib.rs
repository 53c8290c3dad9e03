//! What the node, the registry and the command line share: flags, the log, and files with certificates or checksums.

pub mod checksum;
#[cfg(feature = "program")]
pub mod flags;
#[cfg(feature = "program")]
pub mod logging;
pub mod tls;
