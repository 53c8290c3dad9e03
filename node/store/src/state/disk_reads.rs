//! Reads and scans the state on the threads of [`DiskReads`]. A small read of data that is in memory stays on its
//! caller's thread, because waking another one would cost more than the read.

use std::sync::Arc;

use super::{Reader, ScanBudget, State};
use crate::disk::reads::{DiskReadable, DiskReads};
use crate::disk::reservation;
use crate::engine::TableAccess;
use crate::model::{ReadError, Versioned};
use crate::trace::{self, Phase};

/// How many bytes a scan may read on a point-read thread, which it borrows when all scan threads are busy. A scan that
/// needs more starts over on a scan thread.
const SHORT_SCAN: i64 = 64 << 10;
/// The same while other reads wait for such a thread. Otherwise a flood of scans would queue there, ahead
/// of its client's small reads.
const TINY_SCAN: i64 = 4 << 10;
/// The same on the caller's thread. It takes a few dozen microseconds, which a larger scan loses.
const IN_MEMORY_SCAN: i64 = 16 << 10;

impl State {
    /// Runs `read` on a snapshot that never touches the disk. Returns `None` if the read needs the disk, is large, or
    /// fails for any other reason.
    pub(super) fn read_if_in_memory<T>(&self, read: impl FnOnce(&Reader) -> Result<T, ReadError>) -> Option<T> {
        let reader = self.reader_with(TableAccess::CacheOnly).ok()?;
        read(&reader.with_budget(ScanBudget::new(IN_MEMORY_SCAN)).with_reservation(reservation::current())).ok()
    }
}

impl DiskReadable for State {
    type Found = (Option<Versioned>, u64);

    fn read_key(&self, key: &[u8]) -> Result<Self::Found, ReadError> {
        self.get(key)
    }

    fn size_of((found, _): &Self::Found) -> usize {
        found.as_ref().map_or(0, |found| found.value.len())
    }
}

impl DiskReads<State> {
    /// Runs `read` on a snapshot, without a timeout. `read` may be called three times, because a scan that needs the disk or
    /// turns out to be long is restarted on another thread. It must not block by itself. Dropping the future cancels the scan. The results are charged to the
    /// [current reservation](reservation::scope).
    pub async fn scan<T: Send + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<T, ReadError> {
        if let Some(result) = self.state.read_if_in_memory(&read) {
            return Ok(result);
        }
        let _phase = trace::enter_phase(Phase::DiskRead);
        let read = Arc::new(read);
        let attempt = |permit, bytes| {
            let read = read.clone();
            let budget = ScanBudget::new(bytes);
            let reservation = reservation::current();
            async move {
                let _cancel = CancelOnDrop(budget.clone());
                let read = move |state: &State| {
                    read(&state.reader_with(TableAccess::Caching)?.with_budget(budget).with_reservation(reservation))
                };
                self.run_on_blocking_thread(permit, read).await
            }
        };
        if self.scans.is_exhausted() {
            let permit = self.batches.acquire().await;
            let bytes = if self.batches.waiter_count() > 0 { TINY_SCAN } else { SHORT_SCAN };
            match attempt(permit, bytes).await {
                Err(ReadError::Interrupted) => {}
                result => return result,
            }
        }
        attempt(self.scans.acquire().await, i64::MAX).await
    }
}

struct CancelOnDrop(ScanBudget);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
