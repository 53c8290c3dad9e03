//! Backpressure for large responses, which are sent in pieces and charged to a budget until the client has read them.
//!
//! actix copies each piece of a body into a buffer and keeps it until the client has read it. A client that does not
//! read therefore holds the memory of its response plus one piece. The budget bounds this across all clients.
//!
//! - A single response that does not fit is rejected before it starts.
//! - A streaming response is never rejected, but waits for capacity instead. If its client stops reading, the stream is
//!   [closed](ResponseBudget::wait_for_stall_timeout).
//! - Bytes that many streams send are [shared](ResponseBudget::charge_shared_buffer_once) and counted only once.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::web::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::{Budget, BudgetShare, Ceiling, RemoteAddr};

/// Bodies larger than this are charged to the budget and sent in pieces of this size. actix copies each piece, so
/// larger pieces would dominate a connection's memory use.
const PIECE_BYTES: usize = 64 * 1024;
/// Messages up to this size are not charged to the budget, because the limit on concurrent calls already bounds their
/// total memory.
const MAX_UNCHARGED_BYTES: usize = 4 * 1024;
/// How long a client may leave a stream unread before it is closed. [`SHORT_STALL_TIMEOUT`] applies instead while the
/// budget is nearly used up.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
const SHORT_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The initial delay of the exponential backoff with which a stream polls for free budget. Polling is cheaper than
/// waking thousands of streams whenever a message is freed.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// One message of a stream, as a list of buffers. Large buffers may be shared with other streams.
pub type MessageParts = Vec<Bytes>;

/// The budget for large responses that clients have not read yet, across all connections. Clones share the budget.
#[derive(Debug, Clone)]
pub struct ResponseBudget {
    budget: Budget,
    overdraft: Arc<Semaphore>,
}

/// Clients have left too many responses unread. The request is valid and may be retried shortly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooMuchUnread;

impl ResponseBudget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self::under(&Ceiling::default(), limit)
    }

    /// Like [`Self::new`], for a budget that shares `ceiling`.
    pub fn under(ceiling: &Ceiling, limit: usize) -> Self {
        Self { budget: Budget::under(ceiling, limit, 1), overdraft: Arc::new(Semaphore::new(1)) }
    }

    /// The budget, in bytes.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Checks that a body of about this size would fit now, before the caller builds it.
    ///
    /// # Errors
    /// When the body would not fit.
    pub fn check_capacity(&self, client: RemoteAddr, bytes: usize) -> Result<(), TooMuchUnread> {
        let fits = bytes <= PIECE_BYTES || self.budget.has_capacity(client, bytes);
        if fits { Ok(()) } else { Err(TooMuchUnread) }
    }

    /// Builds a body that is charged to the budget. Bodies of up to 64 KiB are not charged.
    ///
    /// # Errors
    /// When the body does not fit the budget now.
    pub fn try_build_body(&self, client: RemoteAddr, bytes: Bytes) -> Result<BoxBody, TooMuchUnread> {
        Ok(if bytes.len() <= PIECE_BYTES {
            BoxBody::new(bytes)
        } else {
            Self::body_from_charged_bytes(self.try_charge(client, bytes)?)
        })
    }

    /// Builds a body from bytes that are already charged to the budget. The body is sent in pieces.
    pub fn body_from_charged_bytes(bytes: Bytes) -> BoxBody {
        BoxBody::new(PiecewiseBody { left: bytes })
    }

    /// Charges `bytes` to the budget, and returns an equal buffer that releases the charge when its last slice is
    /// dropped. Small buffers are not charged.
    ///
    /// # Errors
    /// When the bytes do not fit the budget now.
    pub fn try_charge(&self, client: RemoteAddr, bytes: Bytes) -> Result<Bytes, TooMuchUnread> {
        if bytes.len() <= MAX_UNCHARGED_BYTES {
            return Ok(bytes);
        }
        let share = self.budget.try_acquire(client, bytes.len()).map_err(|_| TooMuchUnread)?;
        Ok(Self::attach_share(bytes, share))
    }

    /// Returns a buffer equal to `bytes` that holds `share` until its last slice is dropped.
    pub fn attach_share(bytes: Bytes, share: BudgetShare) -> Bytes {
        Bytes::from_owner(ChargedBytes { _share: share, bytes })
    }

    /// Like [`Self::try_charge`], but succeeds even if that exceeds the budget. Use it for a stream that has already
    /// waited for capacity.
    pub fn force_charge(&self, client: RemoteAddr, bytes: Bytes) -> Bytes {
        if bytes.len() <= MAX_UNCHARGED_BYTES {
            return bytes;
        }
        let mut share = self.budget.empty_share(client);
        share.force_grow(bytes.len());
        Self::attach_share(bytes, share)
    }

    /// Prepares a buffer that many streams will send. A large buffer is charged to the budget once, now, and
    /// [`Self::assemble_message`] later neither copies it nor charges it again.
    pub fn charge_shared_buffer_once(&self, client: RemoteAddr, bytes: Bytes) -> Bytes {
        if Self::is_large_enough_to_share(&bytes) { self.force_charge(client, bytes) } else { bytes }
    }

    /// Whether `bytes` is large enough for [`Self::charge_shared_buffer_once`] to charge it.
    pub fn is_large_enough_to_share(bytes: &Bytes) -> bool {
        bytes.len() > PIECE_BYTES
    }

    /// Builds a message from `parts`. Adjacent small parts are concatenated and charged to the budget. Large parts are
    /// used as they are, and must come from [`Self::charge_shared_buffer_once`].
    pub fn assemble_message(&self, client: RemoteAddr, parts: &[Bytes]) -> MessageParts {
        let runs =
            parts.chunk_by(|one, next| !Self::is_large_enough_to_share(one) && !Self::is_large_enough_to_share(next));
        let join = |run: &[Bytes]| match run {
            [long] if Self::is_large_enough_to_share(long) => long.clone(),
            short => self.force_charge(client, short.concat().into()),
        };
        runs.map(join).collect()
    }

    /// Whether a message of this size is charged to the budget.
    pub fn is_large_enough_to_charge(bytes: usize) -> bool {
        bytes > MAX_UNCHARGED_BYTES
    }

    /// Waits until `client` has capacity in the budget.
    pub async fn wait_for_capacity(&self, client: RemoteAddr) {
        poll_with_backoff(|| self.budget.has_capacity(client, 0).then_some(())).await;
    }

    /// Waits until a stream may allocate more memory for a message that it has partly built. If all streams simply
    /// waited for capacity, their partial messages could fill the budget and deadlock. So one stream at a time may
    /// exceed the budget. That stream gets an overdraft permit, which it must keep until its message is complete.
    pub async fn wait_for_capacity_or_overdraft(&self, client: RemoteAddr) -> Option<OwnedSemaphorePermit> {
        poll_with_backoff(|| {
            if self.budget.has_capacity(client, 0) {
                return Some(None);
            }
            let permit = self.overdraft.clone().try_acquire_owned().ok()?;
            (self.budget.used() < self.budget.limit() / 2 * 3).then_some(Some(permit))
        })
        .await
    }

    /// Completes when a stalled stream should be closed: after ten minutes, or within five seconds if the budget is
    /// nearly used up.
    pub async fn wait_for_stall_timeout(&self) {
        let end = Instant::now() + STALL_TIMEOUT;
        loop {
            sleep(SHORT_STALL_TIMEOUT).await;
            if self.budget.is_nearly_exhausted() || Instant::now() >= end {
                return;
            }
        }
    }
}

