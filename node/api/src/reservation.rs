//! Charges what a request reads to a budget before the store loads it.
//!
//! ```text
//! read ───────────> encode ───────────> send
//! reserve for both copies      keep the size of the response
//! ```
//!
//! A response that does not fit is refused. A stream waits instead, and holds nothing meanwhile.

use std::sync::Arc;

use bytes::Bytes;
use muster_api::quantity::Size;
use muster_listener::{BudgetShare, RemoteAddr, ResponseBudget, TooMuchUnread};
use muster_store::disk::reservation::{self, Reservation};
use muster_store::model::{KeyEvent, ReadError};
use muster_store::state::MAX_RESULTS;
use muster_store::watch::Watcher;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::AppState;

/// Results up to this size need no reservation, so small reads work while the budget is full. The threads that read
/// bound their total.
const FREE_BYTES: usize = 64 << 10;

/// The encoding of a response, which determines its size.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Encoding {
    Json,
    Protobuf,
}

/// One request's part of the budget for responses.
#[derive(Debug)]
pub(crate) struct ResponseReservation {
    share: Mutex<BudgetShare>,
    encoding: Encoding,
    max_value_bytes: usize,
}

/// One read's part of the budget for events. An event must be delivered however large it is, so a read needs capacity
/// only to begin, and may then exceed the budget.
#[derive(Debug)]
struct EventReservation(Mutex<(BudgetShare, Admission)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    Undecided,
    Admitted,
    Refused,
}

impl ResponseReservation {
    pub(crate) fn new(app: &AppState, client: RemoteAddr, encoding: Encoding) -> Arc<Self> {
        let share = Mutex::new(app.response_budget.budget().empty_share(client));
        Arc::new(Self { share, encoding, max_value_bytes: app.max_request_size() })
    }

    /// Runs `reads`, and charges their results to this reservation.
    pub(crate) fn scope<F: Future>(self: &Arc<Self>, reads: F) -> impl Future<Output = F::Output> + use<F> {
        reservation::scope(self.clone(), reads)
    }

    /// Returns whether the results of this many keys would fit now, whatever their values are.
    pub(crate) fn surely_fits(&self, keys: usize) -> bool {
        let bytes = keys.saturating_mul(self.max_value_bytes);
        keys == 0 || (bytes <= MAX_RESULTS && self.share.lock().can_grow(bytes + self.encoded_size(bytes)))
    }

    /// Returns the size of a buffer that is likely to hold the response.
    pub(crate) fn buffer_size(&self) -> usize {
        self.share.lock().amount()
    }

    /// Turns the reservation into a share of exactly `bytes`, once the results are encoded and dropped.
    pub(crate) fn take_share(&self, bytes: usize) -> Result<BudgetShare, TooMuchUnread> {
        let mut share = self.share.lock().take();
        share.try_grow(bytes.saturating_sub(share.amount())).map_err(|_| TooMuchUnread)?;
        share.shrink_to(bytes);
        Ok(share)
    }

    /// Like [`ResponseBudget::try_charge`], but uses the room that is already reserved.
    pub(crate) fn charge_response(&self, response: Bytes) -> Result<Bytes, TooMuchUnread> {
        if !ResponseBudget::is_large_enough_to_charge(response.len()) {
            return Ok(response);
        }
        let share = self.take_share(response.len())?;
        Ok(ResponseBudget::attach_share(response, share))
    }

    fn encoded_size(&self, bytes: usize) -> usize {
        match self.encoding {
            Encoding::Json => bytes / 3 * 4,
            Encoding::Protobuf => bytes,
        }
    }
}

impl Reservation for ResponseReservation {
    fn reserve(&self, bytes: usize) -> Result<(), ReadError> {
        if bytes <= FREE_BYTES {
            return Ok(());
        }
        let mut share = self.share.lock();
        let (encoded, largest) = (self.encoded_size(bytes), share.budget().largest_share());
        if encoded > largest {
            return Err(ReadError::TooLarge(format!(
                "the response would exceed {}, which is the limit for this node's memory; read less at a time",
                Size(largest as u64 >> 20 << 20)
            )));
        }
        // The results and their encoding exist together for a moment. The largest responses have no room for both, so
        // they take most of the budget instead, which lets only one of them run at a time.
        let needed = (bytes + encoded).min(share.budget().current_limit() / 4 * 3).max(encoded);
        let missing = needed.saturating_sub(share.amount());
        share.try_grow(missing).map_err(|_| {
            // Make room at once. Otherwise two reads that each have half of the budget would both fail.
            share.shrink_to(0);
            ReadError::NoMemory
        })
    }
}

