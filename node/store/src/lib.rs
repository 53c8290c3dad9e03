//! A node's data, in memory and on disk. This crate knows nothing about replication or HTTP. Start reading at
//! [`storage::Storage`], which opens a data directory.
//!
//! # Promises
//!
//! - The log reports an append as done only after its fsync, and never after a failed one.
//! - What a log entry does depends only on the replicated state, so all replicas get the same outcome.
//! - Stored data has checksums. Corrupt data causes an error, never a wrong value.
//! - A data directory that this release cannot read is left untouched.
//!
//! # Files
//!
//! ```text
//! DIR/format, identity.json, ...    small files, which `files::layout` lists
//! DIR/log/                          the Raft log of /kv: segments, and the control file with the vote
//! DIR/state/current                 names the generation in use; a snapshot is received into the next one
//! DIR/state/N/tables/               the LSM tree: the latest rows, and the applied position in the log
//! DIR/state/N/history/              the event log: every change of a key
//! DIR/state/N/values/               the value log: large rows, which the tables and the events point to
//! DIR/ring/log/, DIR/ring/state/    the same for the ring, without a history
//! ```
//!
//! `docs/internals/storage.md` describes the formats, and how each kind of corruption is handled.
//!
//! # Threads
//!
//! Each keyspace has its own log and engine, and so its own set of the threads that are named `log-*` and `state-*` below,
//! apart from the last four.
//!
//! | thread | changes | holds meanwhile |
//! |---|---|---|
//! | `log-writer`, `log-spares` | the log's segments and its control file | nothing: others only queue jobs |
//! | the applier: Raft's task, or the ring's batch writer | the memtable; appends events and values | `applier`, or `committing` |
//! | `state-flush` | adds tables to level 0, after an fsync of their events and values | nothing: it is the only one |
//! | `state-sync` | nothing; fsyncs events and values early | |
//! | `state-merge` | replaces tables, to keep the levels within their sizes | `LockedLevels` |
//! | `snapshot-in` | fills a new generation, which no other thread uses yet | |
//! | a blocking task of the node | installs a generation; moves the start of the history, and then deletes older segments | `applier`, apart from the deletion |
//! | a blocking task of the healer | overwrites a corrupt value | `restoring` |
//! | `state-garbage` | replaces tables, to free garbage | `merge_schedule`, and `LockedLevels` for each merge |
//! | `state-tidy` | replaces value files with packed ones | `last_collection` |
//! | `state-count` | the key counters, in memory | `recounting` |
//! | `state-measure` | the figures of the disk monitor | |
//!
//! - A job makes its plan while it holds its lock. If it cannot, the plan names its generation, and the job checks that
//!   under the lock.
//! - Readers take no such lock. They keep a view of the files, and a file is deleted only after its last view is gone.
//! - The random tests run these jobs in an order that a seed decides, and can switch between them before every lock. So use
//!   the locks of [`threads`].
//!
//! # Modules
//!
//! Each module imports only from the modules below it in this list:
//!
//! - [`datadir`]: the state of the data directory, and the node's identity.
//! - [`storage`]: an open data directory, and the threads that maintain it.
//! - [`ring`]: the records of the ring keyspace.
//! - [`integrity`]: the scrub, and the salvage of a corrupt log.
//! - [`watch`]: cursors into the history of `/kv`.
//! - [`state`]: the state machine of `/kv`: applies entries, serves reads, and sends and receives snapshots.
//! - `engine`: an LSM tree with its event log and its value log, and their background work.
//! - `event_log`: the files of the history.
//! - [`rows`]: the encoding of the rows of `/kv`.
//! - [`values`]: the value log.
//! - `format`: the format version of the data directory.
//! - [`log`]: the write-ahead log.
//! - [`options`]: how to open a data directory.
//! - [`disk`]: watches the free space, and schedules reads on blocking threads.
//! - [`corruption`]: remembers which files are corrupt.
//! - [`error`]: the errors of both keyspaces.
//! - [`trace`]: records the key of a request and where it spends its time.
//! - [`model`]: commands, transactions, users and retry sessions, as plain values.
//! - [`memory`]: fits caches and budgets to the memory limit.
//! - [`threads`]: threads and their locks.
//! - [`files`]: durable files.
#![cfg_attr(
    test,
    allow(clippy::unwrap_used, clippy::expect_used, reason = "clippy does not take the fuzz targets for tests")
)]

pub mod corruption;
pub mod datadir;
pub mod disk;
mod engine;
pub mod error;
mod event_log;
pub mod files;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod integrity;
pub mod log;
pub mod memory;
pub mod model;
pub mod options;
pub mod ring;
pub mod rows;
pub mod state;
pub mod storage;
pub mod threads;
pub mod trace;
pub mod values;
pub mod watch;
