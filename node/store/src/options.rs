//! The options with which a data directory is opened.

use std::sync::Arc;
use std::time::Duration;

use crate::disk::DISK_RESERVE_BYTES;
use crate::memory;

/// The size from which a row counts as large in the formats. The encoding of stubs and the digest depend on this number, so
/// it must never change.
pub(crate) const LARGE_ROW_BYTES: usize = if cfg!(simulated) { 48 } else { 2 << 10 };

/// How to open a data directory.
#[derive(Debug, Clone)]
pub struct StorageOptions {
    /// Bytes of the cache for the state (`--cache-size`).
    pub cache_bytes: u64,
    /// Size of a log segment.
    pub segment_bytes: u64,
    /// The disk counts as full when the file system has less free space than this.
    pub reserve_bytes: u64,
    /// The sizes at which the store changes its behavior.
    pub thresholds: &'static Thresholds,
    /// An open [`Storage`](crate::storage::Storage) sets this for its parts.
    pub reservation: Reservation,
}

/// Keeps this process from reusing a data directory. Each log and engine holds it until its files are closed, which can
/// be long after the storage was dropped if a read hangs.
pub(crate) type Reservation = Option<Arc<tokio::sync::OwnedMutexGuard<()>>>;

impl Default for StorageOptions {
    fn default() -> Self {
        Self {
            // The default of `--cache-size`. The memory is allocated gradually as the cache fills.
            cache_bytes: memory::CACHE.bytes() as u64,
            // Under full load a segment lasts about two seconds, so the few milliseconds per switch are negligible.
            segment_bytes: 16 << 20,
            reserve_bytes: DISK_RESERVE_BYTES,
            thresholds: if cfg!(simulated) { &Thresholds::SIMULATED } else { &Thresholds::PRODUCTION },
            reservation: None,
        }
    }
}

/// The sizes at which the store changes its behavior. None of them affects a format, or the result of a request.
///
/// Only this crate's tests can set them. They scale them down, so that a small store crosses them all.
#[derive(Debug, Clone)]
pub struct Thresholds {
    /// The minimum size of a memtable. The minimum is small, so that a node with little data uses little memory.
    pub(crate) min_memtable_bytes: u64,
    /// The target size of a table.
    pub(crate) table_bytes: u64,
    /// The size of a block of a table, before its compression.
    pub(crate) block_bytes: u32,
    /// The number of runs in level 0 that triggers a merge. In a measurement that overwrote 400 MB, the write amplification
    /// was 7.1 with 8 runs and 4.6 with 16. More runs would slow down reads.
    pub(crate) l0_runs: u8,
    /// How many times as large a level may be as the level above it. The first level below level 0 may have
    /// [`Self::l0_runs`] tables.
    pub(crate) level_ratio: f32,
    /// The bytes that a flush or a merge writes between pauses. A disk writes this much in a few milliseconds at most.
    pub(crate) throttle_step_bytes: usize,
    /// The minimum amount of garbage that justifies a merge.
    pub(crate) min_garbage_bytes: u64,
    /// While writes continue, how long garbage is left to the regular merges.
    pub(crate) garbage_delay: Duration,
    /// While writes continue, the pause after a merge of garbage, as a multiple of the time that it took.
    pub(crate) merge_pause_factor: u32,
    /// A scan looks for a dead range after this many consecutive deleted rows, which cost about as much as a seek.
    pub(crate) rows_per_seek: usize,
    /// How often one flush splits a dead range. The rest of the range is forgotten, since it is filling up with live rows.
    pub(crate) dead_range_splits: usize,
    /// The minimum size of a *large* row, which always goes into the value log.
    pub(crate) large_row_bytes: usize,
    /// The minimum size of a *medium* row, which goes into the value log only while the store has more than
    /// [`Self::small_store_keys`]. In the tree, it shares a block with its neighbors, which makes listings faster. But the
    /// merges of a large tree would write it about ten times.
    pub(crate) medium_row_bytes: usize,
    /// The most keys with which medium rows stay in the tree.
    pub(crate) small_store_keys: u64,
    /// The target size of a value file. Files are small enough that the garbage collector can rewrite one within the disk reserve
    /// when the disk is full.
    pub(crate) value_file_bytes: u64,
    /// The most pointers that one pass of a search for live values keeps in memory. Two million pointers use 32 MiB.
    pub(crate) value_pointers: usize,
    /// The pause between two collections of values, as a multiple of the time that the last search for live values
    /// took. The pause is skipped if space is needed.
    pub(crate) collection_pause_factor: u32,
    /// The target size of a segment of the history. A compaction may leave up to one segment of old events.
    pub(crate) history_segment_bytes: u64,
    /// The number of bytes to read from the event log at a time. A watch with a stalled client keeps this much in memory.
    pub(crate) event_batch_bytes: usize,
    /// The size of the first read for one event. Nearly all events fit, and a longer one needs more reads.
    pub(crate) event_read_bytes: u64,
    /// A batch of the applier that is larger than this is committed before the next entry, to bound memory use.
    pub(crate) batch_bytes: usize,
    /// A delete continues in bulk after this many keys. For fewer, the extra flush would cost more than it saves.
    pub(crate) bulk_delete_keys: usize,
    /// The memory for the rows of one part of a bulk delete, which is enough for about 100,000 short keys. Each part becomes a table, so with
    /// smaller parts the delete would have to wait for merges.
    pub(crate) bulk_part_bytes: usize,
    /// The memory of each sort in a restore. Two sorts collect rows at a time, and three for a snapshot of etcd.
    pub(crate) sort_buffer_bytes: usize,
    /// A scan reads this many rows in the time of one point read.
    pub(crate) rows_per_lookup: usize,
    /// The initial number of keys that one key counter spans. Scanning them takes about a millisecond.
    pub(crate) span_keys: i64,
    /// The memory limit of the key counters. It is reached at about ten million keys, and from then on the spans grow.
    pub(crate) counter_bytes: usize,
    /// Scanning one key takes about as long as reading this many bytes of events.
    pub(crate) event_bytes_per_key: u64,
    /// The minimum number of adjacent empty spans that a scan skips. Fewer are not worth another seek.
    pub(crate) min_skipped_spans: u64,
    /// The most boundaries in a digest. More would locate a difference more precisely, but make the digest larger.
    pub(crate) digest_boundaries: usize,
    /// How long an owner in the ring remembers a write, to recognize its retries.
    pub(crate) ring_write_retention: Duration,
}

