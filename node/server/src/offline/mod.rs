//! The commands for the data directory of a stopped node, and for archives.

pub mod archive;
pub mod check;
pub mod recovery;
pub mod rejoin;
pub mod restore;
pub mod unfence;
