//! Helpers for building responses: JSON bodies, entity tags, and the headers that describe a read's freshness.

use std::cell::RefCell;
use std::io::Write;

use actix_web::body::MessageBody;
use actix_web::http::StatusCode;
use actix_web::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use muster_api::header as muster;
use muster_api::kv::{self, Item, Value};
use muster_api::watch::{Event, EventKind};
use muster_listener::{ResponseBudget, TooMuchUnread};
use muster_store::model::{Page, ReadResult, Versioned};
use serde::Serialize;
use uuid::Uuid;

use crate::reservation::ResponseReservation;

/// `Muster-Node`.
pub(super) const NODE: HeaderName = HeaderName::from_static(muster::NODE);
/// `Muster-Cluster`.
pub(super) const CLUSTER: HeaderName = HeaderName::from_static(muster::CLUSTER);
pub(super) const CLUSTER_NAME: HeaderName = HeaderName::from_static(muster::CLUSTER_NAME);
pub(super) const SUCCESSOR: HeaderName = HeaderName::from_static(muster::SUCCESSOR);
pub(super) const REPLACES: HeaderName = HeaderName::from_static(muster::REPLACES);
const LEADER: HeaderName = HeaderName::from_static(muster::LEADER);
const REVISION: HeaderName = HeaderName::from_static(muster::REVISION);
const CREATE_REVISION: HeaderName = HeaderName::from_static(muster::CREATE_REVISION);
const KEY_VERSION: HeaderName = HeaderName::from_static(muster::KEY_VERSION);
const LEASE: HeaderName = HeaderName::from_static(muster::LEASE);
pub(super) const TTL_MS: HeaderName = HeaderName::from_static(muster::TTL_MS);
pub(super) const OLDEST_REVISION: HeaderName = HeaderName::from_static(muster::OLDEST_REVISION);
pub(super) const READ_REVISION: HeaderName = HeaderName::from_static(muster::READ_REVISION);
const STALENESS_MS: HeaderName = HeaderName::from_static(muster::STALENESS_MS);
pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A response with a JSON body.
pub(super) fn json<T: Serialize>(status: StatusCode, body: &T) -> HttpResponse {
    match serde_json::to_vec(body) {
        Ok(bytes) => HttpResponse::build(status).insert_header((header::CONTENT_TYPE, JSON)).body(bytes),
        // Our types have only string keys and finite numbers, so this is a bug. Don't let it kill the worker.
        Err(_) => HttpResponse::InternalServerError().finish(),
    }
}

/// A response with status 200 and a JSON body.
pub(super) fn ok_json<T: Serialize>(body: &T) -> HttpResponse {
    json(StatusCode::OK, body)
}

/// Like [`ok_json`], for results that were read under `reservation`. The body keeps its part of the reservation until
/// the client has read it.
///
/// # Errors
/// If the body is larger than expected, and the budget has no room for the rest.
pub(super) fn reserved_json<T: Serialize>(
    body: &T,
    reservation: &ResponseReservation,
) -> Result<HttpResponse, TooMuchUnread> {
    // A buffer that grows would need twice the memory while it is copied.
    let mut bytes = Vec::with_capacity(reservation.buffer_size().max(128));
    if serde_json::to_writer(&mut bytes, body).is_err() {
        return Ok(HttpResponse::InternalServerError().finish());
    }
    let bytes = Bytes::from(bytes);
    let mut response = HttpResponse::Ok();
    response.insert_header((header::CONTENT_TYPE, JSON));
    if !ResponseBudget::is_large_enough_to_share(&bytes) {
        return Ok(response.body(bytes));
    }
    Ok(response.body(ResponseBudget::body_from_charged_bytes(reservation.charge_response(bytes)?)))
}

/// Counts the response's body against the memory budget in `outgoing` until the client has read it.
///
/// # Errors
/// If clients have left too many responses unread.
pub(super) fn charge_to_memory_budget(
    response: HttpResponse,
    request: &HttpRequest,
    outgoing: &ResponseBudget,
) -> Result<HttpResponse, TooMuchUnread> {
    let (head, body) = response.into_parts();
    match body.try_into_bytes() {
        Ok(bytes) => Ok(head.set_body(outgoing.try_build_body(request.peer_addr(), bytes)?)),
        Err(body) => Ok(head.set_body(body)),
    }
}

/// Formats the entity tag `"<revision>"`. It is a strong tag, because a key's value at a given revision never changes.
pub(super) fn etag(revision: u64) -> HeaderValue {
    // Two quotes and the 20 digits of the largest u64, formatted on the stack.
    let mut text = [0u8; 22];
    let mut rest = &mut text[..];
    let _ = write!(rest, "\"{revision}\"");
    let unused = rest.len();
    HeaderValue::from_bytes(&text[..22 - unused]).unwrap_or(HeaderValue::from_static("\"\""))
}

