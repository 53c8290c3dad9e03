//! The shared parts of Muster's programs: flags, the log, metrics, and files with certificates or checksums.

pub mod checksum;
#[cfg(feature = "program")]
pub mod flags;
#[cfg(feature = "program")]
pub mod logging;
#[cfg(feature = "program")]
pub mod manual;
#[cfg(feature = "metrics")]
pub mod metrics;
#[cfg(feature = "program")]
pub mod progress;
pub mod rare;
pub mod tls;
