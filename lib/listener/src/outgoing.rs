//! Backpressure for large responses, which are sent in pieces and charged to a budget until the client has read them.
//!
//! actix copies each piece of a body into a buffer and keeps it until the client has read it. A client that does not
//! read therefore holds the memory of its response plus one piece. The budget bounds this across all clients.
//!
//! - A single response that does not fit is rejected before it starts.
//! - A stream is never rejected. It waits for room, and streams whose clients do not read are
//!   [closed](Outgoing::wait_for_stall_timeout).
//! - Bytes that many streams send are [shared](Outgoing::charge_shared) and counted only once.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::web::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::{Budget, Remote, Share};

/// Bodies larger than this are charged to the budget and sent in pieces of this size. actix copies each piece, so
/// larger pieces would dominate a connection's memory use.
const LONG: usize = 64 * 1024;
/// Messages up to this size are not charged to the budget, because the limit on concurrent calls already bounds their
/// total memory.
const SHORT: usize = 4 * 1024;
/// How long a client may leave a stream unread before it is closed. [`TIGHT_STALL`] applies instead while the budget is
/// nearly used up.
const STALL: Duration = Duration::from_secs(600);
const TIGHT_STALL: Duration = Duration::from_secs(5);
/// The initial delay of the exponential backoff with which a stream polls for free budget. Polling is cheaper than
/// waking thousands of streams whenever a message is freed.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// One message of a stream, as a list of buffers. Large buffers may be shared with other streams.
pub type Parts = Vec<Bytes>;

/// The budget for large responses that clients have not read yet, across all connections. Clones share the budget.
#[derive(Debug, Clone)]
pub struct Outgoing {
    budget: Budget,
    overdraft: Arc<Semaphore>,
}

/// Clients have left too many responses unread. The request is valid and may be retried shortly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooMuchUnread;

