//! Reads the deadlines of the keys with a TTL. They are only on disk, so these keys take no memory.

use std::num::NonZeroU64;
use std::time::Duration;

use super::{State, read};
use crate::error::StateError;
use crate::model::LeaseId;
use crate::model::lessor::LiveLease;
use crate::rows;

/// A position in the index of deadlines: a log time in milliseconds, and the lease that may expire after that time.
pub type KeyDeadline = (u64, LeaseId);

/// Returns the position before all leases with this deadline.
pub fn start_of_deadline(log_time_ms: u64) -> KeyDeadline {
    (log_time_ms, LeaseId(NonZeroU64::MIN))
}

impl State {
    /// Returns up to `limit` deadlines from `from` on, that are before the log time `before_ms`. Blocks.
    pub fn read_key_deadlines(
        &self,
        from: KeyDeadline,
        before_ms: u64,
        limit: usize,
    ) -> Result<Vec<KeyDeadline>, StateError> {
        let generation = self.current_generation();
        let range = rows::deadline_row_name(from)..rows::deadline_row_name(from.max(start_of_deadline(before_ms)));
        let deadlines = generation.engine()?.snapshot().scan_range(&range).take(limit).map(|row| {
            let (name, _) = row?;
            rows::parse_deadline_row_name(&name).ok_or_else(|| generation.corrupt_row_error(&name))
        });
        deadlines.collect()
    }

    /// Returns the times of each lease that belongs to a key with a TTL, unless its deadline is before `log_time_ms`.
    /// Blocks.
    pub fn read_live_key_leases(
        &self,
        ids: &[LeaseId],
        log_time_ms: u64,
    ) -> Result<Vec<Option<LiveLease>>, StateError> {
        let generation = self.current_generation();
        let snapshot = generation.engine()?.snapshot();
        let read = |id: &LeaseId| {
            let lease = read::read_lease(&generation, &snapshot, *id)?;
            Ok(lease.filter(|lease| lease.is_key_ttl && lease.deadline_ms() >= log_time_ms).map(|lease| LiveLease {
                ttl: Duration::from_millis(lease.ttl_ms),
                remaining: Duration::from_millis(lease.ttl_ms.min(lease.deadline_ms() - log_time_ms)),
                is_logged: true,
            }))
        };
        ids.iter().map(read).collect()
    }
}
