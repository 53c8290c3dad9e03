//! `/d/{key}`: translates between HTTP and the ring keyspace.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{self, Accept, Header as _, HeaderMap, HeaderName, HeaderValue, Quality};
use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use muster_api::error::ErrorCode;
use muster_api::kv::Value;
use muster_api::lease::{MAX_TTL, MIN_TTL};
use muster_api::ring::{RingItem, RingKeys, RingWriteResponse, Sibling, Siblings};
use muster_api::users::{Access, KeyspaceKind};
use muster_api::{Key, header as muster};
use muster_cluster::world;
use muster_ring_core::quorum::Consistency;
use muster_ring_core::record::timestamp_to_millis;
use muster_ring_core::{CausalContext, Metadata, Record, Version};
use muster_server::service::ring::{KeyPage, KeyState, PageRequest, REPLICATION_FACTOR, RingChange, RingRequest};
use muster_store::disk::reservation::Reservation;
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::kv::{display_type, parse_content_type_header, set_value_headers};
use super::lease;
use crate::AppState;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{Query, invalid_parameter};
use crate::http::{authorize, body, caller, idempotency, response};
use crate::reservation::{Encoding, ResponseReservation};

const CONTEXT: HeaderName = HeaderName::from_static(muster::CONTEXT);
const SIBLINGS: HeaderName = HeaderName::from_static(muster::SIBLINGS);
const COPIES_HEADER: HeaderName = HeaderName::from_static(muster::COPIES);
const LAYOUT: HeaderName = HeaderName::from_static(muster::LAYOUT);

/// Read a key of the ring.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/d/{key}", tag = "ring", operation_id = "getRingKey",
    params(params::RingKeyPath, params::Timeout, params::RingConsistency, params::RingRead),
    responses(
        (status = 200,
            description = "The latest value. With `siblings=all`, all values, the latest first. In \
                `multipart/mixed`, each is a part with its `Content-Type`. A part with `Muster-Deleted: true` stands \
                for a delete.",
            content((inline(Binary) = "application/octet-stream"), (Siblings = "application/json"),
                ("multipart/mixed"), ("*/*")),
            headers(("Muster-Context"), ("Muster-Siblings"), ("Muster-Copies"), ("Muster-Layout"), ("Muster-Ttl-Ms"))),
        BadRequest, NotFound, TooLarge, Overloaded, Internal, Unavailable,
    ),
))]
pub(super) async fn get_ring_key(
    app: &AppState,
    request: &HttpRequest,
    raw_key: &str,
) -> Result<HttpResponse, ApiError> {
    let key = parse_and_authorize_key(app, request, raw_key, Access::Read).await?;
    let mut query = Query::parse(request.query_string())?;
    let wants_all = take_wants_all_siblings(&mut query)?;
    let with_ttl = query.take_bool("with_ttl")?;
    let (consistency, timeout) = take_consistency_and_timeout(&mut query)?;
    query.reject_unknown_parameters()?;
    reject_conditional_request(request)?;
    let key = Bytes::from(key);
    let found =
        app.ring_queue.execute(&app.ring, RingRequest { key: key.clone(), change: None, consistency, timeout }).await?;
    parse_and_authorize_key(app, request, raw_key, Access::Read).await?;
    let versions = found.record.versions();
    let latest = found.record.newest_live_version();
    let context = encode_read_context(&key, &found.record, wants_all);
    let mut response = match latest {
        Some(_) if wants_all => {
            // Check the budget before copying and base64-encoding the values.
            let values = versions.iter().filter_map(|version| version.value.as_ref());
            app.response_budget.check_capacity(request.peer_addr(), values.map(Bytes::len).sum::<usize>() / 3 * 4)?;
            let response = if prefers_multipart(request) {
                build_multipart_siblings_response(versions)
            } else {
                build_json_siblings_response(versions, context.clone(), app.ring.now_timestamp())
            };
            response::charge_to_memory_budget(response, request, &app.response_budget)?
        }
        Some(Version { value: Some(value), metadata: Metadata { content_type, .. }, .. }) => {
            // A key's concurrent values (siblings) share one buffer. Copy the value, so that a slow client does not
            // keep that whole buffer alive.
            let value = if versions.len() == 1 { value.clone() } else { Bytes::copy_from_slice(value) };
            let content_type = display_type(request, &value, content_type.as_deref().map(str::as_bytes));
            let mut response = HttpResponse::Ok().body(app.response_budget.try_build_body(request.peer_addr(), value)?);
            set_value_headers(response.headers_mut(), content_type);
            response
        }
        _ => ApiError::no_such_key("/d", &key.into()).into_response(),
    };
    set_ring_headers(app, response.headers_mut(), &found, &context);
    if with_ttl && let Some(ttl_ms) = latest.and_then(|latest| remaining_ttl_ms(latest, app.ring.now_timestamp())) {
        response.headers_mut().insert(response::TTL_MS, ttl_ms.into());
    }
    Ok(response)
}

