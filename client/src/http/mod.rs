//! The client, and everything that the crate exports from it.

mod builder;
mod client;
mod clock;
mod credentials;
mod environment;
mod error;
mod operations;
mod race;
mod registry;
mod routing;
mod transport;
mod url_check;

pub use builder::Builder;
pub use client::Client;
pub use credentials::{Credentials, Login};
pub use error::{Error, FailedAttempt, Retry};
pub use muster_common::tls::Source;
pub use operations::backup::{BackupError, BackupOptions};
pub use operations::cache::{Cache, CacheBuilder, CacheError, Change, Changes, Snapshot};
pub use operations::cluster::Admin;
pub use operations::forward::{Headers, RawResponse};
pub use operations::history::HistoryBuilder;
pub use operations::lease::Lease;
pub use operations::list::{List, ListBuilder};
pub use operations::lock::{Election, Lock, LockBuilder};
pub use operations::read::{Entry, Get, ReadInfo};
pub use operations::registration::{Registration, RegistrationBuilder, RegistrationStatus};
pub use operations::ring::{RingClient, RingConsistency, RingContext, RingEntry, RingGet, RingWrite, RingWriteResult};
pub use operations::ring_list::{RingList, RingPage};
pub use operations::update::{Increment, Update};
pub use operations::watch::{Watch, WatchBuilder};
pub use operations::write::{Delete, DeletePrefix, Put, Txn};
pub use registry::{RecordOutcome, Registry};
pub use url_check::UrlCheck;
