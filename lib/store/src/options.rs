//! The options with which a data directory is opened.

use crate::disk::DISK_RESERVE_BYTES;

/// How to open a data directory.
#[derive(Debug, Clone)]
pub struct StorageOptions {
    /// Bytes of the cache for the state (`--cache-size`).
    pub cache_bytes: u64,
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// The disk counts as full when the file system has less free space than this.
    pub reserve_bytes: u64,
}

impl Default for StorageOptions {
    fn default() -> Self {
        Self {
            // The default of `--cache-size`. The memory is allocated gradually as the cache fills.
            cache_bytes: 64 << 20,
            // Under full load a segment lasts about two seconds, so the few milliseconds per switch are negligible.
            segment_bytes: 16 << 20,
            reserve_bytes: DISK_RESERVE_BYTES,
        }
    }
}
