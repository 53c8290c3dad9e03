//! What clients can ask for, independent of the wire protocol: keys, watches, locks, the ring and backups.

pub mod backup;
pub mod etcd;
pub mod identity;
pub mod inventory;
pub mod kv;
pub mod lock;
pub mod ring;
