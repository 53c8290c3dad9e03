//! A request body that records whether the connection has started to send it.
//!
//! A connection takes the body together with the request headers, so a request whose body was not taken has not been
//! sent. If such a request is cancelled, no server will ever receive it completely.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

const WAITING: u8 = 0;
const TAKEN: u8 = 1;
const CANCELLED: u8 = 2;

/// Whether a request's body is still waiting, was taken by the connection, or was cancelled.
#[derive(Debug, Clone)]
pub(crate) struct SendState(Arc<AtomicU8>);

impl SendState {
    /// Wraps `bytes` in a request body, and returns it with a handle to its state. The connection never polls an empty
    /// body, so a request without a body counts as sent from the start.
    pub(crate) fn track_body(bytes: Bytes) -> (Self, reqwest::Body) {
        let state = if bytes.is_empty() { TAKEN } else { WAITING };
        let send_state = Self(Arc::new(AtomicU8::new(state)));
        let body = match state {
            TAKEN => reqwest::Body::from(bytes),
            _ => reqwest::Body::wrap(TrackedBody { bytes: Some(bytes), send_state: send_state.clone() }),
        };
        (send_state, body)
    }

    /// Cancels the request unless sending has already begun. Returns true if it was cancelled, in which case no server
    /// will ever receive it.
    pub(crate) fn cancel_if_unsent(&self) -> bool {
        self.0.compare_exchange(WAITING, CANCELLED, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    fn try_mark_sending(&self) -> bool {
        !matches!(self.0.compare_exchange(WAITING, TAKEN, Ordering::AcqRel, Ordering::Acquire), Err(CANCELLED))
    }
}

#[derive(Debug)]
struct TrackedBody {
    bytes: Option<Bytes>,
    send_state: SendState,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if !self.send_state.try_mark_sending() {
            return Poll::Ready(Some(Err(io::Error::other("cancelled"))));
        }
        Poll::Ready(self.bytes.take().map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outgoing() -> (SendState, TrackedBody) {
        let send_state = SendState(Arc::new(AtomicU8::new(WAITING)));
        (send_state.clone(), TrackedBody { bytes: Some(Bytes::from_static(b"v")), send_state })
    }

    fn frame(body: &mut TrackedBody) -> Option<Result<Frame<Bytes>, io::Error>> {
        match Pin::new(body).poll_frame(&mut Context::from_waker(std::task::Waker::noop())) {
            Poll::Ready(frame) => frame,
            Poll::Pending => panic!("the body is complete"),
        }
    }

    #[test]
    fn a_body_is_either_taken_or_cancelled() {
        let (send_state, mut body) = outgoing();
        assert_eq!(body.size_hint().exact(), Some(1));
        assert!(frame(&mut body).is_some_and(|frame| frame.is_ok()));
        assert!(!send_state.cancel_if_unsent() && body.is_end_stream() && frame(&mut body).is_none());
        let (send_state, mut body) = outgoing();
        assert!(send_state.cancel_if_unsent());
        assert!(frame(&mut body).is_some_and(|frame| frame.is_err()));
    }

    #[test]
    fn an_empty_body_counts_as_taken() {
        assert!(!SendState::track_body(Bytes::new()).0.cancel_if_unsent());
    }
}