/// Removes and parses the `siblings` parameter.
fn take_wants_all_siblings(query: &mut Query<'_>) -> Result<bool, ApiError> {
    match query.take_text("siblings").as_deref() {
        None => Ok(false),
        Some("all") => Ok(true),
        Some(other) => Err(invalid_parameter("siblings", other, "the only valid value is `all`")),
    }
}

/// Returns the context that covers what a read shows: all siblings, or only the latest value.
fn encode_read_context(key: &[u8], record: &Record, shows_all: bool) -> String {
    let latest = record.newest_live_version();
    record.encode_client_context(key, |version| shows_all || latest.is_some_and(|latest| latest.dot == version.dot))
}

fn remaining_ttl_ms(version: &Version, now: u64) -> Option<u64> {
    // Rounding and the clocks of other nodes must not yield a TTL that a write would refuse.
    Some(timestamp_to_millis(version.metadata.expires?.saturating_sub(now)).clamp(1, MAX_TTL.as_millis() as u64))
}

fn to_api_sibling(version: &Version, now: u64) -> Sibling {
    Sibling {
        value: version.value.clone().map(Value),
        deleted: version.value.is_none(),
        content_type: version.metadata.content_type.clone(),
        ttl_ms: remaining_ttl_ms(version, now),
    }
}

fn build_json_siblings_response(versions: &[Version], context: String, now: u64) -> HttpResponse {
    response::ok_json(&Siblings { context, siblings: versions.iter().map(|it| to_api_sibling(it, now)).collect() })
}

/// Whether the client prefers `multipart/mixed` to JSON. `*/*` means JSON.
fn prefers_multipart(request: &HttpRequest) -> bool {
    let accepted = Accept::parse(request).map(|accept| accept.0).unwrap_or_default();
    let quality = |name: &str| {
        let named = accepted.iter().filter(|range| range.item.essence_str() == name);
        named.map(|range| range.quality).max().unwrap_or(Quality::ZERO)
    };
    quality("multipart/mixed") > quality("application/json")
}

