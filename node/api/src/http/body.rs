//! Reads request bodies with size and time limits. A large body that arrives in one piece is not copied.

use std::borrow::Cow;
use std::time::Duration;

use actix_web::HttpRequest;
use actix_web::http::header::{self, HeaderMap};
use actix_web::web::Payload;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use muster_common::text;
use muster_listener::BudgetShare;
use muster_store::trace;
use muster_store::trace::Phase;
use serde::de::DeserializeOwned;

use super::error::ApiError;
use crate::AppState;
use crate::limits::grow_body_reservation;

/// The size limit for small JSON bodies that have only a few short fields.
pub(super) const MAX_SMALL_JSON_BYTES: usize = 4 << 10;

/// The base timeout for receiving a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time added to the body timeout for each MiB, enough for a 4 Mbit/s link. The largest body (16 MiB) gets 42 s in
/// total, which is within the listener's own timeout.
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(2);

/// Bodies up to this size are copied out of the connection's read buffer. Copying is cheaper than holding on to the
/// read buffer, which would force the connection to allocate a new 32 KiB buffer.
const MAX_COPIED_BYTES: usize = 4 * 1024;

/// Protects against clients that declare a large body but never send it. The buffer for the whole `Content-Length` is
/// allocated only after 1/`PREALLOCATION_DIVISOR` of the body has arrived.
const PREALLOCATION_DIVISOR: usize = 8;

/// Reads a body of up to `limit` bytes. Also returns the body's reservation in the memory budget, which the caller must
/// keep for as long as it keeps the bytes.
///
/// A `Content-Length` over the limit is rejected before the body is read. The request does not count as in flight while
/// the client is sending. The client's privileges may be revoked meanwhile, so they are checked again afterwards.
pub(super) async fn read_request_body(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    limit: usize,
) -> Result<(Bytes, BudgetShare), ApiError> {
    reject_partial_or_encoded_body(request.headers())?;
    let declared = request.headers().get(header::CONTENT_LENGTH);
    let declared = declared.and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    // Without a declared length, the body may reach the limit.
    let length = usize::try_from(declared.unwrap_or(limit as u64)).unwrap_or(usize::MAX);
    if length > limit {
        return Err(ApiError::body_too_large(limit));
    }
    let mut share = app.load_limits.start_body_memory_reservation(request.peer_addr(), length)?;
    if length == 0 {
        return Ok((Bytes::new(), share));
    }
    let _phase = trace::enter_phase(Phase::Receiving);
    let permit = app.load_limits.stop_counting_as_in_flight(super::request_priority(request));
    let body = with_body_timeout(length, collect_chunks(payload, declared, limit, &mut share)).await?;
    permit.count_as_in_flight_again()?;
    app.metrics.record_received_bytes(body.len());
    super::recheck_privilege(app, request)?;
    Ok((body, share))
}

/// Like [`read_request_body`], for a body of text. Returns it as UTF-8, without a byte order mark.
pub(super) async fn read_text(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    limit: usize,
) -> Result<(Bytes, BudgetShare), ApiError> {
    let (bytes, share) = read_request_body(app, request, payload, limit).await?;
    match text::decode(&bytes) {
        Ok(Cow::Borrowed(text)) => Ok((bytes.slice_ref(text.as_bytes()), share)),
        Ok(Cow::Owned(text)) => Ok((text.into(), share)),
        Err(error) => Err(ApiError::bad_request(format!("the body is not valid JSON: {error}"))),
    }
}

/// Like [`read_text`], but parses the body as JSON. An empty body is treated as `{}`.
pub(super) async fn read_json<T: DeserializeOwned>(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    limit: usize,
) -> Result<(T, BudgetShare), ApiError> {
    let (bytes, share) = read_text(app, request, payload, limit).await?;
    Ok((parse_json(if bytes.is_empty() { b"{}" } else { &bytes })?, share))
}

/// Parses a JSON body. Rejects an array, whose elements serde would assign to the fields of a struct by position.
pub(super) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    if body.trim_ascii_start().starts_with(b"[") {
        return Err(ApiError::bad_request("the body must be a JSON object, not an array".to_owned()));
    }
    serde_json::from_slice(body).map_err(invalid_json_error)
}

/// Returns the error for an unparsable body. The message may quote the body, so it is truncated.
pub(super) fn invalid_json_error(error: serde_json::Error) -> ApiError {
    ApiError::bad_request(format!("the body is not valid JSON for this call: {:.300}", error.to_string()))
}

