//! What a server says when it meets the files or the nodes of a release that it cannot work with.
//!
//! A server changes nothing in such a data directory or archive, and never takes it for empty.

/// Describes the releases whose data directories, archives and peer protocol this release refuses.
pub const REFUSED_RELEASES: &str = "release 4.3 or earlier";

/// The way from one of the [`REFUSED_RELEASES`] to this release.
pub const UPGRADE_ADVICE: &str = "To upgrade, run `muster backup` with the old release, stop all its nodes, and restore \
    the backup into empty data directories; see docs/operations/upgrading.md";
