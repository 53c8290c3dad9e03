//! The service `Lease`.

use std::num::NonZeroU64;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use muster_api::users::Access;
use muster_etcd_wire::Status;
use muster_etcd_wire::messages::{
    Done, Empty, Lease, LeaseGrantRequest, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use tokio_util::task::AbortOnDropHandle;

use super::{Call, MAX_WAIT, Messages, Reply, kv};
use crate::model::{LeaseId, Operation, ReadError, Rejection};

/// The limits of etcd, in seconds.
const MIN_TTL: i64 = 2;
const MAX_TTL: i64 = 9_000_000_000;
/// A client sends the renewals of all its leases over one stream. 128 of them are under way at a time.
const RENEWALS: usize = 128;

/// The lease with this number; `None` for 0.
pub(super) fn id(number: i64) -> Option<LeaseId> {
    NonZeroU64::new(number as u64).map(LeaseId)
}

/// `LeaseGrant`.
pub(super) async fn grant(call: &Call, request: LeaseGrantRequest) -> Result<LeaseResponse, Status> {
    let ttl = request.ttl.max(MIN_TTL);
    if ttl > MAX_TTL {
        return Err(Status::TTL_TOO_LARGE);
    }
    let granted = call
        .app
        .keyspace
        .grant(id(request.id), Duration::from_secs(ttl as u64), call.caller.origin(), call.timeout)
        .await?;
    Ok(LeaseResponse { header: call.now(), id: granted.0.get() as i64, ttl })
}

/// `LeaseRevoke`.
pub(super) async fn revoke(call: &Call, request: Lease) -> Result<Done, Status> {
    let written = kv::write(call, Operation::Revoke(id(request.id).ok_or(Status::NO_LEASE)?)).await?;
    Ok(Done { header: call.header(written.revision) })
}

/// `LeaseKeepAlive`. A lease that has ended has the TTL 0.
pub(super) fn keep_alive(call: Call, requests: Messages) -> Reply {
    let own = call.clone();
    let renew = move |request: Result<_, Status>| {
        let call = own.clone();
        // In a task of its own, because this stream is not polled while its client does not read.
        let renewal = Box::pin(async move {
            let request: Lease = call.codec.decode(request?)?;
            let header = call.now();
            let _share = call.app.load.request(false)?;
            let Some(id) = id(request.id) else { return Ok(LeaseResponse { header, id: 0, ttl: 0 }) };
            call.app.gate.allow_leases(&call.caller, Access::Write, vec![id], MAX_WAIT).await?;
            let ttl = unless_ended(call.app.keyspace.renew(id, MAX_WAIT).await)?;
            Ok(LeaseResponse { header, id: request.id, ttl: ttl.map_or(0, seconds) })
        });
        AbortOnDropHandle::new(tokio::task::spawn_local(renewal)).map(|done| done.unwrap_or(Err(Status::STOPPED)))
    };
    call.many(requests.map(renew).buffered(RENEWALS))
}

/// `LeaseTimeToLive`. A lease that has ended has the TTL -1.
pub(super) async fn time_to_live(
    call: &Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let ended =
        || LeaseTimeToLiveResponse { header: call.now(), id: request.id, ttl: -1, granted_ttl: 0, keys: Vec::new() };
    let Some(id) = id(request.id) else { return Ok(ended()) };
    let limit = if request.keys { usize::MAX } else { 0 };
    let found = unless_ended(call.app.keyspace.lease(id, None, limit, call.timeout).await)?;
    let Some((time, keys)) = found else { return Ok(ended()) };
    let keys = if request.keys { keys } else { Vec::new() };
    call.app.gate.allow_leased_keys(&call.caller, id, &keys)?;
    Ok(LeaseTimeToLiveResponse {
        ttl: time.remaining.as_secs() as i64,
        granted_ttl: seconds(time.ttl),
        keys,
        ..ended()
    })
}

/// `LeaseLeases`.
pub(super) async fn list(call: &Call, _: Empty) -> Result<LeaseLeasesResponse, Status> {
    let ids = call.app.keyspace.leases(call.timeout).await?;
    let leases = ids.iter().map(|id| Lease { id: id.0.get() as i64 }).collect();
    call.app.gate.allow_leases(&call.caller, Access::Read, ids, call.timeout).await?;
    Ok(LeaseLeasesResponse { header: call.now(), leases })
}

fn seconds(ttl: Duration) -> i64 {
    ttl.as_secs() as i64
}

fn unless_ended<T>(result: Result<T, ReadError>) -> Result<Option<T>, ReadError> {
    match result {
        Err(ReadError::Rejected(Rejection::NoLease(_))) => Ok(None),
        result => result.map(Some),
    }
}
