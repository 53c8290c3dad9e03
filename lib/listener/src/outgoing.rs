//! Long answers. They are handed over in pieces, and counted until their clients have read them.
//!
//! actix copies each piece of a body into a buffer, and keeps it until the client has read it. So a client that does
//! not read costs the memory of its answer and of one piece. The budget bounds the answers of all clients together.
//!
//! - A single answer that has no room is refused before it begins.
//! - A stream is never refused. It waits for room, and streams whose clients do not read [make way](Outgoing::stalled).
//! - Bytes that many streams send are [shared](Outgoing::shared), and count only once.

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

/// 64 KiB: a longer piece would need more memory than the rest of a connection.
const LONG: usize = 64 * 1024;
/// Messages of up to 4 KiB are not counted. The number of calls bounds them.
const SHORT: usize = 4 * 1024;
/// A client may leave a stream unread for ten minutes, but only for 5 s while the budget is tight.
const STALL: Duration = Duration::from_secs(600);
const TIGHT_STALL: Duration = Duration::from_secs(5);
/// A stream looks for room at growing intervals. To wake thousands of streams for each freed message would cost more.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// One message of a stream. Other streams may share some of its parts.
pub type Parts = Vec<Bytes>;

/// The long answers that clients have not read yet, over all connections. Its clones share the budget.
#[derive(Debug, Clone)]
pub struct Outgoing {
    budget: Budget,
    overdraft: Arc<Semaphore>,
}

/// Clients have left too many answers unread. The request is fine, and may be sent again a little later.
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

    /// Checks that a body of about so many bytes would fit now, before it is made.
    ///
    /// # Errors
    /// When the body would not fit.
    pub fn has_room(&self, client: Remote, bytes: usize) -> Result<(), TooMuchUnread> {
        let fits = bytes <= LONG || self.budget.has_room(client, bytes);
        if fits { Ok(()) } else { Err(TooMuchUnread) }
    }

    /// A body of these bytes. Up to 64 KiB are not counted.
    ///
    /// # Errors
    /// When it does not fit the budget now.
    pub fn body(&self, client: Remote, bytes: Bytes) -> Result<BoxBody, TooMuchUnread> {
        Ok(if bytes.len() <= LONG { BoxBody::new(bytes) } else { Self::in_pieces(self.counted(client, bytes)?) })
    }

    /// A body of bytes that are counted already.
    pub fn in_pieces(bytes: Bytes) -> BoxBody {
        BoxBody::new(Long { left: bytes })
    }

    /// Returns the bytes, which count against the budget until their last part is dropped.
    ///
    /// # Errors
    /// When they do not fit the budget now.
    pub fn counted(&self, client: Remote, bytes: Bytes) -> Result<Bytes, TooMuchUnread> {
        if bytes.len() <= SHORT {
            return Ok(bytes);
        }
        let share = self.budget.take(client, bytes.len()).map_err(|_| TooMuchUnread)?;
        Ok(Bytes::from_owner(Counted { _share: share, bytes }))
    }

    /// Like [`Self::counted`], for a stream that has waited for room.
    pub fn charged(&self, client: Remote, bytes: Bytes) -> Bytes {
        if bytes.len() <= SHORT {
            return bytes;
        }
        let mut share = self.budget.share(client);
        share.charge(bytes.len());
        Bytes::from_owner(Counted { _share: share, bytes })
    }

    /// Prepares bytes for the messages of many streams. Long ones count now, and [`Self::message`] does not copy them.
    pub fn shared(&self, client: Remote, bytes: Bytes) -> Bytes {
        if Self::is_shared(&bytes) { self.charged(client, bytes) } else { bytes }
    }

    /// Whether [`Self::shared`] counts these bytes.
    pub fn is_shared(bytes: &Bytes) -> bool {
        bytes.len() > LONG
    }

    /// A message of these parts. It joins and counts the short ones. The long ones must be [shared](Self::shared).
    pub fn message(&self, client: Remote, parts: &[Bytes]) -> Parts {
        let runs = parts.chunk_by(|one, next| !Self::is_shared(one) && !Self::is_shared(next));
        let join = |run: &[Bytes]| match run {
            [long] if Self::is_shared(long) => long.clone(),
            short => self.charged(client, short.concat().into()),
        };
        runs.map(join).collect()
    }

    /// Waits until a stream may send a message of so many bytes.
    pub async fn room_for(&self, client: Remote, bytes: usize) {
        until(|| (bytes <= SHORT || self.budget.has_room(client, 0)).then_some(())).await;
    }

    /// Runs `next`, which must be cancel-safe, only while the client has room. So a waiting stream holds no data.
    pub async fn with_room<T>(&self, client: Remote, mut next: impl AsyncFnMut() -> T) -> T {
        let has_room = || self.budget.has_room(client, 0);
        loop {
            until(|| has_room().then_some(())).await;
            tokio::select! {
                biased;
                // It needs no waker, because it matters only when `next` is woken.
                () = poll_fn(|_| if has_room() { Poll::Pending } else { Poll::Ready(()) }) => {}
                output = next() => return output,
            }
        }
    }

    /// Waits until a stream may add to an incomplete message. Such messages alone may fill the budget, and would then
    /// wait for each other. So one stream at a time gets a permit to finish its message without room.
    pub async fn room_or_overdraft(&self, client: Remote) -> Option<OwnedSemaphorePermit> {
        until(|| {
            if self.budget.has_room(client, 0) {
                return Some(None);
            }
            let permit = self.overdraft.clone().try_acquire_owned().ok()?;
            (self.budget.used() < self.budget.limit() / 2 * 3).then_some(Some(permit))
        })
        .await
    }

    /// Waits for as long as a client may leave a stream unread.
    pub async fn stalled(&self) {
        let end = Instant::now() + STALL;
        loop {
            sleep(TIGHT_STALL).await;
            if self.budget.is_tight() || Instant::now() >= end {
                return;
            }
        }
    }
}

async fn until<T>(mut look: impl FnMut() -> Option<T>) -> T {
    let mut pause = FIRST_PAUSE;
    loop {
        if let Some(found) = look() {
            return found;
        }
        // Boxed, because every idle watch would pay for the timer.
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
        let event = outgoing.shared(None, vec![0; LONG * 4].into());
        let unread = [(); 100].map(|()| outgoing.message(None, &["head".into(), event.clone()]));
        assert_eq!(outgoing.budget.used(), event.len());

        let permit = outgoing.room_or_overdraft(None).await;
        assert!(permit.is_some());
        let start = Instant::now();
        let stalled = async {
            outgoing.stalled().await;
            drop((event, unread));
        };
        let waiting = outgoing.with_room(None, async || start.elapsed());
        let ((), waited, second_permit) = tokio::join!(stalled, waiting, outgoing.room_or_overdraft(None));
        assert!((TIGHT_STALL..=TIGHT_STALL + MAX_PAUSE).contains(&waited) && second_permit.is_none());

        outgoing.stalled().await;
        assert!(start.elapsed() > STALL, "with room, a client has more time");
    }
}
