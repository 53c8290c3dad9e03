//! Commands that move data into and out of a cluster.

pub(crate) mod archive;
pub(crate) mod backup;
pub(crate) mod export;
pub(crate) mod import;
