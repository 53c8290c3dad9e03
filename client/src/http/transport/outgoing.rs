//! Sends a request, and follows its progress by how the connection takes its body.

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::thread::{self, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};

use super::activity::{Exchange, Progress};
use super::failure::{SendError, Step};
use super::{Request, StepLimits};
use crate::api::FailureKind;

/// A body is sent in pieces of this size.
pub(super) const PIECE: usize = 16 << 10;
/// More than a node allows for a body. It keeps a retry from arriving after the cluster has forgotten the write.
const MAX_UPLOAD_TIME: Duration = Duration::from_secs(60);
/// How many bytes per second are assumed to leave the send buffers.
const SLOW_LINK_RATE: u32 = 128 << 10;
/// How often a request that is still on its way looks at its progress. Being woken instead would slow every request.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Sends `call` with the body of `request`, and returns once the head of the response has arrived.
pub(super) async fn send(
    call: reqwest::RequestBuilder,
    request: &Request,
    exchange: &Arc<Exchange>,
    limits: StepLimits,
) -> Result<reqwest::Response, SendError> {
    // The send buffers hide the end of an upload, so assume that it moves, until the kernel or a probe knows better.
    let drain_time = (Duration::from_secs(request.body.len() as u64) / SLOW_LINK_RATE).min(3 * limits.delivery);
    let drain_time = request.is_large().then_some(drain_time);
    let dropped_by = Arc::new(OnceLock::new());
    let body = OutgoingBody {
        rest: request.body.clone(),
        drain_time,
        exchange: exchange.clone(),
        dropped_by: dropped_by.clone(),
    };
    body.advance_to(Step::Connect);
    let mut response = Box::pin(call.body(reqwest::Body::wrap(body)).send());

    // reqwest has one limit and one error for the TCP and TLS handshakes. If they are slow, a plain connection tells a
    // slow server from an unreachable address.
    let mut plain_connection = pin!(async { TcpStream::connect(exchange.address).await.is_ok() });
    let mut may_try_plain = exchange.pool.has_tls;
    let (mut connect_step, mut connect_limit) = (Step::Connect, limits.connect);

    let started = Instant::now();
    let error = loop {
        let Progress { step, at, moves_until } = *exchange.progress();
        let response_deadline = moves_until.unwrap_or(at) + limits.response;
        let deadline = limits.deadline.min(match step {
            // If reqwest has the same limit, let it go first. Its error proves that nothing was sent.
            Some(Step::Connect) => started + connect_limit + CHECK_INTERVAL,
            Some(Step::Send) => response_deadline.min(started + MAX_UPLOAD_TIME),
            _ => response_deadline,
        });
        let now = Instant::now();
        if now >= deadline {
            break None;
        }
        let is_on_its_way = step != Some(Step::Wait) || moves_until > Some(now);
        let is_slow_to_connect = step == Some(Step::Connect) && now >= started + CHECK_INTERVAL;
        tokio::select! {
            biased;
            result = &mut response => match result {
                Ok(response) => return Ok(response),
                Err(error) => break Some(error),
            },
            is_reachable = &mut plain_connection, if may_try_plain && is_slow_to_connect => {
                may_try_plain = false;
                if is_reachable {
                    (connect_step, connect_limit) = (Step::Handshake, limits.handshake);
                }
            }
            () = sleep_until(if is_on_its_way { deadline.min(now + CHECK_INTERVAL) } else { deadline }) => {}
        }
    };
    let step = exchange.progress().step.take().unwrap_or(Step::Wait);
    Err(match error {
        Some(error) if error.is_builder() => {
            SendError::new(FailureKind::Other, true, Step::Send.failed(&error).to_string())
        }
        Some(error) if error.is_connect() && error.is_timeout() => connect_step.timed_out(),
        Some(error) if error.is_connect() && exchange.pool.has_tls => Step::Handshake.failed(&error),
        Some(error) if error.is_connect() => Step::Connect.failed(&error),
        Some(error) => step.max(Step::Send).failed(&error),
        None => {
            // Without a body to withhold, a connection may be sending the whole request at this moment. But if the body
            // goes down with the call, no connection has ever had it.
            let was_alive = dropped_by.get().is_none();
            drop(response);
            let is_withdrawn = was_alive && dropped_by.get() == Some(&thread::current().id());
            let mut error = step.max(connect_step).timed_out();
            error.unsent &= is_withdrawn || !request.body.is_empty();
            error
        }
    })
}

#[derive(Debug)]
struct OutgoingBody {
    rest: Bytes,
    /// How long a large body may take to leave the send buffers.
    drain_time: Option<Duration>,
    exchange: Arc<Exchange>,
    dropped_by: Arc<OnceLock<ThreadId>>,
}

impl OutgoingBody {
    /// Returns false if the request is cancelled.
    fn advance_to(&self, next: Step) -> bool {
        let at = Instant::now();
        let mut progress = self.exchange.progress();
        let step = progress.step.and(Some(next));
        *progress = Progress { step, at, moves_until: self.drain_time.map(|time| at + time) };
        step.is_some()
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
        self.dropped_by.get_or_init(|| thread::current().id());
        if self.rest.is_empty() {
            self.advance_to(Step::Wait);
        }
    }
}
