//! `Put`, `DeleteRange`, `Txn` and `Compact`. A put or a delete that returns old values runs as a transaction.

use std::cell::Cell;
use std::sync::Arc;

use bytes::Bytes;
use muster_api::txn::Relation;
use muster_etcd_wire::Status;
use muster_etcd_wire::messages::{
    CompactionRequest, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, Done, Header, PutRequest,
    PutResponse, RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse, {self as pb},
};
use muster_server::service::etcd::parse_key_range;
use muster_store::model::{
    AccessError, Compare, Condition, Field, Keys, Lifetime, Operation, PageQuery, Put, ReadError, Rejection, Step, Txn,
    TxnOutcome, WriteError,
};
use muster_store::state::Reader;
use tokio::time::Instant;

use super::error::to_status;
use super::range::{self, MAX_BUFFERED_BYTES, RangeQuery};
use super::{Call, Reply, lease};
use crate::audit::Action;
use crate::state::WriteLimits;

/// Describes which keys to read for the response to each step of a transaction. It is nested in the same way as the
/// transaction.
#[derive(Debug, Default)]
pub(super) struct TxnReads {
    branches: [Vec<StepRead>; 2],
}

#[derive(Debug)]
enum StepRead {
    /// The read for one step. It is `Some` for a range, and for a put or delete that returns previous values.
    Step(Option<Box<RangeQuery>>),
    Txn(TxnReads),
}

/// Signals that a step of the transaction returns keys, so building the response requires a [`Reader`].
struct NeedsReader;

/// Handles `Put`.
pub(super) async fn handle_put(call: &Call, request: PutRequest) -> Result<PutResponse, Status> {
    let lease = lease::to_lease_id(request.lease);
    let result = execute_put(call, request).await;
    // Outside a transaction, etcd reports a missing lease before a missing key.
    if let Some(lease) = lease
        && result.as_ref().err() == Some(&Status::NO_KEY)
    {
        Box::pin(call.app.keyspace.fetch_lease_with_keys(lease, None, 0, call.timeout)).await.map_err(to_status)?;
    }
    result
}

async fn execute_put(call: &Call, request: PutRequest) -> Result<PutResponse, Status> {
    if request.prev_kv {
        let (header, only) = Box::pin(run_as_txn(call, request.into())).await?;
        return Ok(PutResponse { header, ..only.response_put.unwrap_or_default() });
    }
    let written = authorize_and_write(call, validate_put(&request, call.app.etcd_limits)?.into()).await?;
    Ok(PutResponse { header: call.response_header(written.revision), prev_kv: None })
}

/// Handles `DeleteRange`.
pub(super) async fn handle_delete_range(call: &Call, request: DeleteRangeRequest) -> Result<Reply, Status> {
    match (parse_key_range(&request.key, &request.range_end)?, request.prev_kv) {
        (Keys::One(key), false) => {
            let written = authorize_and_write(call, Operation::Delete(key, Condition::Always)).await?;
            let header = call.response_header(written.revision);
            call.unary_reply(&DeleteRangeResponse { header, deleted: written.existed as i64, prev_kvs: Vec::new() })
        }
        (Keys::One(_), true) | (_, false) => call.unary_reply(&delete_in_txn(call, request).await?),
        (keys, true) => {
            // The previous values may not fit in memory, so they are streamed from the revision before the delete.
            call.authorize(false, || call.app.gate.check_read_access(&call.caller, &keys)).await?;
            let hold = call.app.keyspace.pin_history(None);
            let response = delete_in_txn(call, DeleteRangeRequest { prev_kv: false, ..request.clone() }).await?;
            match response.deleted {
                0 => call.unary_reply(&response),
                _ => range::reply_with_deleted_values(call, request, response, hold).await,
            }
        }
    }
}

pub(super) async fn delete_in_txn(call: &Call, request: DeleteRangeRequest) -> Result<DeleteRangeResponse, Status> {
    let (header, only) = run_as_txn(call, request.into()).await?;
    Ok(DeleteRangeResponse { header, ..only.response_delete_range.unwrap_or_default() })
}

/// Handles `Compact`.
pub(super) async fn handle_compact(call: &Call, request: CompactionRequest) -> Result<Done, Status> {
    let revision = request.revision.max(0) as u64;
    let compacted = call.app.keyspace.compact(revision, &call.caller.author, call.timeout);
    match call.caller.audit(Action::Compact(revision), compacted).await {
        // An empty store starts at revision 1, so `Compacted { oldest: 1 }` does not mean that the revision was already
        // compacted. There is simply nothing to compact, so report success.
        Ok(()) | Err(WriteError::Rejected(Rejection::Compacted { oldest: 1 })) => Ok(call.header_only_response()),
        Err(error) => Err(to_status(error)),
    }
}

