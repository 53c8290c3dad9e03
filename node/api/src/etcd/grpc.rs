//! The gRPC transport for etcd's API.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response};
use muster_etcd_wire::grpc::{self, MessageReader};
use muster_etcd_wire::{Code, Method, Status};
use muster_listener::{GrpcHandler, Peer, RemoteAddr, await_unless_stream_reset};
use muster_server::service::backup;
use tokio::time::{sleep, timeout};

use super::{CallMetadata, Codec, Reply, Requests};
use crate::AppState;
use crate::limits::grow_body_reservation;

/// How long a client may take to send a request, or to read one piece of a response.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// When a streaming call is rejected, how long to wait for the client's first request before sending the error.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a login that the client should retry waits for its error. Some Go clients retry without a pause.
const LOGIN_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns the gRPC handler for the listener.
pub(crate) fn create_grpc_handler(app: Arc<AppState>) -> GrpcHandler {
    Arc::new(move |request, respond, peer| serve_call(app.clone(), request, respond, peer).map(drop).boxed_local())
}

async fn serve_call(
    app: Arc<AppState>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: Rc<Peer>,
) -> Result<(), Status> {
    let (head, body) = request.into_parts();
    let mut response = Response::new(());
    response.headers_mut().insert(CONTENT_TYPE, grpc::CONTENT_TYPE);
    if head.headers.contains_key("grpc-encoding") {
        response.headers_mut().insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    }
    let reply = tokio::select! {
        biased;
        // The box frees the handler's memory before a stream begins, which may stay open for days.
        reply = Box::pin(start_call(&app, &head, body, &peer)) => reply,
        _ = poll_fn(|cx| respond.poll_reset(cx)) => return Ok(()),
    };
    let is_watch = head.uri.path() == Method::Watch.grpc_path() && matches!(reply, Ok(Reply::Many(_)));
    let is_backup = head.uri.path() == Method::Snapshot.grpc_path();
    // Drop the request headers now. They are slices of the connection's read buffer, and a long-running call would
    // otherwise keep that whole buffer alive.
    drop(head);
    let reply = match reply {
        Ok(reply) => reply,
        Err(status) => {
            grpc::write_status(&Err(status), response.headers_mut());
            return Ok(respond.send_response(response, true).map(drop)?);
        }
    };
    let max_pause = if is_backup { backup::MAX_PAUSE } else { STALL_TIMEOUT };
    if is_backup {
        peer.set_max_read_pause(max_pause);
    }
    let mut stream = respond.send_response(response, false)?;
    let mut trailers = HeaderMap::new();
    let stalled =
        || async { if is_watch { app.event_budget.wait_for_stall_timeout().await } else { sleep(max_pause).await } };
    let result = send_reply(&mut stream, reply, stalled).await?;
    grpc::write_status(&result, &mut trailers);
    Ok(stream.send_trailers(trailers)?)
}

async fn start_call(app: &Arc<AppState>, head: &Parts, body: RecvStream, peer: &Peer) -> Result<Reply, Status> {
    let method =
        Method::from_grpc_path(head.uri.path()).ok_or_else(|| super::unknown_method_status(head.uri.path()))?;
    let header = |name: &str| head.headers.get(name).map(HeaderValue::as_bytes);
    let head = CallMetadata {
        method,
        codec: Codec::Grpc,
        credentials: header("token").or_else(|| header(AUTHORIZATION.as_str())),
        peer: Some(peer),
        timeout: header("grpc-timeout").and_then(grpc::parse_timeout_header),
        needs_leader: header("hasleader") == Some(b"true"),
    };
    let mut unread = Some(body);
    let read = async |limit| {
        let mut inbox = MessageReader::new(unread.take().ok_or_else(request_timeout_status)?, limit);
        if super::is_client_streaming(method) {
            let client = peer.address;
            let requests = stream::try_unfold((app.clone(), inbox), move |(app, mut inbox)| async move {
                let request = next_request(&app, client, &mut inbox).await?;
                Ok(request.map(|request| (request, (app, inbox))))
            });
            return Ok((Requests::Many(requests.boxed_local()), None));
        }
        let mut share = app.load_limits.start_body_memory_reservation(peer.address, 0)?;
        let only = async {
            let mut admit = |bytes| grow_body_reservation(&mut share, bytes).map_err(Status::from);
            match (inbox.next(&mut admit).await?, inbox.next(&mut admit).await?) {
                (Some(request), None) => Ok(request),
                _ => Err(Status::new(Code::InvalidArgument, "this call takes exactly one request")),
            }
        };
        let request = timeout(STALL_TIMEOUT, only).await.map_err(|_| request_timeout_status())??;
        let in_flight = app.load_limits.admit(super::priority(method))?;
        Ok((Requests::One(request), Some((share, in_flight))))
    };
    let reply = super::handle_etcd_call(app, head, read).await;
    if super::is_client_streaming(method)
        && let Some(mut body) = unread
    {
        // The call was rejected, but wait for the client's first request before sending the error. Otherwise Go's
        // client reports a bare EOF instead of the reason.
        let _: Result<_, _> = timeout(FIRST_REQUEST_TIMEOUT, body.data()).await;
    }
    if method == Method::Authenticate && reply.as_ref().is_err_and(|status| status.code == Code::Unavailable) {
        sleep(LOGIN_RETRY_DELAY).await;
    }
    reply
}

/// Reads the next request of a stream. The client may be idle indefinitely, but not in the middle of a request.
async fn next_request(app: &AppState, client: RemoteAddr, inbox: &mut MessageReader) -> Result<Option<Bytes>, Status> {
    let mut share = app.load_limits.start_body_memory_reservation(client, 0)?;
    grow_body_reservation(&mut share, inbox.buffered_len())?;
    let mut admit = |bytes| grow_body_reservation(&mut share, bytes).map_err(Status::from);
    while inbox.buffered_len() == 0 && inbox.read_chunk(&mut admit).await? {}
    timeout(STALL_TIMEOUT, inbox.next(admit)).await.map_err(|_| request_timeout_status())?
}

fn request_timeout_status() -> Status {
    Status::new(Code::DeadlineExceeded, "the request did not arrive within 30 s")
}

/// Sends the responses and returns the call's status. The outer error means that the stream was reset.
async fn send_reply<F: Future<Output = ()>>(
    stream: &mut SendStream<Bytes>,
    reply: Reply,
    stalled: impl Fn() -> F,
) -> Result<Result<(), Status>, h2::Error> {
    let mut responses = match reply {
        Reply::One(response) => {
            return muster_listener::send_with_backpressure(stream, response, stalled).await.map(Ok);
        }
        Reply::Long(pieces) => pieces.map(|piece| Ok(vec![piece?])).boxed_local(),
        Reply::Many(responses) => responses,
    };
    loop {
        let parts = match await_unless_stream_reset(stream, responses.next()).await?.transpose() {
            Ok(Some(parts)) => parts,
            end => return Ok(end.map(drop)),
        };
        for part in parts {
            muster_listener::send_with_backpressure(stream, part, &stalled).await?;
        }
    }
}
