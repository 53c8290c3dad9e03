//! `/txn`: validates a JSON transaction and translates it for the keyspace. `/increment/{key}` is a transaction with
//! one step.

use std::sync::Arc;

use actix_web::http::header;
use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use muster_api::key::MAX_STORED_KEY;
use muster_api::kv::{IncrementResponse, Value};
use muster_api::txn::{
    OperationResult, Relation, TxnResponse, {self as json},
};
use muster_api::{ErrorCode, Key};
use muster_store::disk::reservation::Reservation;
use muster_store::model::kv::transaction::TxnError;
use muster_store::model::{
    Command, Compare, Field, Increment, Keys, Operation, Origin, PageQuery, Put, ReadError, Rejection, Step,
    StepResult, Txn, TxnResult, WriteError,
};
use muster_store::state::Reader;
use tokio::time::Instant;

use super::kv::{self, WriteOptions};
use super::lease;
use crate::AppState;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{self, Query};
use crate::http::{body, caller, response};
use crate::reservation::{Encoding, ResponseReservation};
use crate::state::WriteLimits;
use crate::{complexity, denials};

/// A page of a listing is never larger than this many of the largest values.
const MAX_VALUES_PER_PAGE: usize = 4;
/// The size of the result of a write in JSON.
const WRITE_RESULT_BYTES: usize = 48;