/// Returns the siblings as Riak does: each is one part of a `multipart/mixed` message, with its own `Content-Type`.
fn build_multipart_siblings_response(versions: &[Version]) -> HttpResponse {
    // A random boundary cannot occur in any value, because it is chosen after the values were written.
    let boundary = Uuid::new_v4().simple().to_string();
    let mut body = Vec::new();
    for version in versions {
        let head = match (&version.value, &version.metadata.content_type) {
            (None, _) => format!("{}: true", muster::DELETED),
            (Some(_), Some(content_type)) => format!("{}: {content_type}", header::CONTENT_TYPE),
            (Some(_), None) => format!("{}: application/octet-stream", header::CONTENT_TYPE),
        };
        body.extend_from_slice(format!("--{boundary}\r\n{head}\r\n\r\n").as_bytes());
        body.extend_from_slice(version.value.as_deref().unwrap_or_default());
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{boundary}--\r\n").as_bytes());
    let mut response = HttpResponse::Ok().body(body);
    set_value_headers(response.headers_mut(), Some(format!("multipart/mixed; boundary={boundary}").as_bytes()));
    response
}

/// List keys of the ring.
///
/// It fails with 503 unless a quorum of each slot's owners responds. With `partial=true`, it lists the rest instead.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/d", tag = "ring", operation_id = "listRingKeys",
    params(params::RingListing),
    responses(
        (status = 200, body = RingKeys,
            description = "One page of keys that have a value, in byte order."),
        BadRequest, TooLarge, Overloaded, Unavailable,
    ),
))]
pub(super) async fn list_ring_keys(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let limit = query.take_page_limit()?;
    let prefix: Bytes = query.take_ring_key("prefix")?.unwrap_or_default().into();
    let wanted = || muster_store::model::Keys::Prefix(prefix.clone());
    let allow = || app.gate.check_key_access(&caller(request), Access::Read, KeyspaceKind::Ring, wanted);
    authorize(app, request, allow).await?;
    let after = query.take_ring_key("start_after")?.map(Bytes::from);
    let allows_partial = query.take_bool("partial")?;
    let with_values = query.take_bool("with_values")?;
    let wants_all = take_wants_all_siblings(&mut query)?;
    query.reject_unknown_parameters()?;
    if wants_all && !with_values {
        return Err(ApiError::bad_request("`siblings=all` needs `with_values=true`"));
    }
    let wanted = PageRequest { prefix: prefix.clone(), after, limit, with_values };
    let page = app.ring_queue.list(&app.ring, wanted, app.limits.value_size).await?;
    allow()?;
    let reservation = ResponseReservation::new(app, request.peer_addr(), Encoding::Json);
    reservation.reserve(page.size())?;
    let KeyPage { keys, next, slots_without_quorum: missing } = page;
    if !missing.is_empty() && !allows_partial {
        let message = format!(
            "too few owners of {} of the ring's slots responded, so the listing could omit keys or include deleted \
             ones; an HTTP client can accept that with `partial=true`",
            missing.len()
        );
        return Err(ApiError::new(ErrorCode::TooFewCopies, message));
    }
    let now = app.ring.now_timestamp();
    let items = keys.iter().filter_map(|(key, record)| to_api_item(key, record.as_ref()?, wants_all, now));
    let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
    let page = RingKeys {
        keys: keys.iter().map(|(key, _)| text(key)).collect(),
        items: with_values.then(|| items.collect()),
        next: next.as_ref().map(text),
        complete: missing.is_empty(),
        missing_slots: missing.into_iter().collect(),
    };
    Ok(response::reserved_json(&page, &reservation)?)
}

/// Converts a record to an item of a listing. Returns `None` if it has no value.
fn to_api_item(key: &[u8], record: &Record, shows_all: bool, now: u64) -> Option<RingItem> {
    let latest = record.newest_live_version()?;
    let Sibling { value, content_type, ttl_ms, .. } = to_api_sibling(latest, now);
    let others = record.versions().iter().filter(|version| shows_all && version.dot != latest.dot);
    Some(RingItem {
        key: String::from_utf8_lossy(key).into_owned(),
        value,
        content_type,
        ttl_ms,
        context: encode_read_context(key, record, shows_all),
        siblings: record.versions().len(),
        others: others.map(|version| to_api_sibling(version, now)).collect(),
    })
}

/// Parses the key in a path and checks that the client may access it.
async fn parse_and_authorize_key(
    app: &AppState,
    request: &HttpRequest,
    raw_key: &str,
    access: Access,
) -> Result<String, ApiError> {
    let key = Key::from_path(raw_key)?;
    let keys = || muster_store::model::Keys::One(key.clone().into());
    authorize(app, request, || app.gate.check_key_access(&caller(request), access, KeyspaceKind::Ring, keys)).await?;
    Ok(key.to_str()?.to_owned())
}