pub(super) async fn authorize_and_write(
    call: &Call,
    operation: Operation,
) -> Result<muster_store::model::Written, Status> {
    call.authorize(false, || call.app.gate.check_operation_access(&call.caller, &operation)).await?;
    call.app.keyspace.write(operation, call.caller.origin(), call.timeout).await.map_err(to_status)
}

async fn run_as_txn(call: &Call, operation: RequestOp) -> Result<(Option<Header>, ResponseOp), Status> {
    let mut response = handle_txn(call, TxnRequest { success: vec![operation], ..TxnRequest::default() }).await?;
    Ok((response.header, response.responses.pop().unwrap_or_default()))
}

/// Handles `Txn`.
pub(super) async fn handle_txn(call: &Call, request: TxnRequest) -> Result<TxnResponse, Status> {
    // As in etcd, a transaction is serializable only if it consists entirely of serializable ranges.
    let is_serializable = |op: &RequestOp| op.request_range.as_ref().is_some_and(|range| range.serializable);
    let linearizable = !request.success.iter().chain(&request.failure).all(is_serializable)
        || request.success.len() + request.failure.len() == 0;
    let (txn, reads) = validate_txn(request, call.app.etcd_limits)?;
    let txn = Arc::new(txn);
    let keyspace = &call.app.keyspace;
    let is_local = !linearizable && txn.is_read_only();
    if !is_local {
        keyspace.wait_for_current_auth_data(call.timeout).await.map_err(to_status)?;
    }
    // Check the permissions for the operations, and for the previous values that they return.
    let operation = Operation::Txn(txn.clone());
    let reads = Arc::new(reads);
    let queries = reads.queries();
    let allow_reads =
        || queries.iter().try_for_each(|query| call.app.gate.check_read_access(&call.caller, &query.keys));
    let allow = || call.app.gate.check_operation_access(&call.caller, &operation).and_then(|()| allow_reads());
    call.authorize(is_local, allow).await?;
    let (response, revision) = if txn.is_read_only() {
        // A read-only transaction bypasses the log and runs on a snapshot.
        let reads = reads.clone();
        let read = move |reader: &Reader| reads.build_response(&txn, &reader.choose_txn_branches(&txn)?, reader);
        let reading = call.read_from_snapshot(None, call.freshness_for_read(!linearizable), read);
        let reading = Box::pin(call.reservation().scope(reading)).await?;
        call.app.gate.check_operation_access(&call.caller, &operation)?;
        (reading.data, reading.revision)
    } else {
        // Prevent compaction of the history, so that the results can still be read after the transaction is applied.
        let deadline = Instant::now() + call.timeout;
        let _hold = keyspace.pin_history(txn.oldest_read_revision());
        let origin = call.caller.origin();
        let max_keys = queries.iter().map(|query| query.max_keys()).fold(0, usize::saturating_add);
        if max_keys > 0 && !call.reservation().surely_fits(max_keys) {
            let (txn, reads) = (txn.clone(), reads.clone());
            let read = move |reader: &Reader| reads.build_response(&txn, &reader.preview_txn(&txn)?, reader).map(drop);
            let check = keyspace.check_txn_results_fit(&origin, deadline, read);
            Box::pin(call.reservation().scope(check)).await.map_err(to_status)?;
        }
        let outcome = keyspace.propose_txn(txn.clone(), origin, deadline).await.map_err(to_status)?;
        let revision = outcome.revision;
        // Try to build the response without reading any keys. This works for most transactions, and avoids a switch to
        // a blocking thread.
        match reads.build_response_without_reads(&txn, &outcome) {
            Ok(response) => (response, revision),
            Err(NeedsReader) => {
                let reads = reads.clone();
                let read = move |reader: &Reader| reads.build_response(&txn, &outcome, reader);
                let response = keyspace.read_txn_results(revision, call.client_timeout, read);
                let response = Box::pin(call.reservation().scope(response)).await.map_err(to_status)?;
                // Check the read permissions again, because they may have been revoked in the meantime. Applying the
                // transaction did not check them for `prev_kv`, because that flag is not in the log entry.
                allow_reads()
                    .map_err(|_| WriteError::NoResults(revision, Rejection::Denied(AccessError::Keys).into()))
                    .map_err(to_status)?;
                (response, revision)
            }
        }
    };
    Ok(TxnResponse { header: call.response_header(revision), ..response })
}

