//! Carries calls over HTTP/2.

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
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use muster_etcd::grpc::{self, Inbox};
use muster_etcd::{Code, Method, Status};
use muster_listener::{Http2, Peer};
use tokio::time::timeout;

use super::{Codec, Head, Reply, Requests};
use crate::api::AppState;

/// A client has 30 s to send a request, and to read each piece of a response.
const STALL: Duration = Duration::from_secs(30);
/// A watch may stay unread for ten minutes, as in Muster's own API.
const STALLED_WATCH: Duration = Duration::from_secs(600);

/// The handler for the listener.
pub(in crate::api) fn handler(app: Arc<AppState>) -> Http2 {
    Arc::new(move |request, respond, peer| serve(app.clone(), request, respond, peer).map(drop).boxed_local())
}

async fn serve(
    app: Arc<AppState>,
    request: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: Rc<Peer>,
) -> Result<(), Status> {
    let (head, body) = request.into_parts();
    let mut response = Response::new(());
    if !head.headers.get(CONTENT_TYPE).is_some_and(|given| given.as_bytes().starts_with(grpc::CONTENT_TYPE.as_bytes()))
    {
        *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        let why = Bytes::from_static(b"HTTP/2 is only for gRPC here; use HTTP/1.1\n");
        return Ok(respond.send_response(response, false)?.send_data(why, true)?);
    }
    response.headers_mut().insert(CONTENT_TYPE, grpc::CONTENT_TYPE);
    let place = app.admission.call();
    let reply = tokio::select! {
        biased;
        reply = async { place.as_ref().map_err(|refused| *refused)?; begin(&app, &head, body, &peer).await } => reply,
        _ = poll_fn(|cx| respond.poll_reset(cx)) => return Ok(()),
    };
    let stall = if head.uri.path() == Method::Watch.grpc_path() { STALLED_WATCH } else { STALL };
    // The headers are slices of the connection's buffer, which a long call must not keep.
    drop(head);
    let reply = match reply {
        Ok(reply) => reply,
        Err(status) => {
            grpc::write_status(&Err(status), response.headers_mut());
            return Ok(respond.send_response(response, true).map(drop)?);
        }
    };
    let (mut stream, mut trailers) = (respond.send_response(response, false)?, HeaderMap::new());
    grpc::write_status(&send(&mut stream, reply, stall).await?, &mut trailers);
    Ok(stream.send_trailers(trailers)?)
}

async fn begin(app: &Arc<AppState>, head: &Parts, body: RecvStream, peer: &Peer) -> Result<Reply, Status> {
    let method = Method::of_grpc(head.uri.path()).ok_or_else(|| super::unknown_method(head.uri.path()))?;
    let header = |name: &str| head.headers.get(name).map(HeaderValue::as_bytes);
    let head = Head {
        method,
        codec: Codec::Grpc,
        proof: header("token").or_else(|| header(AUTHORIZATION.as_str())),
        peer: Some(peer),
        timeout: header("grpc-timeout").and_then(grpc::timeout),
        needs_leader: header("hasleader") == Some(b"true"),
    };
    let read = async |limit| {
        let mut inbox = Inbox::new(body, limit);
        if super::is_client_streaming(method) {
            return Ok((Requests::Many(stream::try_unfold((app.clone(), inbox), next_request).boxed_local()), None));
        }
        let mut share = app.admission.body(0)?;
        let only = async {
            let mut admit = |bytes| Ok(share.grow(bytes)?);
            match (inbox.next(&mut admit).await?, inbox.next(&mut admit).await?) {
                (Some(request), None) => Ok(request),
                _ => Err(Status::new(Code::InvalidArgument, "this call takes exactly one request")),
            }
        };
        let request = timeout(STALL, only).await.map_err(|_| late())??;
        Ok((Requests::One(request), Some((share, app.admission.request(super::is_health(method))?))))
    };
    super::answer(app, head, read).await
}

/// The next request of a stream. The client may be silent for any time, but not in the middle of a request.
async fn next_request(
    (app, mut inbox): (Arc<AppState>, Inbox),
) -> Result<Option<(Bytes, (Arc<AppState>, Inbox))>, Status> {
    let mut share = app.admission.body(0)?;
    share.grow(inbox.pending())?;
    let request = loop {
        let has_begun = inbox.pending() > 0;
        match timeout(STALL, inbox.next(|bytes| Ok(share.grow(bytes)?))).await {
            Ok(request) => break request?,
            Err(_) if has_begun => return Err(late()),
            Err(_) => {}
        }
    };
    drop(share);
    Ok(request.map(|request| (request, (app, inbox))))
}

fn late() -> Status {
    Status::new(Code::DeadlineExceeded, "the request did not arrive within 30 s")
}

/// Sends the responses, and returns the result of the call. An error of this function resets the stream.
async fn send(stream: &mut SendStream<Bytes>, reply: Reply, stall: Duration) -> Result<Result<(), Status>, Status> {
    let in_time = async |stream: &mut SendStream<Bytes>, bytes| {
        timeout(stall, grpc::send(stream, bytes)).await.unwrap_or(Err(Status::TIMEOUT))
    };
    let mut responses = match reply {
        Reply::One(response) => return in_time(stream, response).await.map(Ok),
        Reply::Many(responses) => responses,
    };
    loop {
        let next = tokio::select! {
            biased;
            _ = poll_fn(|cx| stream.poll_reset(cx)) => return Err(Status::new(Code::Canceled, "the client has left")),
            next = responses.next() => next,
        };
        match next.transpose() {
            Ok(Some(response)) => in_time(stream, response).await?,
            end => return Ok(end.map(drop)),
        }
    }
}
