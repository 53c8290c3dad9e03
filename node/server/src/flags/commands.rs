//! The commands that `muster-node` runs instead of the server.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use muster_api::quantity::Span;
use muster_common::archive::{AgeFlags, ArchiveCommand, PointFlags, PurposeFlags};
use muster_common::settings::Location;
use uuid::Uuid;

/// Commands for the data directory of a stopped node, and for archives.
#[derive(Subcommand, Debug, Clone)]
pub enum NodeCommand {
    /// Rebuilds a cluster from one surviving disk after a majority of the voters lost their disks. Writes may be lost
    ///
    /// Stop the node first. Without --confirm, this command changes nothing: it shows what is on the disk and what
    /// would be lost, so that you can compare the surviving disks. With --confirm, the node becomes the only voter of a
    /// new cluster that holds this disk's data. That needs --replace or --isolated. Read docs/operations/recovery.md.
    Recover(Recover),
    /// After `recover` on another disk, prepares this survivor to join the new cluster
    ///
    /// The node's copy of /kv moves into a subdirectory, and is no longer used. The node keeps its ring data, and hands
    /// it over once it has joined.
    Rejoin(Rejoin),
    /// Undoes a mistaken takeover on this fenced node. Stop the cluster that has taken over first
    ///
    /// The node keeps all its data, and serves its cluster again at its next start. Read "Undoing a takeover" in
    /// docs/operations/losing-a-site.md.
    Unfence,
    /// Fills an empty data directory from a backup, an archive or an etcd snapshot
    ///
    /// Restore the same file on one node or on all of them, and start the nodes with their usual flags. They bootstrap
    /// one new cluster with the data of the file. A backup or an archive needs --replace, --clone or --isolated. Read
    /// docs/operations/backup.md.
    Restore(Restore),
    /// Reads all data of a stopped node and reports any corruption. Changes nothing
    Check,
    /// Rehearses a restore from an archive or an etcd snapshot, in TMPDIR
    Verify(Verify),
    /// Inspects an archive
    Archive {
        /// Print lines of JSON
        #[arg(long)]
        json: bool,
        /// How long to wait for the store.
        #[command(flatten)]
        store: StoreFlags,
        /// What to do.
        #[command(subcommand)]
        command: ArchiveCommand,
    },
}

/// The arguments of `rejoin`.
#[derive(Args, Debug, Clone, Copy, Default)]
pub struct Rejoin {
    /// Continue even if the other voters have no quorum without this node, because `recover` has replaced their cluster
    #[arg(long)]
    pub even_if_no_quorum: bool,

    /// Continue even if this node is the only voter of its cluster, so that no other node may have its data
    #[arg(long)]
    pub even_if_only_copy: bool,
}

/// The arguments of `restore`.
#[derive(Args, Debug, Clone, Default)]
pub struct Restore {
    /// An archive, a file from `muster backup` or `etcdctl snapshot save`, or - to read a backup from standard input
    #[arg(value_name = "SOURCE")]
    pub file: PathBuf,

    /// The point of an archive to restore.
    #[command(flatten)]
    pub point: PointFlags,

    /// How long to wait for an archive.
    #[command(flatten)]
    pub store: StoreFlags,

    /// For an archive without encryption: let nodes with a secret serve its data, although it could be forged
    #[arg(long)]
    pub allow_unauthenticated: bool,

    /// For a corrupt archive: use an older manifest, snapshot or copy of the ring, although it may lack writes
    #[arg(long)]
    pub allow_older_copy: bool,

    /// Skip the ring's data if it is too large for one node. `muster import --ring FILE` adds it later
    #[arg(long)]
    pub without_ring: bool,

    /// What the restored cluster is.
    #[command(flatten)]
    pub purpose: PurposeFlags,

    /// Quarantine the ring data of a node that is waiting to rejoin its cluster, which may need that data
    #[arg(long)]
    pub abandon_data: bool,
}

/// The arguments of `verify`.
#[derive(Args, Debug, Clone)]
pub struct Verify {
    /// The archive (s3://BUCKET/PATH or a directory), or the snapshot
    pub(crate) url: Location,

    /// The point to restore.
    #[command(flatten)]
    pub(crate) point: PointFlags,

    /// When the archive counts as dead.
    #[command(flatten)]
    pub(crate) age: AgeFlags,

    /// How long to wait for the store.
    #[command(flatten)]
    pub(crate) store: StoreFlags,
}

/// The flag of all commands that read an archive.
#[derive(Args, Debug, Clone, Copy, Default)]
pub struct StoreFlags {
    /// How long to keep retrying while the archive's bucket makes no progress [default: 5m]
    #[arg(long, value_name = "DURATION")]
    pub(crate) timeout: Option<Span>,
}

/// The arguments of `recover`.
#[derive(Args, Debug, Clone, Default)]
pub struct Recover {
    /// Perform the recovery. CLUSTER_ID is the current cluster id, which this command prints when it is run without
    /// this flag.
    #[arg(long, value_name = "CLUSTER_ID")]
    pub confirm: Option<Uuid>,

    /// The new cluster replaces the old one. Clients and registries follow it. Old nodes that hear of it are fenced, and
    /// join it after `rejoin`. The node does not start to serve while it reaches a leader of the old cluster.
    #[arg(long, conflicts_with = "isolated")]
    pub replace: bool,

    /// Replace no cluster, and only make this copy of a data directory readable. Its node ignores --peer,
    /// --registry-address, --join and --archive. This also works on quarantined ring files in DIR/ring.
    #[arg(long)]
    pub isolated: bool,

    /// Recover even if something responds at the last known address of another member. Use this only if that address
    /// now belongs to a different program.
    #[arg(long)]
    pub even_if_reached: bool,

    /// If the log is corrupt, also apply the intact entries after the lost ones. This keeps more writes, but the result
    /// may be a state that never existed.
    #[arg(long)]
    pub keep_later_entries: bool,
}
