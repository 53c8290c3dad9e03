//! Verifies the files of a keyspace, and saves what is intact in a corrupt log.

pub(crate) mod offline;
pub mod salvage;
pub mod scrub;