impl Thresholds {
    const PRODUCTION: Self = Self {
        min_memtable_bytes: 2 << 20,
        table_bytes: 64 << 20,
        block_bytes: 4 << 10,
        l0_runs: 16,
        level_ratio: 10.0,
        throttle_step_bytes: 512 << 10,
        min_garbage_bytes: 4 << 20,
        garbage_delay: Duration::from_secs(30),
        merge_pause_factor: 20,
        rows_per_seek: 32,
        dead_range_splits: 64,
        large_row_bytes: LARGE_ROW_BYTES,
        medium_row_bytes: 512,
        small_store_keys: 1 << 17,
        value_file_bytes: 8 << 20,
        value_pointers: memory::VALUE_POINTERS.unscaled / 16,
        collection_pause_factor: 50,
        history_segment_bytes: 4 << 20,
        event_batch_bytes: 128 << 10,
        event_read_bytes: 4 << 10,
        batch_bytes: 1 << 20,
        bulk_delete_keys: 8_192,
        bulk_part_bytes: memory::BULK_DELETE_PART.unscaled,
        sort_buffer_bytes: 8 << 20,
        rows_per_lookup: 16,
        span_keys: 1_024,
        counter_bytes: 1 << 20,
        event_bytes_per_key: 1 << 10,
        min_skipped_spans: 4,
        digest_boundaries: 1_024,
        ring_write_retention: muster_ring_core::recent::RETENTION,
    };

    /// A simulated cluster writes only a few kilobytes.
    const SIMULATED: Self = Self {
        rows_per_seek: 2,
        medium_row_bytes: 43,
        value_file_bytes: 8 << 10,
        collection_pause_factor: 0,
        history_segment_bytes: 16 << 10,
        event_read_bytes: 256,
        bulk_delete_keys: 2,
        sort_buffer_bytes: 128,
        rows_per_lookup: 1,
        span_keys: 1,
        min_skipped_spans: 1,
        ring_write_retention: muster_ring_core::recent::MAX_REQUEST,
        ..Self::PRODUCTION
    };

    /// For the unit tests. Only the tree keeps its sizes, so that a test decides when a memtable is flushed.
    #[cfg(test)]
    pub(crate) const SMALL: Self = Self {
        min_garbage_bytes: 64 << 10,
        merge_pause_factor: 0,
        rows_per_seek: 2,
        dead_range_splits: 3,
        large_row_bytes: 256,
        medium_row_bytes: 43,
        small_store_keys: 3,
        value_file_bytes: 8 << 10,
        value_pointers: 16,
        collection_pause_factor: 0,
        history_segment_bytes: 16 << 10,
        event_batch_bytes: 256,
        event_read_bytes: 256,
        batch_bytes: 256,
        bulk_delete_keys: 2,
        bulk_part_bytes: 4 << 10,
        sort_buffer_bytes: 512,
        rows_per_lookup: 1,
        span_keys: 1,
        counter_bytes: 1 << 10,
        event_bytes_per_key: 16 << 10,
        min_skipped_spans: 1,
        digest_boundaries: 16,
        ..Self::PRODUCTION
    };
}

#[cfg(test)]
impl StorageOptions {
    /// Returns options with which a hundred kilobytes can pass through all levels of the tree. They vary with `seed`.
    pub(crate) fn tiny(seed: u64) -> Self {
        let thresholds = Thresholds {
            min_memtable_bytes: 2 << 10,
            table_bytes: 4 << 10,
            block_bytes: 512,
            l0_runs: [4, 1, 1, 2, 3, 2, 2][seed as usize % 7],
            level_ratio: 1.2,
            throttle_step_bytes: 2 << 10,
            min_garbage_bytes: 2 << 10,
            garbage_delay: Duration::ZERO,
            small_store_keys: 60,
            value_pointers: 500,
            ..Thresholds::SMALL
        };
        Self { cache_bytes: 64 << 10, thresholds: Box::leak(Box::new(thresholds)), ..Self::small() }
    }

    /// Returns the options of the unit tests.
    pub(crate) fn small() -> Self {
        Self {
            cache_bytes: 1 << 20,
            segment_bytes: 64 << 10,
            reserve_bytes: 0,
            thresholds: &Thresholds::SMALL,
            reservation: None,
        }
    }
}