/// Formats an ID as a header value. Nearly every response has the same three IDs, so each thread caches the latest ones.
pub(super) fn id_header_value(id: Uuid) -> HeaderValue {
    const CAPACITY: usize = 4;
    thread_local! {
        static RECENT: RefCell<Vec<(Uuid, HeaderValue)>> = const { RefCell::new(Vec::new()) };
    }
    RECENT.with_borrow_mut(|recent| {
        if let Some((_, value)) = recent.iter().find(|(known, _)| *known == id) {
            return value.clone();
        }
        let value = HeaderValue::try_from(id.to_string()).unwrap_or(HeaderValue::from_static(""));
        recent.truncate(CAPACITY - 1);
        recent.insert(0, (id, value.clone()));
        value
    })
}

/// Sets `ETag`, `Muster-Create-Revision`, `Muster-Key-Version` and `Muster-Lease`.
pub(super) fn set_version_headers(headers: &mut HeaderMap, found: &Versioned) {
    headers.insert(header::ETAG, etag(found.modify_revision));
    headers.insert(CREATE_REVISION, HeaderValue::from(found.create_revision));
    headers.insert(KEY_VERSION, HeaderValue::from(found.version));
    if let Some(Ok(lease)) = found.lease.map(|lease| lease.to_string().try_into()) {
        headers.insert(LEASE, lease);
    }
}

/// Converts a key and its value to the JSON type.
pub(super) fn to_api_item(key: &Bytes, found: &Versioned) -> Item {
    Item {
        key: key.clone().into(),
        value: Some(Value(found.value.clone())),
        content_type: found.content_type.as_ref().map(|text| String::from_utf8_lossy(text).into_owned()),
        create_revision: found.create_revision,
        modify_revision: found.modify_revision,
        version: found.version,
        lease: found.lease,
        ttl_ms: None,
    }
}

/// Converts a page to the JSON type.
pub(super) fn to_api_page(page: &Page, keys_only: bool) -> kv::Page {
    let items = page.items.iter().map(|(key, found)| to_api_item(key, found));
    let items = items.map(|item| if keys_only { Item { value: None, ..item } } else { item });
    kv::Page {
        revision: page.revision,
        items: items.collect(),
        prefixes: None,
        next: page.next_start_after().map(Into::into),
    }
}

/// Builds the JSON event for a change to a key. `current` is `None` for a delete.
pub(super) fn to_api_event(
    key: &Bytes,
    revision: u64,
    current: Option<&Versioned>,
    previous: Option<&Versioned>,
) -> Event {
    let (kind, now) = match current {
        Some(found) => (EventKind::Put, to_api_item(key, found)),
        None => (EventKind::Delete, Item { key: key.clone().into(), modify_revision: revision, ..Item::default() }),
    };
    Event {
        kind,
        item: now,
        expired: false,
        previous: previous.map(|found| to_api_item(key, found)),
        time: None,
        author: None,
        message: None,
    }
}

/// Sets `Muster-Revision`.
pub(super) fn set_revision_header(headers: &mut HeaderMap, revision: u64) {
    headers.insert(REVISION, HeaderValue::from(revision));
}

/// Sets `Muster-Revision`, `Muster-Staleness-Ms` and `Muster-Leader` for a read.
pub(super) fn set_freshness_headers<T>(headers: &mut HeaderMap, reading: &ReadResult<T>) {
    set_revision_header(headers, reading.revision);
    let staleness = match reading.staleness {
        // Rounded up, because it is an upper bound.
        Some(bound) => HeaderValue::from(u64::try_from(bound.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)),
        None => HeaderValue::from_static(muster::UNKNOWN),
    };
    headers.insert(STALENESS_MS, staleness);
    if let Some(leader) = reading.leader {
        headers.insert(LEADER, id_header_value(leader));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The applied revision can be older than a body that was read a moment ago. A header needs the revision of that
    /// read, or `revision_for_response`.
    #[test]
    fn only_reviewed_code_asks_for_the_applied_revision() {
        let reviewed = [
            ("activity.rs", 1, "a figure for monitoring"),
            ("etcd/watch.rs", 5, "responses without events, which must not be ahead of their watches"),
            ("http/routes/history.rs", 1, "the revision is the body"),
            ("http/routes/kv.rs", 1, "whether a read has to wait"),
            ("http/routes/watch.rs", 6, "whether a watch has to wait"),
        ];
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let (mut pending, mut found) = (vec![root.clone()], Vec::new());
        while let Some(path) = pending.pop() {
            if path.is_dir() {
                pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            } else if path.extension() == Some("rs".as_ref()) {
                let calls = std::fs::read_to_string(&path).unwrap().matches(concat!("keyspace", ".revision()")).count();
                found.extend((calls > 0).then(|| (path.strip_prefix(&root).unwrap().display().to_string(), calls)));
            }
        }
        found.sort();
        assert_eq!(found, reviewed.map(|(file, calls, _purpose)| (file.to_owned(), calls)));
    }

    #[test]
    fn an_etag_is_the_quoted_revision() {
        assert_eq!(etag(0), "\"0\"");
        assert_eq!(etag(u64::MAX), "\"18446744073709551615\"");
    }
}