/// Write a key of the ring.
#[cfg_attr(test, utoipa::path(
    method(put, post), path = "/d/{key}", tag = "ring", operation_id = "putRingKey",
    params(
        ("ttl" = Option<String>, Query, description = "The value expires this long after the write, such as 30m."),
        params::RingKeyPath, params::Timeout, params::RingConsistency, params::RingWriteHeaders, params::RingWrite,
    ),
    request_body(
        description = "The value: any bytes. The node takes any `Content-Type`, and returns it to readers.",
        content((inline(Binary) = "application/octet-stream")),
    ),
    responses(
        (status = 200, body = RingWriteResponse,
            description = "Written. A quorum of the owners has it on disk, unless `consistency` says otherwise.",
            headers(("Muster-Context"), ("Muster-Siblings"), ("Muster-Copies"), ("Muster-Layout"))),
        BadRequest, RequestTimeout, Conflict, TooLarge, UnsupportedEncoding, Overloaded, Internal, Unavailable,
        Timeout, DiskFull,
    ),
))]
pub(super) async fn put_ring_key(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    raw_key: &str,
) -> Result<HttpResponse, ApiError> {
    let key = parse_and_authorize_key(app, request, raw_key, Access::Write).await?;
    let content_type = parse_content_type_header(request)?;
    let mut query = Query::parse(request.query_string())?;
    let ttl = query.take_duration("ttl")?.map(validate_ttl_ms).transpose()?;
    let mut options = parse_write_options(app, request, query, key.as_str())?;
    let began = tokio::time::Instant::now();
    // Keep the body's memory reservation (`_share`) until the write completes, because the bytes stay in memory until
    // then.
    let (value, _share) = body::read_request_body(app, request, payload, app.limits.value_size).await?;
    parse_and_authorize_key(app, request, raw_key, Access::Write).await?;
    let expires = match ttl {
        Some(ttl_ms) => Some(app.ring.compute_expiry_timestamp(ttl_ms, options.timeout).await?),
        None => None,
    };
    // The client has stated the age before its upload, which may have been slow.
    options.sent_before = options.sent_before.map(|age| age.saturating_add(began.elapsed()));
    write_to_ring(app, key, Some(value), Metadata { content_type, expires }, options).await
}

/// Checks a `ttl`, and returns it in milliseconds. It may be shorter than a lease's, because a client that merges
/// siblings writes back the time that they have left.
fn validate_ttl_ms(ttl: Duration) -> Result<u64, ApiError> {
    if !ttl.is_zero() && ttl < MIN_TTL { Ok(ttl.as_millis() as u64) } else { lease::validate_ttl_ms(ttl) }
}

/// Delete a key of the ring.
#[cfg_attr(test, utoipa::path(
    delete, path = "/d/{key}", tag = "ring", operation_id = "deleteRingKey",
    params(params::RingKeyPath, params::Timeout, params::RingConsistency, params::RingWriteHeaders, params::RingWrite),
    responses(
        (status = 200, body = RingWriteResponse,
            description = "Written. A quorum of the owners has it on disk, unless `consistency` says otherwise.",
            headers(("Muster-Context"), ("Muster-Siblings"), ("Muster-Copies"), ("Muster-Layout"))),
        BadRequest, Conflict, TooLarge, Overloaded, Internal, Unavailable, Timeout,
    ),
))]
pub(super) async fn delete_ring_key(
    app: &AppState,
    request: &HttpRequest,
    raw_key: &str,
) -> Result<HttpResponse, ApiError> {
    let key = parse_and_authorize_key(app, request, raw_key, Access::Write).await?;
    let options = parse_write_options(app, request, Query::parse(request.query_string())?, key.as_str())?;
    write_to_ring(app, key, None, Metadata::default(), options).await
}