/// Run a transaction.
#[cfg_attr(test, utoipa::path(
    post, path = "/txn", tag = "kv", operation_id = "txn",
    params(params::Message, params::IdempotencyKey, params::Session, params::Timeout),
    request_body = muster_api::txn::Txn,
    responses(
        (status = 200, body = TxnResponse, description = "One of the branches ran."),
        BadRequest, NotFound, Conflict, Gone, TooLarge, Overloaded, Internal, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn handle_txn(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let mut query = Query::parse(request.query_string())?;
    let options = WriteOptions::take_from_query(&mut query)?;
    query.reject_unknown_parameters()?;
    // A client must be able to send back the largest value that it has read, with conditions on its key. As `text`, a
    // value may double in size.
    let max_data = app.max_request_size() + 8 * MAX_STORED_KEY;
    let longest = denials::write_size_limit(app, &caller(request), 2 * max_data, options.timeout).await?;
    let (body, _share) = body::read_text(app, request, payload, longest).await?;
    let limits = app.txn_limits();
    if complexity::count_json_elements(&body) > limits.max_flat_json_elements() {
        return Err(ApiError::bad_request(TxnError::TooMany(limits.txn_operations).to_string()));
    }
    // Reject an empty body instead of running an empty transaction, because an empty body usually means that the
    // command that should have produced it failed.
    let given = body::parse_json(&body)?;
    let txn = Arc::new(validate_txn(given, limits)?);
    let max_json = app.max_request_size() / 3 * 4;
    if body.len() > max_json && Command::Kv(Operation::Txn(txn.clone())).size() > max_data {
        return Err(ApiError::body_too_large(max_json));
    }
    check_prefix_count(&txn, app.etcd_limits.txn_operations)?;
    let reservation = ResponseReservation::new(app, request.peer_addr(), Encoding::Json);
    reservation.reserve(txn.then.len().max(txn.otherwise.len()) * WRITE_RESULT_BYTES)?;
    let needs_preview = !txn.is_read_only() && !reservation.surely_fits(max_values_read(&txn));
    let done = reservation.scope(authorize_and_run(app, request, &txn, options, needs_preview)).await?;
    let results =
        txn.executed_steps(&done.path).into_iter().zip(&done.results).map(|(step, result)| match (step, result) {
            (Step::Put(_), StepResult::Existed(count)) => OperationResult::Put { created: *count == 0 },
            (Step::Delete(Keys::One(_)), StepResult::Existed(count)) => OperationResult::Delete { existed: *count > 0 },
            (_, StepResult::Sum(sum)) => OperationResult::Increment { sum: *sum },
            (_, StepResult::Existed(count)) => OperationResult::DeletePrefix { deleted: *count },
            (Step::Read(PageQuery { keys: Keys::One(_), .. }), StepResult::Read(page)) => {
                OperationResult::Get(page.items.first().map(|(key, found)| response::to_api_item(key, found)))
            }
            (step, StepResult::Read(page)) => {
                let keys_only = matches!(step, Step::Read(query) if query.keys_only);
                OperationResult::List(response::to_api_page(page, keys_only))
            }
        });
    let succeeded = done.path.first() == Some(&true);
    let body = TxnResponse { succeeded, revision: done.revision, results: results.collect() };
    let mut response = match response::reserved_json(&body, &reservation) {
        Ok(response) => response,
        Err(unread) if txn.is_read_only() => return Err(unread.into()),
        Err(_) => return Err(WriteError::NoResults(done.revision, ReadError::NoMemory).into()),
    };
    response::set_revision_header(response.headers_mut(), done.revision);
    Ok(response)
}

/// Returns how many of the largest values the results of a transaction can amount to.
fn max_values_read(txn: &Txn) -> usize {
    let values = |step: &Step| match step {
        Step::Read(PageQuery { keys: Keys::One(_), .. }) => 1,
        Step::Read(query) => query.limit.min(MAX_VALUES_PER_PAGE),
        _ => 0,
    };
    txn.then.iter().map(values).sum::<usize>().max(txn.otherwise.iter().map(values).sum())
}

/// Add to the number in a key.
///
/// An absent key counts as 0. An existing key keeps its lease, TTL and content type. The call needs read and write
/// permission. It fails with 409 `invalid_value` unless both the value and the sum are signed 64-bit integers.
#[cfg_attr(test, utoipa::path(
    post, path = "/increment/{key}", tag = "kv", operation_id = "incrementKey",
    params(
        ("by" = Option<i64>, Query, description = "The number to add, which may be negative. Default: 1."),
        ("ttl" = Option<String>, Query, description = "The key's TTL, such as 30s, unless it has a TTL or a lease."),
        params::KeyPath, params::Message, params::IdempotencyKey, params::Session, params::Timeout,
    ),
    responses(
        (status = 200, body = IncrementResponse, description = "Written.", headers(("ETag"), ("Muster-Revision"))),
        BadRequest, Conflict, TooLarge, Overloaded, Internal, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn increment_key(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
    raw_key: &str,
) -> Result<HttpResponse, ApiError> {
    let key = Key::from_path(raw_key)?;
    let mut query = Query::parse(request.query_string())?;
    let by = query.take_signed_number("by")?.unwrap_or(1);
    let ttl_ms = query.take_duration("ttl")?.map(lease::validate_ttl_ms).transpose()?;
    let options = WriteOptions::take_from_query(&mut query)?;
    query.reject_unknown_parameters()?;
    if request.headers().contains_key(header::IF_MATCH) || request.headers().contains_key(header::IF_NONE_MATCH) {
        return Err(ApiError::bad_request("an increment takes no If-Match or If-None-Match; use /txn for conditions"));
    }
    let (body, _share) = body::read_request_body(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    if !body.is_empty() {
        return Err(ApiError::bad_request("an increment takes no body; put the number in the query, as in ?by=5"));
    }
    let then = vec![Step::Increment(Increment { key: key.clone().into(), by, ttl_ms })];
    let txn = Arc::new(Txn { then, ..Txn::default() });
    let TxnResult { revision, results, .. } = authorize_and_run(app, request, &txn, options, false).await?;
    let [StepResult::Sum(sum)] = results[..] else { return Err(WriteError::IdempotencyMismatch.into()) };
    let mut response = response::ok_json(&IncrementResponse { key, revision, sum });
    response.headers_mut().insert(header::ETAG, response::etag(revision));
    response::set_revision_header(response.headers_mut(), revision);
    Ok(response)
}

async fn authorize_and_run(
    app: &AppState,
    request: &HttpRequest,
    txn: &Arc<Txn>,
    options: WriteOptions,
    needs_preview: bool,
) -> Result<TxnResult, ApiError> {
    let operation = Operation::Txn(txn.clone());
    let timeout = options.timeout;
    let send = |origin: Origin| async move {
        let mut timeout = timeout;
        if needs_preview {
            let (own, deadline) = (txn.clone(), Instant::now() + timeout);
            let read = move |reader: &Reader| reader.read_txn_results(&own, reader.preview_txn(&own)?).map(drop);
            Box::pin(app.keyspace.check_txn_results_fit(&origin, deadline, read)).await?;
            timeout = deadline.saturating_duration_since(Instant::now());
        }
        app.keyspace.run_txn(txn.clone(), origin, timeout).await
    };
    let done = options.authorize_and_send(app, request, &operation, send).await?;
    let done = done.map_err(|error| to_api_error(txn, error))?;
    if txn.is_read_only() {
        app.gate.check_operation_access(&caller(request), &operation)?;
    }
    Ok(done)
}

/// Converts the error of a transaction without nesting, and names the key if an increment has failed.
fn to_api_error(txn: &Txn, error: WriteError) -> ApiError {
    if let WriteError::Rejected(Rejection::Increment { succeeded, step, error }) = &error
        && let Some(Step::Increment(Increment { key, by, .. })) = txn.executed_steps(&[*succeeded]).get(*step)
    {
        let message = format!("cannot add {by} to `{}`: {error}; nothing was written", Key::from(key.clone()));
        return ApiError::new(ErrorCode::InvalidValue, message);
    }
    error.into()
}

/// Validates a transaction and translates it for the keyspace.
pub(in crate::http) fn validate_txn(given: json::Txn, limits: WriteLimits) -> Result<Txn, ApiError> {
    let steps = |branch: Vec<_>| {
        branch.into_iter().map(|operation| translate_operation(operation, limits.value_size)).collect::<Result<_, _>>()
    };
    let compares = given.conditions.into_iter().map(translate_condition).collect::<Result<_, _>>()?;
    let txn = Txn { compares, then: steps(given.then)?, otherwise: steps(given.otherwise)? };
    txn.validate(limits.txn_operations).map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(txn)
}

/// Limits the conditions and operations on prefixes, whose cost does not depend on their size. Each of them may scan
/// the same deleted keys again, so thousands would hold up all writes for seconds.
fn check_prefix_count(txn: &Txn, limit: usize) -> Result<(), ApiError> {
    let is_prefix = |keys: &Keys| !matches!(keys, Keys::One(_));
    let scans =
        |step: &&Step| matches!(step, Step::Delete(keys) | Step::Read(PageQuery { keys, .. }) if is_prefix(keys));
    let conditions = txn.compares.iter().filter(|compare| is_prefix(&compare.keys)).count();
    if conditions > limit || [&txn.then, &txn.otherwise].iter().any(|steps| steps.iter().filter(scans).count() > limit)
    {
        return Err(ApiError::bad_request(format!(
            "transaction too large: at most {limit} conditions, and {limit} operations per branch, may have a prefix (see \
             --max-txn-ops)"
        )));
    }
    Ok(())
}

fn translate_condition(condition: json::Condition) -> Result<Compare, ApiError> {
    let json::Condition {
        key,
        prefix,
        exists,
        modify_revision,
        create_revision,
        version,
        lease,
        value: bytes,
        text,
        is,
    } = condition;
    let keys = match (key, prefix) {
        (Some(key), None) => validate_single_key(key)?,
        (None, Some(prefix)) => Keys::Prefix(query::validate_key_bound("prefix", prefix)?.into()),
        _ => return Err(ApiError::bad_request("a condition needs either `key` or `prefix`")),
    };
    let relation = match (exists, is) {
        (None, _) | (Some(false), Relation::Equal) => is,
        (Some(true), Relation::Equal) => Relation::Greater,
        (Some(_), _) => return Err(ApiError::bad_request("`exists` cannot be combined with `is`")),
    };
    let fields = [
        exists.map(|_| Field::Create(0)),
        modify_revision.map(Field::Modify),
        create_revision.map(Field::Create),
        version.map(Field::Version),
        lease.map(|id| Field::Lease(id.0.get())),
        bytes_from_value_or_text(bytes, text)?.map(Field::Value),
    ];
    let mut fields = fields.into_iter().flatten();
    match (fields.next(), fields.next()) {
        (Some(field), None) => Ok(Compare { keys, relation, field }),
        _ => Err(ApiError::bad_request(
            "a condition needs exactly one of `exists`, `modify_revision`, `create_revision`, `version`, `lease`, \
             `text` and `base64`",
        )),
    }
}

fn translate_operation(operation: json::Operation, max_value: usize) -> Result<Step, ApiError> {
    Ok(match operation {
        json::Operation::Put(json::Put { key, value: bytes, text, content_type, ttl, lease }) => {
            let value = bytes_from_value_or_text(bytes, text)?
                .ok_or_else(|| ApiError::bad_request("a put needs `text` or `base64`"))?;
            if value.len() > max_value {
                return Err(ApiError::body_too_large(max_value));
            }
            let content_type = content_type.map(|text| kv::validate_content_type(text.as_bytes())).transpose()?;
            let lifetime = lease::validate_lifetime(ttl.map(|ttl| ttl.0), lease)?;
            Step::Put(Put {
                content_type: content_type.map(Into::into),
                lifetime,
                ..Put::new(Key::stored(key)?, value)
            })
        }
        json::Operation::Increment(json::Increment { key, by, ttl }) => Step::Increment(Increment {
            key: Key::stored(key)?.into(),
            by: by.unwrap_or(1),
            ttl_ms: ttl.map(|ttl| lease::validate_ttl_ms(ttl.0)).transpose()?,
        }),
        json::Operation::Delete { key } => Step::Delete(validate_single_key(key)?),
        json::Operation::DeletePrefix { prefix, all } => {
            Step::Delete(Keys::Prefix(kv::validate_delete_prefix(query::validate_key_bound("prefix", prefix)?, all)?))
        }
        json::Operation::Get { key } => Step::Read(validate_single_key(key)?.into()),
        json::Operation::List(json::List { prefix, start_after, limit, keys_only }) => Step::Read(PageQuery {
            keys: Keys::Prefix(query::validate_key_bound("prefix", prefix)?.into()),
            start_after: start_after
                .map(|key| query::validate_key_bound("start_after", key))
                .transpose()?
                .map(Into::into),
            limit: query::validate_page_limit(limit)?,
            keys_only,
            revision: None,
        }),
    })
}

fn validate_single_key(key: Key) -> Result<Keys, ApiError> {
    Ok(Keys::One(Key::stored(key)?.into()))
}

/// Returns the bytes from either the `base64` or the `text` field of a body.
pub(super) fn bytes_from_value_or_text(value: Option<Value>, text: Option<String>) -> Result<Option<Bytes>, ApiError> {
    match (value, text) {
        (Some(_), Some(_)) => Err(ApiError::bad_request("`text` and `base64` cannot be combined")),
        (value, text) => Ok(value.map(|value| value.0).or(text.map(Into::into))),
    }
}
