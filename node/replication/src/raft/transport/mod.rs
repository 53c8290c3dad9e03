//! Carries log entries and snapshots from the leader to its followers, and decides how much log is kept for them.
//!
//! ```text
//! openraft --> network --+--> commit_delay --> replication_stream ==> intake --> openraft on the follower
//!                        +--> snapshot_stream ======================> snapshot_space
//! ```
//!
//! `compaction` purges the log, and thereby decides whether a follower catches up from entries or from a snapshot.
//! `first_snapshot` decides that for a follower with an empty log.

mod absences;
mod commit_delay;
pub(super) mod compaction;
pub(super) mod first_snapshot;
pub(super) mod intake;
pub(super) mod network;
pub(super) mod replication_stream;
pub(super) mod snapshot_space;
pub(super) mod snapshot_stream;