/// Rejects a request with `Content-Range` or `Content-Encoding`, whose body is not the plain, complete value.
/// `Transfer-Encoding` needs no check, because actix rejects everything except `chunked`.
fn reject_partial_or_encoded_body(headers: &HeaderMap) -> Result<(), ApiError> {
    let given = |name| headers.get_all(name).map(|value| String::from_utf8_lossy(value.as_bytes()));
    if let Some(range) = given(header::CONTENT_RANGE).next() {
        let range: String = range.chars().take(100).collect();
        return Err(ApiError::bad_request(format!(
            "`Content-Range: {range}` is not supported: a write replaces the whole value. Nothing was written"
        )));
    }
    match given(header::CONTENT_ENCODING).find(|encoding| !matches!(encoding.trim(), "" | "identity")) {
        Some(encoding) => Err(ApiError::unsupported_encoding(&encoding.chars().take(100).collect::<String>())),
        None => Ok(()),
    }
}

/// Bounds the time that a body of up to `length` bytes may take.
async fn with_body_timeout<T>(length: usize, body: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    let time = BODY_TIMEOUT + TIMEOUT_PER_MIB.mul_f64(length as f64 / f64::from(1 << 20));
    tokio::time::timeout(time, body).await.map_err(|_| ApiError::body_timeout(time))?
}

async fn collect_chunks(
    mut payload: Payload,
    declared: Option<u64>,
    limit: usize,
    share: &mut BudgetShare,
) -> Result<Bytes, ApiError> {
    let Some(first) = payload.next().await else { return Ok(Bytes::new()) };
    let first = first.map_err(truncated_body_error)?;
    grow_body_reservation(share, first.len())?;
    if declared == Some(first.len() as u64) {
        // `first` is a slice of the connection's read buffer. Copy a small body, so that the connection can reuse that
        // buffer.
        return Ok(if first.len() <= MAX_COPIED_BYTES { Bytes::copy_from_slice(&first) } else { first });
    }
    let mut body = BytesMut::with_capacity(first.len());
    body.extend_from_slice(&first);
    let declared = declared.map_or(0, |length| length as usize);
    loop {
        if body.len() > limit {
            return Err(ApiError::body_too_large(limit));
        }
        let Some(piece) = payload.next().await else { return Ok(body.freeze()) };
        let piece = piece.map_err(truncated_body_error)?;
        grow_body_reservation(share, piece.len())?;
        if body.capacity() - body.len() < piece.len() && body.len() >= declared / PREALLOCATION_DIVISOR {
            // Enough of the body has arrived to trust `Content-Length`, so allocate the full size now.
            body.reserve(declared.saturating_sub(body.len()));
        }
        body.extend_from_slice(&piece);
    }
}

fn truncated_body_error(error: actix_web::error::PayloadError) -> ApiError {
    ApiError::bad_request(format!("the body ended early: {error}"))
}

#[cfg(test)]
mod tests {
    use actix_web::error::PayloadError;
    use actix_web::test::TestRequest;
    use actix_web::{FromRequest, dev};
    use futures_util::stream;

    use super::*;
    use crate::limits::LoadLimits;

    /// Sends a body of `mib` MiB, each after `pause`. Returns whether it was accepted, and after what time.
    async fn send(mib: usize, pause: Duration) -> (bool, Duration) {
        let pieces = stream::iter(0..mib).then(move |_| async move {
            tokio::time::sleep(pause).await;
            Ok::<_, PayloadError>(Bytes::from(vec![b'x'; 1 << 20]))
        });
        let mut payload: dev::Payload = dev::Payload::Stream { payload: Box::pin(pieces) };
        let payload = Payload::from_request(&TestRequest::default().to_http_request(), &mut payload).await.unwrap();
        let admission = LoadLimits::new(&muster_listener::Ceiling::default(), 16 << 20);
        let length = mib << 20;
        let mut share = admission.start_body_memory_reservation(None, length).unwrap();
        let since = tokio::time::Instant::now();
        let body = with_body_timeout(length, collect_chunks(payload, Some(length as u64), length, &mut share)).await;
        (body.is_ok_and(|body| body.len() == length), since.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_body_has_the_time_that_a_slow_line_needs() {
        // 10 Mbit/s.
        let slow = Duration::from_millis(840);
        assert!(send(1, slow).await.0 && send(16, slow).await.0);
        let (taken, after) = send(16, Duration::from_secs(10)).await;
        assert!(!taken && after < Duration::from_secs(45), "{after:?}");
        let (taken, after) = send(1, Duration::from_secs(60)).await;
        assert!(!taken && after < Duration::from_secs(13), "{after:?}");
    }

    #[test]
    fn an_array_is_not_taken_for_an_object() {
        assert!(parse_json::<muster_api::ring::ForgetRequest>(br#"{"force":true}"#).is_ok());
        assert!(parse_json::<muster_api::ring::ForgetRequest>(b" [true]").is_err());
    }
}
