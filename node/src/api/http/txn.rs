//! `/txn`: checks a transaction in JSON, and translates it for the keyspace.

use std::sync::Arc;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use muster_api::Key;
use muster_api::kv::Value;
use muster_api::txn::{
    OperationResult, Relation, TxnAnswer, {self as json},
};

use super::error::ApiError;
use super::kv::{self, Options};
#[cfg(test)]
use super::openapi::{params, responses::*};
use super::{answer, body, caller, lease, query};
use crate::api::state::WriteLimits;
use crate::api::{AppState, complexity};
use crate::model::transaction::TxnError;
use crate::model::{Compare, Field, Keys, Operation, PageQuery, Put, ReadError, Step, StepResult, Txn, WriteError};

/// Run a transaction.
#[cfg_attr(test, utoipa::path(
    post, path = "/txn", tag = "kv", operation_id = "txn",
    params(params::IdempotencyKey, params::Session, params::Timeout),
    request_body = muster_api::txn::Txn,
    responses(
        (status = 200, body = TxnAnswer, description = "One of the branches ran."),
        BadRequest, NotFound, Conflict, Gone, TooLarge, Overloaded, Unavailable, Timeout, DiskFull,
    ),
))]
pub(super) async fn post(app: &AppState, request: &HttpRequest, payload: Payload) -> Result<HttpResponse, ApiError> {
    let options = Options::only(request)?;
    let longest = app.gate.request_limit(&caller(request), app.max_request_size() / 3 * 4);
    let (body, _share) = body::read(app, request, payload, longest).await?;
    if complexity::json_elements(&body) > app.etcd_limits.json_elements() {
        return Err(ApiError::bad_request(TxnError::TooMany(app.etcd_limits.txn_operations).to_string()));
    }
    // An empty body is not the empty transaction: the client's pipeline may have failed.
    let given = serde_json::from_slice(&body).map_err(body::not_the_json)?;
    // A revert must be able to write what etcd's API has written.
    let txn = Arc::new(checked(given, app.etcd_limits)?);
    let operation = Operation::Txn(txn.clone());
    app.gate.allow_operation(&caller(request), &operation)?;
    let origin = options.origin(request, &operation)?;
    let done = app.keyspace.txn(txn.clone(), origin, options.timeout).await?;
    if txn.only_reads() {
        app.gate.allow_operation(&caller(request), &operation)?;
    }
    let results = txn.steps(&done.path).into_iter().zip(&done.results).map(|(step, result)| match (step, result) {
        (Step::Put(_), StepResult::Existed(count)) => OperationResult::Put { created: *count == 0 },
        (Step::Delete(Keys::One(_)), StepResult::Existed(count)) => OperationResult::Delete { existed: *count > 0 },
        (_, StepResult::Existed(count)) => OperationResult::DeletePrefix { deleted: *count },
        (Step::Read(PageQuery { keys: Keys::One(_), .. }), StepResult::Read(page)) => {
            OperationResult::Get(page.items.first().map(|(key, found)| answer::item(key, found)))
        }
        (step, StepResult::Read(page)) => {
            OperationResult::List(answer::page(page, matches!(step, Step::Read(query) if query.keys_only)))
        }
    });
    let succeeded = done.path.first() == Some(&true);
    let mut response = answer::ok(&TxnAnswer { succeeded, revision: done.revision, results: results.collect() });
    answer::revision(response.headers_mut(), done.revision);
    answer::counted(response, request, &app.outgoing).map_err(|unread| match txn.only_reads() {
        true => unread.into(),
        false => WriteError::NoResults(done.revision, ReadError::Overloaded).into(),
    })
}

/// Checks a transaction, and translates it.
pub(super) fn checked(given: json::Txn, limits: WriteLimits) -> Result<Txn, ApiError> {
    let steps = |branch: Vec<_>| {
        branch.into_iter().map(|operation| step(operation, limits.value_size)).collect::<Result<_, _>>()
    };
    let compares = given.conditions.into_iter().map(compare).collect::<Result<_, _>>()?;
    let txn = Txn { compares, then: steps(given.then)?, otherwise: steps(given.otherwise)? };
    txn.check(limits.txn_operations).map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(txn)
}

fn compare(condition: json::Condition) -> Result<Compare, ApiError> {
    let json::Condition { key, prefix, exists, revision, create_revision, version, lease, value: bytes, text, is } =
        condition;
    let keys = match (key, prefix) {
        (Some(key), None) => one(key)?,
        (None, Some(prefix)) => Keys::Prefix(query::bound("prefix", prefix)?.into()),
        _ => return Err(ApiError::bad_request("a condition has either `key` or `prefix`")),
    };
    let relation = match (exists, is) {
        (None, _) | (Some(false), Relation::Equal) => is,
        (Some(true), Relation::Equal) => Relation::Greater,
        (Some(_), _) => return Err(ApiError::bad_request("`exists` cannot be combined with `is`")),
    };
    let fields = [
        exists.map(|_| Field::Create(0)),
        revision.map(Field::Modify),
        create_revision.map(Field::Create),
        version.map(Field::Version),
        lease.map(|id| Field::Lease(id.0.get())),
        value(bytes, text)?.map(Field::Value),
    ];
    let mut fields = fields.into_iter().flatten();
    match (fields.next(), fields.next()) {
        (Some(field), None) => Ok(Compare { keys, relation, field }),
        _ => Err(ApiError::bad_request(
            "a condition has exactly one of `exists`, `revision`, `create_revision`, `version`, `lease`, `value` and `text`",
        )),
    }
}

fn step(operation: json::Operation, max_value: usize) -> Result<Step, ApiError> {
    Ok(match operation {
        json::Operation::Put(json::Put { key, value: bytes, text, content_type, ttl, lease }) => {
            let value = value(bytes, text)?.ok_or_else(|| ApiError::bad_request("a put needs `value` or `text`"))?;
            if value.len() > max_value {
                return Err(ApiError::too_large(max_value));
            }
            let content_type = content_type.map(|text| kv::checked_content_type(text.as_bytes())).transpose()?;
            let lifetime = lease::lifetime(ttl.map(|ttl| ttl.0), lease)?;
            Step::Put(Put {
                content_type: content_type.map(Into::into),
                lifetime,
                ..Put::new(Key::stored(key)?, value)
            })
        }
        json::Operation::Delete { key } => Step::Delete(one(key)?),
        json::Operation::DeletePrefix { prefix, all } => {
            Step::Delete(Keys::Prefix(kv::checked_prefix(query::bound("prefix", prefix)?, all)?))
        }
        json::Operation::Get { key } => Step::Read(one(key)?.into()),
        json::Operation::List(json::List { prefix, start_after, limit, keys_only }) => Step::Read(PageQuery {
            keys: Keys::Prefix(query::bound("prefix", prefix)?.into()),
            start_after: start_after.map(|key| query::bound("start_after", key)).transpose()?.map(Into::into),
            limit: query::page(limit)?,
            keys_only,
            revision: None,
        }),
    })
}

fn one(key: Key) -> Result<Keys, ApiError> {
    Ok(Keys::One(Key::stored(key)?.into()))
}

/// The bytes that a body gives as `value` or as `text`.
pub(super) fn value(value: Option<Value>, text: Option<String>) -> Result<Option<Bytes>, ApiError> {
    match (value, text) {
        (Some(_), Some(_)) => Err(ApiError::bad_request("`value` and `text` cannot be combined")),
        (value, text) => Ok(value.map(|value| value.0).or(text.map(Into::into))),
    }
}
