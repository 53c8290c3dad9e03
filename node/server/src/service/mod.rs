//! What clients can ask for through either API: keys, watches, locks, the ring and backups.

pub mod backup;
pub mod etcd;
pub mod identity;
pub mod inventory;
pub mod kv;
pub mod lock;
pub mod lock_limit;
pub mod ring;
