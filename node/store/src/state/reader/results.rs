//! Charges results to the request's [`Reservation`] before they are loaded.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::{KeyRow, Reader, RevisionView};
use crate::disk::reservation::Reservation;
use crate::model::{ReadError, Versioned};

/// The memory of a result, apart from its key and its value.
pub(super) const RESULT_OVERHEAD: usize = 128;
/// The reservation grows in steps of this size, and the first step is free.
const STEP_BYTES: usize = 4 << 10;

/// The size of the results that a reader's caller holds, and of the rows that its scans have read ahead.
#[derive(Debug, Default)]
pub(super) struct HeldResults {
    reservation: Option<Arc<dyn Reservation>>,
    bytes: AtomicUsize,
}

impl HeldResults {
    pub(super) fn add(&self, bytes: usize) -> Result<(), ReadError> {
        let Some(reservation) = &self.reservation else { return Ok(()) };
        let before = self.bytes.fetch_add(bytes, Relaxed);
        let needed = (before + bytes).next_multiple_of(STEP_BYTES);
        if needed > before.next_multiple_of(STEP_BYTES).max(STEP_BYTES) { reservation.reserve(needed) } else { Ok(()) }
    }

    /// Records that `bytes` were freed. The reservation keeps its size, and later results reuse the room.
    pub(super) fn remove(&self, bytes: usize) {
        let _: Result<_, _> = self.bytes.try_update(Relaxed, Relaxed, |held| Some(held.saturating_sub(bytes)));
    }
}

impl Reader {
    /// Charges the reader's results to `reservation`.
    pub fn with_reservation(self, reservation: Option<Arc<dyn Reservation>>) -> Self {
        Self { held: HeldResults { reservation, bytes: AtomicUsize::new(0) }, ..self }
    }
}

impl KeyRow<'_> {
    /// Reads the key for a response, with or without its value. Blocks.
    ///
    /// # Errors
    /// Also if the reader's reservation has no room for the key.
    pub fn read_result(&self, with_value: bool) -> Result<Versioned, ReadError> {
        self.reader.held.add(RESULT_OVERHEAD + self.key.len() + if with_value { self.value_len() } else { 0 })?;
        if with_value { self.read() } else { Ok(self.without_value()) }
    }
}

impl RevisionView<'_> {
    /// Records that the caller has dropped a result, whose key and value had this many bytes.
    pub fn forget_result(&self, bytes: usize) {
        self.reader.held.remove(RESULT_OVERHEAD + bytes);
    }
}
