//! One HTTP/1.1 connection, on hyper.
//!
//! The client opens its sockets itself, because it must choose among the addresses of a name, and keep the kernel from
//! hiding the progress of an upload. It follows no redirects. It also ignores web proxies, which cannot reach the nodes,
//! and would respond on behalf of a dead node.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::activity::Activity;
use super::failure::{SendError, Step};
use super::outgoing::{OutgoingBody, PIECE};

/// More than a node allows for a body. It keeps a retry from arriving after the cluster has forgotten the write.
const MAX_UPLOAD_TIME: Duration = Duration::from_secs(60);
/// How often the kernel probes an idle connection, so that firewalls remember it.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// The time limits for the steps of one attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct StepLimits {
    pub(super) connect: Duration,
    /// For the name lookup, and for the TLS handshake.
    pub(super) handshake: Duration,
    /// How long sent data may stay on its way.
    pub(super) delivery: Duration,
    /// How soon after the last progress of the upload the response must begin.
    pub(super) response: Duration,
    /// When all steps end.
    pub(super) deadline: Instant,
}

/// A connection that serves one request at a time. Dropping it closes the socket.
#[derive(Debug)]
pub(super) struct Connection {
    pub(super) address: SocketAddr,
    sender: SendRequest<OutgoingBody>,
    /// A server may refuse a request before it has read all of it.
    has_unsent_body: bool,
    _task: AbortOnDropHandle<hyper::Result<()>>,
}

impl StepLimits {
    /// Returns the deadline of a step that begins now.
    pub(super) fn after(&self, limit: Duration) -> Instant {
        self.deadline.min(Instant::now() + limit)
    }
}

impl Connection {
    /// Connects to `address`. With `tls`, the server must have a certificate for `host`.
    pub(super) async fn open(
        address: SocketAddr,
        host: &str,
        tls: Option<Arc<ClientConfig>>,
        limits: StepLimits,
    ) -> Result<Self, SendError> {
        let stream = run_step(Step::Connect, limits.after(limits.connect), TcpStream::connect(address)).await?;
        configure_socket(&stream, limits).map_err(|error| Step::Connect.failed(&error))?;
        let Some(tls) = tls.map(TlsConnector::from) else { return Self::start(address, stream).await };
        let name = ServerName::try_from(host.to_owned()).map_err(|error| Step::Handshake.failed(&error))?;
        let mut stream = run_step(Step::Handshake, limits.after(limits.handshake), tls.connect(name, stream)).await?;
        stream.get_mut().1.set_buffer_limit(Some(2 * PIECE));
        Self::start(address, stream).await
    }

    async fn start(
        address: SocketAddr,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self, SendError> {
        let handshake = http1::Builder::new().max_buf_size(2 * PIECE).handshake(TokioIo::new(stream));
        let (sender, driver) = handshake.await.map_err(|error| Step::Connect.failed(&error))?;
        Ok(Self { address, sender, has_unsent_body: false, _task: AbortOnDropHandle::new(tokio::spawn(driver)) })
    }

    pub(super) fn is_reusable(&self) -> bool {
        !self.has_unsent_body && !self.sender.is_closed()
    }

    /// Waits until hyper has finished the previous exchange. Returns false if the connection has ended instead.
    pub(super) async fn becomes_ready(&mut self, deadline: Instant) -> bool {
        matches!(timeout_at(deadline, self.sender.ready()).await, Ok(Ok(())))
    }

    /// Sends a request for as long as it makes progress, and returns once the head of the response has arrived.
    pub(super) async fn send(
        &mut self,
        request: http::Request<Bytes>,
        activity: &Activity,
        limits: StepLimits,
    ) -> Result<http::Response<Incoming>, SendError> {
        let (head, body) = request.into_parts();
        let is_large = body.len() > PIECE;
        let upload_deadline = limits.after(MAX_UPLOAD_TIME);
        if is_large && timeout_at(upload_deadline, activity.begin_upload()).await.is_err() {
            return Err(Step::Send.timed_out().before_sending());
        }
        let (body, mut unsent) = OutgoingBody::new(body);
        let mut response = pin!(self.sender.try_send_request(http::Request::from_parts(head, body)));
        let started = Instant::now();
        let mut arrives_at = started;
        let result = loop {
            let is_uploading = is_large && *unsent.borrow() > 0;
            let deadline = if is_uploading { upload_deadline } else { limits.deadline };
            tokio::select! {
                biased;
                result = &mut response => break Some(result),
                Ok(()) = unsent.changed(), if is_large => {
                    // The slower the link has been, the longer its buffers take to drain.
                    arrives_at = Instant::now() + started.elapsed().min(limits.delivery);
                    activity.record_progress(arrives_at);
                }
                () = sleep_until(deadline.min(arrives_at + limits.response)) => break None,
            }
        };
        self.has_unsent_body = *unsent.borrow() > 0;
        let step = if self.has_unsent_body { Step::Send } else { Step::Wait };
        match result {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) if error.message().is_some() => Err(Step::Send.failed(error.error()).before_sending()),
            Some(Err(error)) => Err(step.failed(error.error())),
            None => Err(step.timed_out()),
        }
    }
}

async fn run_step<T>(step: Step, deadline: Instant, work: impl Future<Output = io::Result<T>>) -> Result<T, SendError> {
    timeout_at(deadline, work).await.map_err(|_| step.timed_out())?.map_err(|error| step.failed(&error))
}

#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "only Linux has the options for the limits"))]
fn configure_socket(stream: &TcpStream, limits: StepLimits) -> io::Result<()> {
    let socket = SockRef::from(stream);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    // Some sandboxes lack these options.
    #[cfg(target_os = "linux")]
    {
        // Without this limit, the kernel keeps retransmitting an abandoned request. It could arrive long after its
        // retry, when the ring no longer deduplicates the write.
        let _: io::Result<()> = socket.set_tcp_user_timeout(Some(limits.delivery));
        let _: io::Result<()> = socket.set_tcp_notsent_lowat(PIECE as u32);
    }
    Ok(())
}
