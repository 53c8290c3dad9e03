//! Lets a request pay for the results of its reads before they are loaded.
//!
//! The budgets belong to the client port, so a request lends its [`Reservation`] to the store with [`scope`]. Reads
//! outside a scope are the node's own, and are not charged.

use std::fmt::Debug;
use std::sync::Arc;

use crate::model::ReadError;

tokio::task_local! {
    static CURRENT: Arc<dyn Reservation>;
}

/// A request's part of a memory budget.
pub trait Reservation: Debug + Send + Sync {
    /// Makes room for results of `bytes` in total. A read that starts over reuses the room that it already has.
    ///
    /// # Errors
    /// [`ReadError::NoMemory`] if the budget is full now, and [`ReadError::TooLarge`] if the results can never fit.
    fn reserve(&self, bytes: usize) -> Result<(), ReadError>;
}

/// Runs `reads`, and charges their results to `reservation`.
pub fn scope<F: Future>(reservation: Arc<dyn Reservation>, reads: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(reservation, reads)
}

/// Returns the reservation of the enclosing [`scope`].
pub fn current() -> Option<Arc<dyn Reservation>> {
    CURRENT.try_with(Arc::clone).ok()
}
