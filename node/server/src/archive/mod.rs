//! The archive: snapshots, and the committed log between them, in a bucket or a directory. This module reads and writes
//! the objects. `maintenance/archiver` decides what to upload, and `offline/restore` restores it.
//!
//! ```text
//! 0001-CLUSTER-NONCE/                  a timeline: one unbroken run of a cluster's log
//!     keys/SECRET                      the timeline's data key, wrapped with each of the cluster's secrets
//!     manifests/EPOCH-SERIAL           the list of snapshots; the newest one counts, and serves as a heartbeat
//!     snapshots/EPOCH-SERIAL/CHUNK     the state at one log index and the ring, or only the ring (`ring.rs`)
//!     log/SHARD/LAST-FIRST-EPOCH-...   a segment: the committed entries FIRST to LAST
//! ```
//!
//! - No object is ever replaced with different content, so late and repeated uploads are harmless, and the archive
//!   needs no conditional puts. Each leader writes under an *epoch* of its own, which it first commits through Raft.
//! - A restore, a recovery, rolled-back disks or a gap in the log begin a new timeline with a higher number. So does a
//!   rotation of the secret, and only then do two timelines overlap.
//! - Every object is authenticated together with its name, and every segment names the entry before it.
//! - A manifest lists only snapshots that were read back. An object is deleted only after the manifest has dropped it,
//!   unless the store is too full for a manifest.
//! - If two clusters write to one archive, both histories stay restorable, and a person chooses (`catalog.rs`).

mod branch;
mod bucket;
mod catalog;
mod cipher;
mod directory;
mod error;
mod objects;
mod replay;
mod retention;
mod ring;
mod s3;
#[cfg(simulated)]
pub mod simulated;
#[cfg(test)]
mod tests;
mod time_search;
mod timeline;

pub(crate) use branch::Branch;
pub(crate) use bucket::Bucket;
pub(crate) use catalog::{Catalog, Verdict};
pub use error::ArchiveError;
pub use objects::HEARTBEAT_INTERVAL;
pub(crate) use objects::{
    Chunk, LogEnd, Manifest, ManifestDetails, REQUIRED_SILENCE, RestorePoint, SnapshotInfo, UploadId, entry_checksum,
};
pub(crate) use replay::{Replay, ReplayOptions, Target};
pub(crate) use retention::{DropPlan, Expiry, RetentionWindow};
pub(crate) use ring::{RingCopy, RingDetails};
pub(crate) use timeline::{Timeline, last_index_in_shard};
