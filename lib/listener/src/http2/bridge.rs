//! Passes plain HTTP/2 requests from h2 to the actix routes.
//!
//! A proxy sends gRPC and other requests over the same connection. actix's own HTTP/2 server cannot handle such a
//! connection, because it does not send trailers.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix_http::error::PayloadError;
use actix_http::header::{self, HeaderValue, HttpDate};
use actix_http::{HttpMessage, Payload, Request, Version};
use actix_web::HttpResponse;
use actix_web::body::{BodySize, MessageBody};
use actix_web::dev::{Service, ServiceResponse};
use actix_web::web::Bytes;
use futures_util::{StreamExt, stream};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use tokio::time::{Instant, sleep, timeout_at};

use super::{await_unless_stream_reset, send_with_backpressure};
use crate::endless::EndlessBody;
use crate::{Limits, Peer};

/// Handles a request. An error resets its stream. If the client resets the stream, the handler is dropped.
pub(crate) async fn handle_plain_request(
    routes: &impl Service<Request, Response = ServiceResponse, Error = actix_web::Error>,
    limits: &Limits,
    request: http::Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
    peer: Rc<Peer>,
) -> Result<(), h2::Error> {
    let is_head = request.method() == http::Method::HEAD;
    let mut response = match to_actix_request(request, Rc::clone(&peer), limits.response_timeout) {
        None => HttpResponse::BadRequest().finish(),
        Some(request) => tokio::select! {
            biased;
            _ = poll_fn(|cx| respond.poll_reset(cx)) => return Ok(()),
            result = routes.call(request) => result.map_or_else(HttpResponse::from_error, HttpResponse::from),
        },
    };
    let head = to_http2_response_head(&response).map_err(|_| Reason::INTERNAL_ERROR)?;
    let is_complete = is_head || response.body().size().is_eof();
    let mut stream = respond.send_response(head, is_complete)?;
    if is_complete {
        return Ok(());
    }
    let endless = response.extensions_mut().remove::<EndlessBody>();
    let mut body = response.into_body();
    if let Some(EndlessBody { mut messages, outgoing }) = endless {
        while let Some(message) = await_unless_stream_reset(&mut stream, messages.next()).await? {
            for part in message {
                send_with_backpressure(&mut stream, part, || outgoing.wait_for_stall_timeout()).await?;
            }
        }
    } else {
        while let Some(piece) =
            await_unless_stream_reset(&mut stream, poll_fn(|cx| Pin::new(&mut body).poll_next(cx))).await?
        {
            let piece = piece.map_err(|_| Reason::INTERNAL_ERROR)?;
            send_with_backpressure(&mut stream, piece, || sleep(limits.stall_timeout.max(peer.max_read_pause())))
                .await?;
        }
    }
    stream.send_data(Bytes::new(), true)
}

/// Converts a request to actix's types, which use an older version of `http`. The body must arrive within `limit`.
fn to_actix_request(request: http::Request<RecvStream>, peer: Rc<Peer>, limit: Duration) -> Option<Request> {
    let (given, body) = request.into_parts();
    let mut request = Request::with_payload(to_actix_payload(body, Instant::now() + limit));
    let head = request.head_mut();
    head.version = Version::HTTP_2;
    head.method = given.method.as_str().parse().ok()?;
    head.uri = given.uri.path_and_query()?.as_str().parse().ok()?;
    head.peer_addr = peer.address;
    for (name, value) in &given.headers {
        head.headers.append(name.as_str().parse().ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?);
    }
    if let Some(authority) = given.uri.authority() {
        head.headers.insert(header::HOST, authority.as_str().parse().ok()?);
    }
    request.extensions_mut().insert(peer);
    Some(request)
}

fn to_actix_payload(body: RecvStream, deadline: Instant) -> Payload {
    let pieces = stream::try_unfold(body, move |mut body| async move {
        let next = timeout_at(deadline, body.data()).await.map_err(io::Error::from)?;
        let Some(piece) = next.transpose().map_err(io::Error::other)? else { return Ok(None) };
        body.flow_control().release_capacity(piece.len()).map_err(io::Error::other)?;
        Ok::<_, PayloadError>(Some((piece, body)))
    });
    Payload::Stream { payload: Box::pin(pieces) }
}

fn to_http2_response_head(response: &HttpResponse) -> http::Result<http::Response<()>> {
    let status = response.status().as_u16();
    let date = HttpDate::from(SystemTime::now()).to_string();
    let mut head = http::Response::builder().status(status).header(http::header::DATE, date);
    for (name, value) in response.headers() {
        if ![header::CONNECTION, header::TRANSFER_ENCODING, header::CONTENT_LENGTH].contains(name) {
            head = head.header(name.as_str(), value.as_bytes());
        }
    }
    if let BodySize::Sized(length) = response.body().size()
        && !matches!(status, 204 | 304)
    {
        head = head.header(http::header::CONTENT_LENGTH, length);
    }
    head.body(())
}
