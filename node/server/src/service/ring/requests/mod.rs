//! Serves clients: reads and writes of single keys, listings, and scans of all records.

pub(super) mod coordinator;
pub(super) mod list;
pub(super) mod running;
pub(super) mod scan;
pub(super) mod tokens;
