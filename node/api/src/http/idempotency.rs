//! Idempotent writes. A client identifies a write with a session and sequence number or with an `Idempotency-Key`, so
//! that the cluster can recognize a retry.
//!
//! The resulting [`RetryId`] includes a digest of the request, so that the cluster notices if the same identifier is
//! reused for a different request.

use actix_web::http::header::{HeaderMap, HeaderName};
use crc32fast::Hasher;
use muster_api::header::{IDEMPOTENCY_KEY, MAX_IDEMPOTENCY_KEY};
use muster_api::session::{PARAMETER, WriteId, WriteIdError};
use muster_store::model::{Command, Condition, Idempotency, Lifetime, Operation, Put, RetryId};

use super::error::ApiError;
use super::query::Query;

const NAME: HeaderName = HeaderName::from_static(IDEMPOTENCY_KEY);
/// The maximum number of writes in a session whose results the client has not acknowledged yet. Every node keeps those
/// results in memory, so their number must be bounded. Only a buggy client reaches this limit.
const MAX_UNSETTLED: u64 = 1 << 16;

/// Takes the write's session and sequence number from the query.
pub(super) fn take_session_write_id(query: &mut Query<'_>) -> Result<Option<WriteId>, ApiError> {
    let Some(text) = query.take_text(PARAMETER) else { return Ok(None) };
    let id: WriteId = text.parse().map_err(|error: WriteIdError| ApiError::bad_request(error.to_string()))?;
    match id.number - id.settled_below {
        0..MAX_UNSETTLED => Ok(Some(id)),
        _ => Err(ApiError::bad_request(format!(
            "too many outstanding writes in this session: the limit is {MAX_UNSETTLED}"
        ))),
    }
}

/// Returns the identifier by which the cluster recognizes retries of `operation`, built from `session` or the
/// `Idempotency-Key` header. Returns `None` if the client sent neither.
pub(super) fn build_retry_id(
    headers: &HeaderMap,
    session: Option<WriteId>,
    operation: &Operation,
) -> Result<Option<RetryId>, ApiError> {
    match (parse_idempotency_key(headers)?, session) {
        (None, session) => Ok(session.map(|id| RetryId::Session { id, digest: operation_digest(operation) })),
        (Some(key), None) => {
            Ok(Some(RetryId::Key(Idempotency { key: key.to_owned(), digest: operation_digest(operation) })))
        }
        (Some(_), Some(_)) => Err(ApiError::bad_request("a write can have a session or an Idempotency-Key, not both")),
    }
}

/// Returns the validated `Idempotency-Key` header.
pub(super) fn parse_idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let mut lines = headers.get_all(&NAME);
    let Some(line) = lines.next() else { return Ok(None) };
    let text = line.as_bytes();
    let fits = (1..=MAX_IDEMPOTENCY_KEY).contains(&text.len()) && text.iter().all(|byte| (0x20..=0x7e).contains(byte));
    match std::str::from_utf8(text) {
        Ok(key) if fits && lines.next().is_none() => Ok(Some(key)),
        _ => Err(ApiError::bad_request(format!(
            "Idempotency-Key must be one header of 1 to {MAX_IDEMPOTENCY_KEY} bytes of visible ASCII text"
        ))),
    }
}

/// Returns a digest of `operation` that combines two checksums: one over the value, and one over all other fields.
///
/// The digest detects mistakes, not attacks. Nodes of different releases compare digests, so the algorithm must be
/// stable across builds, which the standard library's hasher is not.
fn operation_digest(operation: &Operation) -> u64 {
    let mut rest = Hasher::new();
    let mut of_value = Hasher::new();
    let mut text = |text: &[u8]| {
        rest.update(&(text.len() as u64).to_le_bytes());
        rest.update(text);
    };
    match operation {
        Operation::Put(Put { key, value: Some(value), content_type, lifetime: Lifetime::Unlimited }, condition) => {
            text(b"put");
            text(key);
            text(content_type.as_deref().unwrap_or_default());
            text(condition_to_text(condition).as_bytes());
            of_value.update(value);
        }
        Operation::Delete(key, condition) => {
            text(b"delete");
            text(key);
            text(condition_to_text(condition).as_bytes());
        }
        Operation::DeletePrefix(prefix) => {
            text(b"delete prefix");
            text(prefix);
        }
        // Hash all other operations in their Raft log encoding, which is also stable across releases.
        newer => text(&postcard::to_vec(&Command::Kv(newer.clone())).unwrap_or_default()),
    }
    u64::from(rest.finalize()) << 32 | u64::from(of_value.finalize())
}

fn condition_to_text(condition: &Condition) -> String {
    let list = |name: &str, revisions: &[u64]| {
        let texts: Vec<String> = revisions.iter().map(u64::to_string).collect();
        format!("{name} {}", texts.join(","))
    };
    match condition {
        Condition::Always => String::new(),
        Condition::Exists => "exists".to_owned(),
        Condition::Absent => "absent".to_owned(),
        Condition::ModifiedAt(revisions) => list("at", revisions),
        Condition::NotModifiedAt(revisions) => list("not at", revisions),
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::HeaderValue;

    use super::*;

    fn put(key: &'static str, value: &'static str, condition: Condition) -> Operation {
        Operation::Put(Put::new(key, value), condition)
    }

    #[test]
    fn a_digest_covers_every_part_of_a_request() {
        let digests = [
            put("k", "v", Condition::Always),
            put("k", "w", Condition::Always),
            put("l", "v", Condition::Always),
            put("k", "v", Condition::Absent),
            put("k", "v", Condition::ModifiedAt(vec![5])),
            put("k", "v", Condition::NotModifiedAt(vec![5])),
            Operation::Delete("k".into(), Condition::Always),
            Put { lifetime: Lifetime::Ttl(1_000), ..Put::new("k", "v") }.into(),
            Put { lifetime: Lifetime::Ttl(2_000), ..Put::new("k", "v") }.into(),
            Operation::DeletePrefix("k".into()),
        ]
        .map(|operation| operation_digest(&operation));
        let distinct: std::collections::BTreeSet<u64> = digests.into_iter().collect();
        assert_eq!(distinct.len(), digests.len());
    }

    #[test]
    fn a_digest_is_the_same_in_every_release() {
        assert_eq!(operation_digest(&put("k", "v", Condition::Absent)), 13_115_870_821_365_332_868);
    }

    #[test]
    fn only_short_visible_text_is_a_key() {
        let given = |value: &[u8]| {
            let mut headers = HeaderMap::new();
            headers.insert(NAME, HeaderValue::from_bytes(value).unwrap());
            parse_idempotency_key(&headers).map(|key| key.map(str::to_owned))
        };
        assert_eq!(given(b"order 17").unwrap().unwrap(), "order 17");
        assert!(given(&[b'x'; 128]).is_ok());
        assert!(given(&[b'x'; 129]).is_err());
        assert!(given(b"").is_err());
        assert!(given(b"a\tb").is_err());
        assert!(given(b"\xc3\xa4").is_err());
    }
}
