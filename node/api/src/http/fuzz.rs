//! The fuzz targets for queries, headers and bodies of requests; see `crate::fuzz`.

use actix_web::http::header::{self, HeaderMap, HeaderName, HeaderValue};
use muster_store::model::{Condition, Operation};

use super::query::Query;
use super::routes::txn;
use super::{Route, condition, idempotency};
use crate::state::WriteLimits;

const LIMITS: WriteLimits = WriteLimits { value_size: 64, txn_operations: 128 };

/// Fuzzes the parsing of a query string, and of the request headers that handlers read.
pub(crate) fn request<'a>(query: &str, values: impl Iterator<Item = &'a str>) {
    let _ = Route::match_path(query);
    if let Ok(mut query) = Query::parse(query) {
        let _ = (
            query.take_read_freshness(None),
            query.take_timeout(),
            query.take_number("limit"),
            query.take_bool("all"),
            query.take_text("prefix"),
        );
        let _: Result<_, _> = query.reject_unknown_parameters();
    }
    for value in values {
        let Ok(value) = HeaderValue::from_str(value) else { continue };
        for name in [header::IF_MATCH, header::IF_NONE_MATCH, HeaderName::from_static("idempotency-key")] {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.clone());
            let _ = (condition::parse_read_preconditions(&headers), condition::parse_write_precondition(&headers));
            let delete = Operation::Delete("key".into(), Condition::default());
            let _: Result<_, _> = idempotency::build_retry_id(&headers, None, &delete);
        }
    }
}

/// Fuzzes the JSON body of a transaction. If the node accepts the transaction, it must survive a round trip through the
/// Raft log encoding unchanged.
pub(crate) fn transaction(body: &[u8]) {
    let Some(Ok(txn)) = serde_json::from_slice(body).ok().map(|given| txn::validate_txn(given, LIMITS)) else { return };
    let logged = postcard::to_vec(&txn).expect("it can be encoded");
    assert_eq!(postcard::from_bytes(&logged).as_ref(), Ok(&txn));
    for holds in [true, false] {
        let path = txn.choose_branches(&mut |_| Ok::<_, ()>(holds)).expect("no condition fails");
        assert!(txn.executed_steps(&path).len() <= txn.then.len().max(txn.otherwise.len()));
    }
}

pub(crate) fn transaction_samples() -> Vec<Vec<u8>> {
    let samples = [
        r#"{"if":[{"key":"a","modify_revision":7,"is":"less"}],"then":[{"put":{"key":"a","text":"1","ttl":"10s"}}]}"#,
        r#"{"if":[{"prefix":"a/","exists":false}],"else":[{"list":{"prefix":"a/","start_after":"a/1","limit":9}}]}"#,
        r#"{"if":[{"key":"a","base64":"MQ=="}],"then":[{"delete":{"key":"a"}},{"delete_prefix":{"prefix":"b"}}]}"#,
        r#"{"then":[{"put":{"key":"a","base64":"","lease":"00000000000000ff","content_type":"a/b"}},{"get":{"key":"a"}}]}"#,
    ];
    let is_valid = |body: &&str| serde_json::from_str(body).is_ok_and(|given| txn::validate_txn(given, LIMITS).is_ok());
    assert_eq!(samples.iter().find(|body| !is_valid(body)), None);
    samples.map(|body| body.as_bytes().to_vec()).to_vec()
}