impl EventReservation {
    fn new(app: &AppState, client: RemoteAddr, admission: Admission) -> Arc<Self> {
        Arc::new(Self(Mutex::new((app.event_budget.budget().empty_share(client), admission))))
    }
}

impl Reservation for EventReservation {
    fn reserve(&self, bytes: usize) -> Result<(), ReadError> {
        let (share, admission) = &mut *self.0.lock();
        if *admission != Admission::Admitted && !share.can_grow(0) {
            *admission = Admission::Refused;
            return Err(ReadError::NoMemory);
        }
        *admission = Admission::Admitted;
        // Reserve for the events and for their encoding.
        share.force_grow((2 * bytes).saturating_sub(share.amount()));
        Ok(())
    }
}

/// Runs `read` for the next message of a stream, and repeats it until the budget for events has room for its results.
/// The caller must encode and charge the results before it awaits anything else.
pub(crate) async fn read_for_stream<T>(app: &AppState, client: RemoteAddr, mut read: impl AsyncFnMut() -> T) -> T {
    loop {
        let reservation = EventReservation::new(app, client, Admission::Undecided);
        let result = reservation::scope(reservation.clone(), read()).await;
        if reservation.0.lock().1 != Admission::Refused {
            return result;
        }
        app.event_budget.wait_for_capacity(client).await;
    }
}

/// Waits until a watch may have events and the budget has room, and reads a batch, which may be empty. Cancel-safe. The
/// caller must encode and charge the events before it awaits anything else.
pub(crate) async fn read_events(
    app: &AppState,
    client: RemoteAddr,
    watcher: &mut Watcher,
) -> Result<Vec<Arc<KeyEvent>>, ReadError> {
    watcher.wait_until_woken().await;
    app.event_budget.wait_for_capacity(client).await;
    read_events_now(app, client, watcher, false).await
}

/// Like [`read_events`], for a watch that holds a part of a revision, and cannot send it without the rest. If all such
/// watches waited for memory, none would ever release any. So one of them at a time gets an `overdraft`, which it must
/// keep until the revision is complete.
pub(crate) async fn read_rest_of_revision(
    app: &AppState,
    client: RemoteAddr,
    watcher: &mut Watcher,
    overdraft: &mut Option<OwnedSemaphorePermit>,
) -> Result<Vec<Arc<KeyEvent>>, ReadError> {
    watcher.wait_until_woken().await;
    if overdraft.is_none() {
        *overdraft = app.event_budget.wait_for_capacity_or_overdraft(client).await;
    }
    read_events_now(app, client, watcher, overdraft.is_some()).await
}

/// Reads a batch of a watch that is awake. If the budget is full, the batch may be empty, unless `may_exceed` is set.
pub(crate) async fn read_events_now(
    app: &AppState,
    client: RemoteAddr,
    watcher: &mut Watcher,
    may_exceed: bool,
) -> Result<Vec<Arc<KeyEvent>>, ReadError> {
    let admission = if may_exceed { Admission::Admitted } else { Admission::Undecided };
    watcher.read_batch(|| Some(EventReservation::new(app, client, admission))).await
}

/// Describes a transaction that was applied, but whose results could not be read because of `why`.
pub(crate) fn no_results_message(revision: u64, why: &str) -> String {
    // Advice follows a semicolon. It is meant for a read, and would lead to a second write here.
    let why = why.split_once("; ").map_or(why, |(cause, _advice)| cause);
    format!("the transaction was applied at revision {revision}, but has no results ({why}); do not repeat its writes")
}

#[cfg(test)]
mod tests {
    use muster_listener::Budget;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_response_is_refused_before_it_is_read() {
        let budget = Budget::new(32 * MIB);
        let [first, second] = [(); 2].map(|()| ResponseReservation {
            share: Mutex::new(budget.empty_share(None)),
            encoding: Encoding::Json,
            max_value_bytes: MIB,
        });
        assert!(matches!(first.reserve(22 * MIB), Err(ReadError::TooLarge(_))));
        assert!(first.surely_fits(1) && !first.surely_fits(20));
        first.reserve(20 * MIB).unwrap();
        assert!(!second.surely_fits(1));
        assert_eq!((second.reserve(FREE_BYTES), second.reserve(MIB)), (Ok(()), Err(ReadError::NoMemory)));

        let response = first.charge_response(vec![0; 20 * MIB].into()).unwrap();
        assert_eq!(budget.used(), response.len());
        second.reserve(MIB).unwrap();
        drop((response, second));
        assert_eq!(budget.used(), 0);
    }
}
