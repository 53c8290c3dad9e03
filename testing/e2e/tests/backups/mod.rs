//! Backups, the archive, restores and recoveries.

mod archive;
mod files;
mod from_4_3;
mod lost_slots;
pub(crate) mod recovery;
mod restore;
mod takeovers;
