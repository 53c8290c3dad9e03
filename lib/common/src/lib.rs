//! Code shared by Muster's binaries: flag parsing, logging, metrics, data directories, TLS files and backup checksums.

#[cfg(feature = "program")]
pub mod archive;
pub mod checksum;
#[cfg(feature = "data-dir")]
pub mod data_dir;
#[cfg(feature = "fair")]
pub mod fair;
#[cfg(feature = "program")]
pub mod flags;
#[cfg(feature = "program")]
pub mod logging;
#[cfg(feature = "program")]
pub mod manual;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod paths;
#[cfg(feature = "program")]
pub mod progress;
pub mod rate_limit;
#[cfg(feature = "tasks")]
pub mod tasks;
pub mod tls;
pub mod upgrade;
pub mod warnings;
pub mod worker;