/// Validates a transaction and translates it for the keyspace.
pub(super) fn validate_txn(request: TxnRequest, limits: WriteLimits) -> Result<(Txn, TxnReads), Status> {
    let (txn, reads) = translate_txn(request, limits, &Cell::new(limits.max_nested_operations()))?;
    txn.validate(limits.txn_operations).map_err(to_status)?;
    Ok((txn, reads))
}

fn translate_txn(request: TxnRequest, limits: WriteLimits, left: &Cell<usize>) -> Result<(Txn, TxnReads), Status> {
    let TxnRequest { compare: compares, success, failure } = request;
    let largest = compares.len().max(success.len()).max(failure.len());
    let room = limits.txn_operations.checked_sub(largest).ok_or(Status::TOO_MANY_OPERATIONS)?;
    let limits = WriteLimits { txn_operations: room, ..limits };
    let count = compares.len() + success.len() + failure.len();
    let remaining = left.get().checked_sub(count).ok_or(Status::TOO_MANY_OPERATIONS)?;
    left.set(remaining);
    let compares = compares.into_iter().map(translate_compare).collect::<Result<_, _>>()?;
    let branch = |operations: Vec<RequestOp>| {
        operations.into_iter().map(|op| translate_operation(op, limits, left)).collect::<Result<(Vec<_>, Vec<_>), _>>()
    };
    let (then, then_reads) = branch(success)?;
    let (otherwise, otherwise_reads) = branch(failure)?;
    Ok((Txn { compares, then, otherwise }, TxnReads { branches: [then_reads, otherwise_reads] }))
}

fn translate_operation(
    operation: RequestOp,
    limits: WriteLimits,
    left: &Cell<usize>,
) -> Result<(Step, StepRead), Status> {
    Ok(match operation {
        RequestOp { request_range: Some(range), .. } => {
            let query = RangeQuery::new(*range)?;
            (
                Step::Read(PageQuery { revision: query.revision(), ..query.keys.clone().into() }),
                StepRead::Step(Some(Box::new(query))),
            )
        }
        RequestOp { request_put: Some(put), .. } => {
            (Step::Put(validate_put(&put, limits)?), plan_prev_kv_read(put.prev_kv, put.key, Bytes::new())?)
        }
        RequestOp { request_delete_range: Some(delete), .. } => (
            Step::Delete(parse_key_range(&delete.key, &delete.range_end)?),
            plan_prev_kv_read(delete.prev_kv, delete.key, delete.range_end)?,
        ),
        RequestOp { request_txn: Some(nested), .. } => {
            translate_txn(*nested, limits, left).map(|(txn, reads)| (Step::Txn(txn), StepRead::Txn(reads)))?
        }
        _ => return Err(Status::NO_KEY),
    })
}

/// Returns the query that fetches the previous values of a put or delete. `wanted` is the request's `prev_kv` flag.
fn plan_prev_kv_read(wanted: bool, key: Bytes, range_end: Bytes) -> Result<StepRead, Status> {
    if !wanted {
        return Ok(StepRead::Step(None));
    }
    let query = RangeQuery::new(RangeRequest { key, range_end, ..RangeRequest::default() })?;
    Ok(StepRead::Step(Some(Box::new(query))))
}

fn validate_put(request: &PutRequest, limits: WriteLimits) -> Result<Put, Status> {
    let key = parse_key_range(&request.key, &Bytes::new())?.start().clone();
    let value = match (request.ignore_value, request.value.len()) {
        (true, 0) => None,
        (true, _) => return Err(Status::VALUE_PROVIDED),
        (false, length) if length > limits.value_size => return Err(Status::TOO_LARGE),
        (false, _) => Some(request.value.clone()),
    };
    let lifetime = match (request.ignore_lease, lease::to_lease_id(request.lease)) {
        (true, None) => Lifetime::Unchanged,
        (true, Some(_)) => return Err(Status::LEASE_PROVIDED),
        (false, lease) => lease.map_or(Lifetime::Unlimited, Lifetime::Lease),
    };
    Ok(Put { key, value, content_type: None, lifetime })
}

