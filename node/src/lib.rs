//! The Muster server.
//!
//! - [`startup`]: creates the parts, connects them, and stops them in order. Start reading here.
//! - [`flags`]: the flags.
//! - `api`: the client port, and the service behind `/cluster`.
//! - [`kv`]: the log keyspace: its operations, and the service that runs them.
//! - [`members`]: identity, discovery, gossip, and how this node joins a cluster.
//! - [`peers`]: connections between nodes, for every protocol between them.
//! - [`raft`]: openraft over the storage, and the rules around it: elections, voters, rollback protection.
//! - `ring`: the ring keyspace: its coordinator, its replicas, and how data moves.
//! - [`storage`]: the data on disk: log, state, snapshots.
//! - [`parts`]: a node without its client port.
//! - [`recovery`]: continues from one disk after the majority of the disks was lost.
//! - [`backup`]: writes and restores backups, and reads the snapshot files of etcd.
//! - `metrics`: the text format of `/metrics`.

mod api;
pub mod backup;
pub mod flags;
#[cfg(test)]
mod fuzz;
pub mod kv;
pub mod members;
mod metrics;
pub mod parts;
pub mod peers;
pub mod raft;
pub mod recovery;
pub(crate) mod ring;
mod route;
pub mod startup;
pub mod storage;
mod uptime;
