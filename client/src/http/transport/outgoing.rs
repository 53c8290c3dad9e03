//! Sends a request, and follows its progress by how the connection takes its body.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::failure::{SendError, Step};
use super::{Request, StepLimits};

/// A body is sent in pieces of this size.
pub(super) const PIECE: usize = 16 << 10;
/// More than a node allows for a body. It keeps a retry from arriving after the cluster has forgotten the write.
const MAX_UPLOAD_TIME: Duration = Duration::from_secs(60);
/// How many bytes per second are assumed to leave the send buffers.
const SLOW_LINK_RATE: u32 = 128 << 10;

/// Sends `call` with the body of `request`, and returns once the head of the response has arrived.
pub(super) async fn send(
    call: reqwest::RequestBuilder,
    request: &Request,
    connect_step: Step,
    limits: StepLimits,
) -> Result<reqwest::Response, SendError> {
    let (progress, mut changes) = watch::channel(Some(connect_step));
    let body = OutgoingBody { rest: request.body.clone(), progress: progress.clone() };
    let mut response = pin!(call.body(reqwest::Body::wrap(body)).send());
    // The send buffers hide the end of an upload, so assume that it moves. The kernel ends one that has stalled.
    let drain_time = (Duration::from_secs(request.body.len() as u64) / SLOW_LINK_RATE).min(3 * limits.delivery);
    let upload_deadline = limits.after(MAX_UPLOAD_TIME);
    let mut deadline = upload_deadline;
    let error = loop {
        tokio::select! {
            biased;
            result = &mut response => match result {
                Ok(response) => return Ok(response),
                Err(error) => break Some(error),
            },
            Ok(()) = changes.changed() => {
                deadline = limits.after(drain_time + limits.response);
                if *changes.borrow() == Some(Step::Send) {
                    deadline = deadline.min(upload_deadline);
                }
                if request.body.len() > PIECE {
                    request.activity.record_progress(Instant::now() + drain_time);
                }
            }
            () = sleep_until(deadline) => break None,
        }
    };
    let step = progress.send_replace(None).unwrap_or(Step::Wait);
    Err(match error {
        Some(error) if error.is_builder() => Step::Send.failed(&error).before_sending(),
        Some(error) if error.is_connect() && error.is_timeout() => connect_step.timed_out(),
        Some(error) if error.is_connect() => connect_step.failed(&error),
        Some(error) => step.max(Step::Send).failed(&error),
        None => {
            // Without a body to withhold, a connection may be sending the whole request at this moment.
            let mut error = step.timed_out();
            error.unsent &= !request.body.is_empty();
            error
        }
    })
}

#[derive(Debug)]
struct OutgoingBody {
    rest: Bytes,
    /// `None` once the request is cancelled. No server receives the rest of the body then.
    progress: watch::Sender<Option<Step>>,
}

impl OutgoingBody {
    /// Returns false if the request is cancelled.
    fn advance_to(&self, next: Step) -> bool {
        self.progress.send_if_modified(|step| {
            *step = step.and(Some(next));
            step.is_some()
        })
    }
}

impl Body for OutgoingBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if !self.advance_to(Step::Send) {
            return Poll::Ready(Some(Err(io::Error::other("cancelled"))));
        }
        let length = self.rest.len().min(PIECE);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

/// A connection drops a body when it has taken all of it. It never polls an empty body.
impl Drop for OutgoingBody {
    fn drop(&mut self) {
        if self.rest.is_empty() {
            self.advance_to(Step::Wait);
        }
    }
}