async fn write_to_ring(
    app: &AppState,
    name: String,
    value: Option<Bytes>,
    metadata: Metadata,
    options: RingWriteOptions,
) -> Result<HttpResponse, ApiError> {
    let RingWriteOptions { id, sent_before, seen, consistency, timeout } = options;
    // Mix the value into the write's id, so that the same `Idempotency-Key` with a different value counts as a
    // different write.
    let id = id ^ value.as_ref().map_or(0, |value| xxh3_64(value));
    let change = RingChange { id, sent_before, seen, value, metadata };
    let key = Bytes::copy_from_slice(name.as_bytes());
    let found =
        app.ring_queue.execute(&app.ring, RingRequest { key, change: Some(change), consistency, timeout }).await?;
    let context = found.record.encode_client_context(name.as_bytes(), |version| version.write == id);
    let written = RingWriteResponse { key: name, context, copies: found.copies };
    let mut response = response::json(StatusCode::OK, &written);
    set_ring_headers(app, response.headers_mut(), &found, &written.context);
    Ok(response)
}

/// Sets the headers for the context, the sibling count, the number of copies and the layout version.
fn set_ring_headers(app: &AppState, headers: &mut HeaderMap, found: &KeyState, context: &str) {
    headers.insert(LAYOUT, HeaderValue::from(app.ring.layout().version));
    headers.insert(CONTEXT, HeaderValue::from_str(context).unwrap_or(HeaderValue::from_static(muster::EMPTY_CONTEXT)));
    if found.record.versions().len() > 1 {
        headers.insert(SIBLINGS, HeaderValue::from(found.record.versions().len()));
    }
    let copies = format!("{}/{}", found.copies, found.owners);
    headers.insert(COPIES_HEADER, HeaderValue::from_str(&copies).unwrap_or(HeaderValue::from_static("0/0")));
}

struct RingWriteOptions {
    id: u64,
    sent_before: Option<Duration>,
    seen: CausalContext,
    consistency: Consistency,
    timeout: Duration,
}

fn parse_write_options(
    app: &AppState,
    request: &HttpRequest,
    mut query: Query<'_>,
    key: &str,
) -> Result<RingWriteOptions, ApiError> {
    let (consistency, timeout) = take_consistency_and_timeout(&mut query)?;
    let sent_before = query.take_duration("sent_before")?;
    query.reject_unknown_parameters()?;
    reject_conditional_request(request)?;
    let seen = match request.headers().get(CONTEXT).map(HeaderValue::to_str) {
        None => CausalContext::All,
        Some(Ok(muster::EMPTY_CONTEXT)) => CausalContext::empty(),
        Some(text) => {
            let now_ms = app.keyspace.clock().now().as_millis() as u64;
            let seen = CausalContext::parse(text.unwrap_or_default(), key.as_bytes(), now_ms);
            seen.map_err(|error| ApiError::bad_request(error.to_string()))?
        }
    };
    let id = match idempotency::parse_idempotency_key(request.headers())? {
        Some(text) => xxh3_64(&[key.as_bytes(), &[0], text.as_bytes()].concat()),
        None if sent_before.is_some() => {
            return Err(ApiError::bad_request("`sent_before` needs the `Idempotency-Key` of the first attempt"));
        }
        None => world::random(),
    };
    Ok(RingWriteOptions { id, sent_before, seen, consistency, timeout })
}

/// Removes and parses the `consistency` and `timeout` parameters.
fn take_consistency_and_timeout(query: &mut Query<'_>) -> Result<(Consistency, Duration), ApiError> {
    let consistency =
        query.take_text("consistency").map_or(Ok(Consistency::Quorum), |text| parse_consistency(&text))?;
    Ok((consistency, query.take_timeout()?))
}