async fn poll_with_backoff<T>(mut check: impl FnMut() -> Option<T>) -> T {
    let mut pause = FIRST_PAUSE;
    loop {
        if let Some(found) = check() {
            return found;
        }
        // Box the timer. Otherwise it would enlarge the future of every idle watch.
        Box::pin(sleep(pause)).await;
        pause = MAX_PAUSE.min(pause * 2);
    }
}

#[derive(Debug)]
struct ChargedBytes {
    _share: BudgetShare,
    bytes: Bytes,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Debug)]
struct PiecewiseBody {
    left: Bytes,
}

impl MessageBody for PiecewiseBody {
    type Error = Infallible;

    fn size(&self) -> BodySize {
        BodySize::Sized(self.left.len() as u64)
    }

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Infallible>>> {
        let piece = self.left.len().min(PIECE_BYTES);
        Poll::Ready((piece > 0).then(|| Ok(self.left.split_to(piece))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_body_comes_whole_and_is_counted_until_it_is_gone() {
        let outgoing = ResponseBudget::new(PIECE_BYTES * 3);
        let bytes = Bytes::from((0..PIECE_BYTES * 2 + 1).map(|n| n as u8).collect::<Vec<_>>());
        let mut body = Box::pin(outgoing.try_build_body(None, bytes.clone()).unwrap());
        assert_eq!(body.size(), BodySize::Sized(bytes.len() as u64));
        let mut got = Vec::new();
        let mut context = Context::from_waker(std::task::Waker::noop());
        while let Poll::Ready(Some(piece)) = body.as_mut().poll_next(&mut context) {
            let piece = piece.unwrap();
            assert!(piece.len() <= PIECE_BYTES);
            got.extend_from_slice(&piece);
            assert_eq!(outgoing.budget.used(), bytes.len());
            if got.len() < bytes.len() {
                assert!(
                    outgoing.try_build_body(None, bytes.clone()).is_err()
                        && outgoing.check_capacity(None, bytes.len()).is_err()
                );
            }
        }
        assert_eq!(got, bytes);
        outgoing.try_build_body(None, bytes.slice(..PIECE_BYTES)).unwrap();
        drop(body);
        assert_eq!(outgoing.budget.used(), 0);
        outgoing.check_capacity(None, bytes.len()).unwrap();
        outgoing.try_build_body(None, bytes).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_waits_until_a_stalled_one_makes_way() {
        let outgoing = ResponseBudget::new(PIECE_BYTES * 4);
        let event = outgoing.charge_shared_buffer_once(None, vec![0; PIECE_BYTES * 4].into());
        let unread = [(); 100].map(|()| outgoing.assemble_message(None, &["head".into(), event.clone()]));
        assert_eq!(outgoing.budget.used(), event.len());

        let permit = outgoing.wait_for_capacity_or_overdraft(None).await;
        assert!(permit.is_some());
        let start = Instant::now();
        let stalled = async {
            outgoing.wait_for_stall_timeout().await;
            drop((event, unread));
        };
        let waiting = async {
            outgoing.wait_for_capacity(None).await;
            start.elapsed()
        };
        let ((), waited, second_permit) = tokio::join!(stalled, waiting, outgoing.wait_for_capacity_or_overdraft(None));
        assert!((SHORT_STALL_TIMEOUT..=SHORT_STALL_TIMEOUT + MAX_PAUSE).contains(&waited) && second_permit.is_none());

        outgoing.wait_for_stall_timeout().await;
        assert!(start.elapsed() > STALL_TIMEOUT, "with room, a client has more time");
    }
}
