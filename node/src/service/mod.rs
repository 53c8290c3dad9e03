//! What clients can ask for, independent of the wire protocol: keys, watches, locks, the ring and backups.

pub(crate) mod backup;
pub(crate) mod etcd;
pub(crate) mod identity;
pub(crate) mod inventory;
pub mod kv;
pub mod lock;
pub(crate) mod ring;
