//! etcd's `Lease` service.

use std::num::NonZeroU64;
use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt, future};
use muster_api::users::Access;
use muster_common::fair::{Account, ClientId};
use muster_etcd_wire::Status;
use muster_etcd_wire::messages::{
    Done, Empty, Lease, LeaseGrantRequest, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use muster_store::model::{LeaseId, Operation, ReadError, Rejection};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::error::to_status;
use super::{Call, MAX_WAIT, Messages, Reply, kv};
use crate::limits::Priority;

/// etcd's TTL limits, in seconds.
const MIN_TTL: i64 = 2;
const MAX_TTL: i64 = 9_000_000_000;
/// How many renewals of one stream run concurrently. A client renews all its leases over a single stream.
const MAX_CONCURRENT_RENEWALS: usize = 128;
/// How long a renewal may hold back the responses to later renewals of its stream.
const MAX_ORDERING_DELAY: Duration = Duration::from_millis(250);

/// Converts etcd's lease ID, where 0 means no lease.
pub(super) fn to_lease_id(number: i64) -> Option<LeaseId> {
    NonZeroU64::new(number as u64).map(LeaseId)
}

/// Handles `LeaseGrant`.
pub(super) async fn grant_lease(call: &Call, request: LeaseGrantRequest) -> Result<LeaseResponse, Status> {
    let ttl = request.ttl.max(MIN_TTL);
    if ttl > MAX_TTL {
        return Err(Status::TTL_TOO_LARGE);
    }
    let granted = call
        .app
        .keyspace
        .grant_lease(
            to_lease_id(request.id),
            Duration::from_secs(ttl as u64),
            call.caller.owner(),
            call.caller.origin(),
            call.timeout,
        )
        .await
        .map_err(to_status)?;
    Ok(LeaseResponse { header: call.current_header(), id: granted.0.get() as i64, ttl })
}

/// Handles `LeaseRevoke`.
pub(super) async fn revoke_lease(call: &Call, request: Lease) -> Result<Done, Status> {
    let written =
        kv::authorize_and_write(call, Operation::Revoke(to_lease_id(request.id).ok_or(Status::NO_LEASE)?)).await?;
    Ok(Done { header: call.response_header(written.revision) })
}

/// Handles `LeaseKeepAlive`. An expired or revoked lease is reported with a TTL of 0.
pub(super) fn handle_lease_keep_alive(call: Call, requests: Messages) -> Reply {
    let own = call.clone();
    let account = Account::new(ClientId::current());
    let renew = move |request: Result<_, Status>| {
        let call = own.clone();
        // Run each renewal in its own task. Otherwise it would stall whenever the client stops reading responses,
        // because this stream is not polled then.
        let renewal = Box::pin(async move {
            let request: Lease = call.codec.decode(request?)?;
            let header = call.current_header();
            let _share = call.app.load_limits.admit(Priority::Reserved)?;
            let Some(id) = to_lease_id(request.id) else { return Ok(LeaseResponse { header, id: 0, ttl: 0 }) };
            let allowed = call.app.gate.check_renewal_access(&call.caller, id, MAX_WAIT).await;
            allowed.inspect_err(|denial| call.caller.audit_stream_denial("LeaseKeepAlive", denial))?;
            let ttl = none_if_lease_missing(call.app.keyspace.renew_lease(id, MAX_WAIT).await).map_err(to_status)?;
            Ok(LeaseResponse { header, id: request.id, ttl: ttl.map_or(0, ttl_in_seconds) })
        });
        let renewal = account.clone().scope(renewal);
        AbortOnDropHandle::new(tokio::task::spawn_local(renewal)).map(|done| done.unwrap_or(Err(Status::STOPPED)))
    };
    call.streaming_reply(respond_in_order_unless_late(requests.map(renew)))
}

/// Yields the responses in the order of the requests, as etcd does, except that a late renewal is overtaken. It may be
/// waiting for the revocation of its own lease, which must not cost the client its other leases.
#[expect(clippy::async_yields_async, reason = "the second buffer awaits the late renewals")]
fn respond_in_order_unless_late<F: Future + Unpin>(renewals: impl Stream<Item = F>) -> impl Stream<Item = F::Output> {
    let wait_briefly = |mut renewal: F| async move {
        match timeout(MAX_ORDERING_DELAY, &mut renewal).await {
            Ok(response) => future::ready(response).left_future(),
            Err(_) => renewal.right_future(),
        }
    };
    renewals.map(wait_briefly).buffered(MAX_CONCURRENT_RENEWALS).buffer_unordered(MAX_CONCURRENT_RENEWALS)
}

/// Handles `LeaseTimeToLive`. An expired or revoked lease is reported with a TTL of -1.
pub(super) async fn handle_lease_time_to_live(
    call: &Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let ended = || LeaseTimeToLiveResponse {
        header: call.current_header(),
        id: request.id,
        ttl: -1,
        granted_ttl: 0,
        keys: Vec::new(),
    };
    let Some(id) = to_lease_id(request.id) else { return Ok(ended()) };
    let limit = if request.keys { usize::MAX } else { 0 };
    let found = call.reservation().scope(call.app.keyspace.fetch_lease_with_keys(id, None, limit, call.timeout)).await;
    let found = none_if_lease_missing(found).map_err(to_status)?;
    let Some((time, keys)) = found else { return Ok(ended()) };
    let keys = if request.keys { keys } else { Vec::new() };
    call.app.gate.check_leased_keys_readable(&call.caller, id, &keys)?;
    Ok(LeaseTimeToLiveResponse {
        ttl: time.remaining.as_secs() as i64,
        granted_ttl: ttl_in_seconds(time.ttl),
        keys,
        ..ended()
    })
}

/// Handles `LeaseLeases`.
pub(super) async fn list_leases(call: &Call, _: Empty) -> Result<LeaseLeasesResponse, Status> {
    let ids = call.reservation().scope(call.app.keyspace.list_leases(call.timeout)).await.map_err(to_status)?;
    let leases = ids.iter().map(|id| Lease { id: id.0.get() as i64 }).collect();
    call.app.gate.check_lease_access(&call.caller, Access::Read, ids, call.timeout).await?;
    Ok(LeaseLeasesResponse { header: call.current_header(), leases })
}

fn ttl_in_seconds(ttl: Duration) -> i64 {
    ttl.as_secs() as i64
}

fn none_if_lease_missing<T>(result: Result<T, ReadError>) -> Result<Option<T>, ReadError> {
    match result {
        Err(ReadError::Rejected(Rejection::NoLease(_))) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_late_renewal_is_overtaken() {
        let renewals =
            [30, 5_000, 20, 10].map(|ms| tokio::time::sleep(Duration::from_millis(ms)).map(move |()| ms).boxed());
        let responses: Vec<_> = respond_in_order_unless_late(futures_util::stream::iter(renewals)).collect().await;
        assert_eq!(responses, [30, 20, 10, 5_000]);
    }
}
