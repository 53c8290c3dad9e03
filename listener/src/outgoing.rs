//! Long answers. They are handed over in pieces, and counted until their clients have read them.
//!
//! actix copies each piece of a body into a buffer, and keeps it until the client has read it. So a client that does
//! not read costs the memory of its answer and of one piece. The budget bounds the answers of all clients together.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::web::Bytes;

/// 64 KiB: a longer piece would need more memory than the rest of a connection.
const LONG: usize = 64 * 1024;

/// The long answers that clients have not read yet, over all connections.
#[derive(Debug)]
pub struct Outgoing {
    bytes: Arc<AtomicUsize>,
    budget: usize,
}

/// Clients have left too many answers unread. The request is fine, and may be sent again a little later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooMuchUnread;

impl Outgoing {
    /// With a budget in bytes.
    pub fn new(budget: usize) -> Self {
        Self { bytes: Arc::default(), budget }
    }

    /// How many bytes are unread.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Checks that a body of about so many bytes would fit now, before it is made.
    ///
    /// # Errors
    /// When it would not.
    pub fn has_room(&self, bytes: usize) -> Result<(), TooMuchUnread> {
        let fits = bytes <= LONG || self.bytes().saturating_add(bytes) <= self.budget;
        if fits { Ok(()) } else { Err(TooMuchUnread) }
    }

    /// A body of these bytes. Short ones are not counted.
    ///
    /// # Errors
    /// When it does not fit the budget now.
    pub fn body(&self, bytes: Bytes) -> Result<BoxBody, TooMuchUnread> {
        Ok(if bytes.len() <= LONG { BoxBody::new(bytes) } else { BoxBody::new(Long { left: self.counted(bytes)? }) })
    }

    /// The same bytes. If they are long, they count until their last part is dropped.
    ///
    /// # Errors
    /// When they do not fit the budget now.
    pub fn counted(&self, bytes: Bytes) -> Result<Bytes, TooMuchUnread> {
        self.counted_beyond(LONG, bytes)
    }

    /// The same for bytes that are longer than `short`.
    ///
    /// # Errors
    /// When they do not fit the budget now.
    pub fn counted_beyond(&self, short: usize, bytes: Bytes) -> Result<Bytes, TooMuchUnread> {
        if bytes.len() <= short {
            return Ok(bytes);
        }
        Ok(Bytes::from_owner(Share { _reserved: self.reserve(bytes.len())?, bytes }))
    }

    /// Counts bytes until the result is dropped.
    ///
    /// # Errors
    /// When they do not fit the budget now.
    pub fn reserve(&self, bytes: usize) -> Result<Reserved, TooMuchUnread> {
        // Added before the check, so that two answers cannot both take the last of the budget.
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let reserved = Reserved { of: Arc::clone(&self.bytes), bytes };
        if before.saturating_add(bytes) > self.budget { Err(TooMuchUnread) } else { Ok(reserved) }
    }
}

/// A part of the budget.
#[derive(Debug)]
pub struct Reserved {
    of: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Reserved {
    fn drop(&mut self) {
        self.of.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct Share {
    _reserved: Reserved,
    bytes: Bytes,
}

impl AsRef<[u8]> for Share {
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
        let mut body = Box::pin(outgoing.body(bytes.clone()).unwrap());
        assert_eq!(body.size(), BodySize::Sized(bytes.len() as u64));
        let mut got = Vec::new();
        let mut context = Context::from_waker(std::task::Waker::noop());
        while let Poll::Ready(Some(piece)) = body.as_mut().poll_next(&mut context) {
            let piece = piece.unwrap();
            assert!(piece.len() <= LONG);
            got.extend_from_slice(&piece);
            assert_eq!(outgoing.bytes(), bytes.len());
            if got.len() < bytes.len() {
                assert!(outgoing.body(bytes.clone()).is_err() && outgoing.has_room(bytes.len()).is_err());
            }
        }
        assert_eq!(got, bytes);
        outgoing.body(bytes.slice(..LONG)).unwrap();
        drop(body);
        assert_eq!(outgoing.bytes(), 0);
        outgoing.has_room(bytes.len()).unwrap();
        outgoing.body(bytes).unwrap();
    }
}