fn parse_consistency(text: &str) -> Result<Consistency, ApiError> {
    match (text, text.parse::<usize>()) {
        ("one", _) => Ok(Consistency::Count(1)),
        ("quorum", _) => Ok(Consistency::Quorum),
        ("all", _) => Ok(Consistency::All),
        (_, Ok(count)) if (1..=REPLICATION_FACTOR).contains(&count) => Ok(Consistency::Count(count)),
        _ => {
            let hint = format!(
                "a key has {REPLICATION_FACTOR} owners; expected a number from 1 to {REPLICATION_FACTOR}, one, \
                 quorum or all"
            );
            Err(invalid_parameter("consistency", text, &hint))
        }
    }
}

/// Rejects conditional requests, because a leaderless quorum cannot check a condition and write atomically.
fn reject_conditional_request(request: &HttpRequest) -> Result<(), ApiError> {
    let given = [header::IF_MATCH, header::IF_NONE_MATCH].into_iter().find(|name| request.headers().contains_key(name));
    match given {
        Some(name) => Err(ApiError::new(
            ErrorCode::UseKv,
            format!("the ring does not support `{name}`; use /kv for this key, or `Muster-Context`"),
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use actix_web::body::MessageBody;
    use actix_web::test::TestRequest;
    use muster_ring_core::{Actor, Dot};

    use super::*;

    #[test]
    fn owners_are_named_or_counted() {
        let taken =
            |query| take_consistency_and_timeout(&mut Query::parse(query).unwrap()).map(|(consistency, _)| consistency);
        for (query, consistency) in [
            ("", Consistency::Quorum),
            ("consistency=one", Consistency::Count(1)),
            ("consistency=3", Consistency::Count(3)),
            ("consistency=quorum", Consistency::Quorum),
            ("consistency=all", Consistency::All),
            ("consistency=2", Consistency::Count(2)),
        ] {
            assert_eq!(taken(query).unwrap(), consistency, "{query}");
        }
        for (query, why) in [
            (
                "consistency=5",
                "`5` for query parameter `consistency`: a key has 3 owners; expected a number from 1 to 3",
            ),
            ("consistency=0", "from 1 to 3"),
            ("consistency=linearizable", "`linearizable` for query parameter `consistency`: a key"),
        ] {
            let refused = format!("{:?}", taken(query).unwrap_err());
            assert!(refused.contains(why), "{query}: {refused}");
        }
    }

    #[test]
    fn siblings_are_parts_only_for_clients_that_prefer_them() {
        let prefers =
            |accept| prefers_multipart(&TestRequest::default().insert_header(("accept", accept)).to_http_request());
        for accept in ["multipart/mixed", "Multipart/Mixed, */*;q=0.5", "application/json;q=0.7, multipart/mixed"] {
            assert!(prefers(accept), "{accept}");
        }
        for accept in ["", "*/*", "application/json, multipart/mixed", "multipart/mixed;q=0", "text/html;;,"] {
            assert!(!prefers(accept), "{accept}");
        }
        assert!(!prefers_multipart(&TestRequest::default().to_http_request()));
    }

    #[test]
    fn each_sibling_is_a_part() {
        let version = |value: Option<&'static str>, content_type: Option<&str>| Version {
            dot: Dot { timestamp: 1, actor: Actor(1) },
            write: 1,
            value: value.map(Bytes::from),
            metadata: Metadata { content_type: content_type.map(str::to_owned), expires: None },
        };
        let response = build_multipart_siblings_response(&[
            version(Some("a\r\n--b"), Some("text/plain")),
            version(None, None),
            version(Some(""), None),
        ]);
        let content_type = response.headers().get("content-type").unwrap().to_str().unwrap().to_owned();
        let boundary = content_type.strip_prefix("multipart/mixed; boundary=").unwrap();
        let body = response.into_body().try_into_bytes().unwrap();
        let expected = "--B\r\ncontent-type: text/plain\r\n\r\na\r\n--b\r\n--B\r\nmuster-deleted: true\r\n\r\n\r\n\
                        --B\r\ncontent-type: application/octet-stream\r\n\r\n\r\n--B--\r\n";
        assert_eq!(String::from_utf8_lossy(&body).replace(boundary, "B"), expected);
    }
}