fn translate_compare(compare: pb::Compare) -> Result<Compare, Status> {
    let keys = parse_key_range(&compare.key, &compare.range_end)?;
    let invalid = || Status::new(muster_etcd_wire::Code::InvalidArgument, "invalid compare: unknown result or target");
    let relation = match compare.result {
        CompareResult::EQUAL => Relation::Equal,
        CompareResult::GREATER => Relation::Greater,
        CompareResult::LESS => Relation::Less,
        CompareResult::NOT_EQUAL => Relation::NotEqual,
        _ => return Err(invalid()),
    };
    let (field, number): (fn(u64) -> Field, _) = match compare.target {
        CompareTarget::VERSION => (Field::Version, compare.version),
        CompareTarget::CREATE => (Field::Create, compare.create_revision),
        CompareTarget::MOD => (Field::Modify, compare.mod_revision),
        CompareTarget::VALUE => return Ok(Compare { keys, relation, field: Field::Value(compare.value) }),
        CompareTarget::LEASE => return Ok(Compare { keys, relation, field: Field::Lease(compare.lease as u64) }),
        _ => return Err(invalid()),
    };
    // A negative operand is smaller than every stored revision or version, but casting it to `u64` makes it larger than
    // all of them. Swap < and > to get the correct result.
    let relation = match relation {
        Relation::Greater if number < 0 => Relation::Less,
        Relation::Less if number < 0 => Relation::Greater,
        relation => relation,
    };
    Ok(Compare { keys, relation, field: field(number as u64) })
}

impl TxnReads {
    /// Returns all reads whose results the transaction may return, in either branch.
    fn queries(&self) -> Vec<&RangeQuery> {
        let mut queries = Vec::new();
        for read in self.branches.iter().flatten() {
            match read {
                StepRead::Step(query) => queries.extend(query.as_deref()),
                StepRead::Txn(nested) => queries.extend(nested.queries()),
            }
        }
        queries
    }

    /// Builds the transaction's response, without its header. Uses `reader` for the keys that the steps return.
    fn build_response(&self, txn: &Txn, outcome: &TxnOutcome, reader: &Reader) -> Result<TxnResponse, ReadError> {
        let mut room = MAX_BUFFERED_BYTES;
        self.build_response_with(txn, outcome, |query, steps, at| {
            query.read_whole_response(&reader.view_before_txn_step(outcome, steps, at)?, &mut room)
        })
    }

    /// Builds the response without its header, provided that no executed step returns keys.
    fn build_response_without_reads(&self, txn: &Txn, outcome: &TxnOutcome) -> Result<TxnResponse, NeedsReader> {
        self.build_response_with(txn, outcome, |_, _, _| Err(NeedsReader))
    }

    /// Builds the transaction's response, calling `read` for each executed step that returns keys. The arguments of
    /// `read` are the step's query, the list of all executed steps, and the step's index in that list.
    fn build_response_with<E>(
        &self,
        txn: &Txn,
        outcome: &TxnOutcome,
        mut read: impl FnMut(&RangeQuery, &[&Step], usize) -> Result<pb::RangeResponse, E>,
    ) -> Result<TxnResponse, E> {
        let steps = txn.executed_steps(&outcome.path);
        let mut at = 0;
        let before = outcome.revision - u64::from(outcome.changed_any_key(&steps));
        self.build_branch_responses(&mut outcome.path.iter(), &mut |query| {
            let step = steps[at];
            let existed = outcome.numbers[at];
            let mut range = match query {
                Some(query) if existed > 0 || matches!(step, Step::Read(_)) => read(query, &steps, at)?,
                _ => pb::RangeResponse::default(),
            };
            at += 1;
            // Each step's result carries the store's revision as of the end of that step.
            let header = Some(Header {
                revision: (before + u64::from(outcome.changed_any_key(&steps[..at]))) as i64,
                ..Header::default()
            });
            let mut result = ResponseOp::default();
            match step {
                Step::Put(_) | Step::Increment(_) => {
                    result.response_put = Some(PutResponse { header, prev_kv: range.kvs.pop() })
                }
                Step::Delete(_) => {
                    result.response_delete_range =
                        Some(DeleteRangeResponse { header, deleted: existed as i64, prev_kvs: range.kvs });
                }
                Step::Read(_) | Step::Txn(_) => result.response_range = Some(pb::RangeResponse { header, ..range }),
            }
            Ok(result)
        })
    }

    /// Builds the responses of the executed branch. `path` says for this and each nested transaction whether its
    /// conditions held. `step` builds the result of each put, delete and range.
    fn build_branch_responses<E>(
        &self,
        path: &mut std::slice::Iter<'_, bool>,
        step: &mut impl FnMut(Option<&RangeQuery>) -> Result<ResponseOp, E>,
    ) -> Result<TxnResponse, E> {
        let succeeded = path.next() == Some(&true);
        let responses = self.branches[usize::from(!succeeded)].iter().map(|read| match read {
            StepRead::Step(query) => step(query.as_deref()),
            StepRead::Txn(nested) => Ok(ResponseOp {
                response_txn: Some(nested.build_branch_responses(path, step)?),
                ..ResponseOp::default()
            }),
        });
        Ok(TxnResponse { header: Some(Header::default()), succeeded, responses: responses.collect::<Result<_, _>>()? })
    }
}