impl Outgoing {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self { budget: Budget::new(limit), overdraft: Arc::new(Semaphore::new(1)) }
    }

    /// The budget, in bytes.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Checks that a body of about this size would fit now, before the caller builds it.
    ///
    /// # Errors
    /// When the body would not fit.
    pub fn has_room(&self, client: Remote, bytes: usize) -> Result<(), TooMuchUnread> {
        let fits = bytes <= LONG || self.budget.has_room(client, bytes);
        if fits { Ok(()) } else { Err(TooMuchUnread) }
    }

    /// Builds a body that is charged to the budget. Bodies of up to 64 KiB are not counted.
    ///
    /// # Errors
    /// When it does not fit the budget now.
    pub fn body(&self, client: Remote, bytes: Bytes) -> Result<BoxBody, TooMuchUnread> {
        Ok(if bytes.len() <= LONG { BoxBody::new(bytes) } else { Self::in_pieces(self.try_charge(client, bytes)?) })
    }

    /// Builds a body from bytes that are already counted.
    pub fn in_pieces(bytes: Bytes) -> BoxBody {
        BoxBody::new(Long { left: bytes })
    }

    /// Charges `bytes` to the budget, and returns an equal buffer that releases the charge when its last slice is
    /// dropped. Small buffers are not charged.
    ///
    /// # Errors
    /// When the bytes do not fit the budget now.
    pub fn try_charge(&self, client: Remote, bytes: Bytes) -> Result<Bytes, TooMuchUnread> {
        if bytes.len() <= SHORT {
            return Ok(bytes);
        }
        let share = self.budget.take(client, bytes.len()).map_err(|_| TooMuchUnread)?;
        Ok(Bytes::from_owner(Counted { _share: share, bytes }))
    }

    /// Like [`Self::try_charge`], but succeeds even if that exceeds the budget. Use it for a stream that has already
    /// waited for capacity.
    pub fn force_charge(&self, client: Remote, bytes: Bytes) -> Bytes {
        if bytes.len() <= SHORT {
            return bytes;
        }
        let mut share = self.budget.share(client);
        share.charge(bytes.len());
        Bytes::from_owner(Counted { _share: share, bytes })
    }

    /// Prepares a buffer that many streams will send. A large buffer is charged to the budget once, now, and
    /// [`Self::assemble_message`] later neither copies it nor charges it again.
    pub fn charge_shared(&self, client: Remote, bytes: Bytes) -> Bytes {
        if Self::is_shared(&bytes) { self.force_charge(client, bytes) } else { bytes }
    }

    /// Whether `bytes` is large enough for [`Self::charge_shared`] to charge it.
    pub fn is_shared(bytes: &Bytes) -> bool {
        bytes.len() > LONG
    }

    /// Builds a message from `parts`. Adjacent small parts are concatenated and charged to the budget. Large parts are
    /// used as they are, and must come from [`Self::charge_shared`].
    pub fn assemble_message(&self, client: Remote, parts: &[Bytes]) -> Parts {
        let runs = parts.chunk_by(|one, next| !Self::is_shared(one) && !Self::is_shared(next));
        let join = |run: &[Bytes]| match run {
            [long] if Self::is_shared(long) => long.clone(),
            short => self.force_charge(client, short.concat().into()),
        };
        runs.map(join).collect()
    }

    /// Waits until the budget lets `client` be sent a message of `bytes` bytes. Small messages never wait.
    pub async fn wait_for_capacity(&self, client: Remote, bytes: usize) {
        poll_with_backoff(|| (bytes <= SHORT || self.budget.has_room(client, 0)).then_some(())).await;
    }

    /// Runs `next` to produce a stream's next item, but only while `client` has capacity in the budget, so that a
    /// blocked stream buffers nothing. `next` is cancelled and restarted if the capacity runs out, so it must be
    /// cancel-safe.
    pub async fn run_when_capacity_allows<T>(&self, client: Remote, mut next: impl AsyncFnMut() -> T) -> T {
        let has_room = || self.budget.has_room(client, 0);
        loop {
            poll_with_backoff(|| has_room().then_some(())).await;
            tokio::select! {
                biased;
                // Cancel `next` if the capacity has run out. This needs no waker, because the check only matters when
                // `next` wakes the task.
                () = poll_fn(|_| if has_room() { Poll::Pending } else { Poll::Ready(()) }) => {}
                output = next() => return output,
            }
        }
    }

    /// Waits until a stream may add to a message that it has partly built. Partial messages could fill the budget and
    /// deadlock, so one stream at a time may exceed the budget. That stream gets a permit, which it must keep until its
    /// message is complete.
    pub async fn wait_for_capacity_or_overdraft(&self, client: Remote) -> Option<OwnedSemaphorePermit> {
        poll_with_backoff(|| {
            if self.budget.has_room(client, 0) {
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
        let end = Instant::now() + STALL;
        loop {
            sleep(TIGHT_STALL).await;
            if self.budget.is_tight() || Instant::now() >= end {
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
struct Counted {
    _share: Share,
    bytes: Bytes,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[derive(Debug)]
struct Long {
    left: Bytes,
}

impl MessageBody for Long {
    type Error = Infallible;

    fn size(&self) -> BodySize {
        BodySize::Sized(self.left.len() as u64)
    }

    fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Bytes, Infallible>>> {
        let piece = self.left.len().min(LONG);
        Poll::Ready((piece > 0).then(|| Ok(self.left.split_to(piece))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_body_comes_whole_and_is_counted_until_it_is_gone() {
        let outgoing = Outgoing::new(LONG * 3);
        let bytes = Bytes::from((0..LONG * 2 + 1).map(|n| n as u8).collect::<Vec<_>>());
        let mut body = Box::pin(outgoing.body(None, bytes.clone()).unwrap());
        assert_eq!(body.size(), BodySize::Sized(bytes.len() as u64));
        let mut got = Vec::new();
        let mut context = Context::from_waker(std::task::Waker::noop());
        while let Poll::Ready(Some(piece)) = body.as_mut().poll_next(&mut context) {
            let piece = piece.unwrap();
            assert!(piece.len() <= LONG);
            got.extend_from_slice(&piece);
            assert_eq!(outgoing.budget.used(), bytes.len());
            if got.len() < bytes.len() {
                assert!(outgoing.body(None, bytes.clone()).is_err() && outgoing.has_room(None, bytes.len()).is_err());
            }
        }
        assert_eq!(got, bytes);
        outgoing.body(None, bytes.slice(..LONG)).unwrap();
        drop(body);
        assert_eq!(outgoing.budget.used(), 0);
        outgoing.has_room(None, bytes.len()).unwrap();
        outgoing.body(None, bytes).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_waits_until_a_stalled_one_makes_way() {
        let outgoing = Outgoing::new(LONG * 4);
        let event = outgoing.charge_shared(None, vec![0; LONG * 4].into());
        let unread = [(); 100].map(|()| outgoing.assemble_message(None, &["head".into(), event.clone()]));
        assert_eq!(outgoing.budget.used(), event.len());

        let permit = outgoing.wait_for_capacity_or_overdraft(None).await;
        assert!(permit.is_some());
        let start = Instant::now();
        let stalled = async {
            outgoing.wait_for_stall_timeout().await;
            drop((event, unread));
        };
        let waiting = outgoing.run_when_capacity_allows(None, async || start.elapsed());
        let ((), waited, second_permit) = tokio::join!(stalled, waiting, outgoing.wait_for_capacity_or_overdraft(None));
        assert!((TIGHT_STALL..=TIGHT_STALL + MAX_PAUSE).contains(&waited) && second_permit.is_none());

        outgoing.wait_for_stall_timeout().await;
        assert!(start.elapsed() > STALL, "with room, a client has more time");
    }
}
