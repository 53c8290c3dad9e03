//! etcd's `Lock` and `Election` services. Both are built on [locks](muster_server::service::lock::LockName): the leader of an
//! election is the holder of its lock.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use muster_api::users::{Access, KeyspaceKind};
use muster_etcd_wire::messages::{
    CampaignRequest, CampaignResponse, Compare, CompareTarget, DeleteRangeRequest, Done, KeyValue, LeaderKey,
    LeaderRequest, LeaderResponse, LockResponse, ProclaimRequest, PutRequest, RangeRequest, RequestOp, SortTarget,
    TxnRequest, TxnResponse, UnlockRequest, range_end_for_prefix,
};
use muster_etcd_wire::{Code, Status};
use muster_listener::GuardedStream;
use muster_server::service::etcd::parse_key_range;
use muster_server::service::lock::{Contender, LockLease, LockName, LockRequest};
use muster_server::service::lock_limit::LockLimit;
use muster_store::model::{Freshness, Keys, WriteError};
use tokio::time::timeout;

use super::error::to_status;
use super::{Call, MAX_WAIT, Reply, kv, lease, range};
use crate::limits::Priority;
use crate::reservation::read_for_stream;

/// The TTL of the lease created for a client that supplies none, as in etcd.
const DEFAULT_TTL: Duration = Duration::from_secs(60);

/// Handles `Lock`.
pub(super) async fn handle_lock(call: &Call, request: CampaignRequest) -> Result<LockResponse, Status> {
    let holder = acquire_lock(call, &request, None).await?;
    Ok(LockResponse { header: call.current_header(), key: holder.key })
}

/// Handles `Unlock`.
pub(super) async fn handle_unlock(call: &Call, request: UnlockRequest) -> Result<Done, Status> {
    let deleted = kv::delete_in_txn(call, DeleteRangeRequest { key: request.key, ..Default::default() }).await?;
    Ok(Done { header: deleted.header })
}

/// Handles `Campaign`.
pub(super) async fn handle_campaign(call: &Call, request: CampaignRequest) -> Result<CampaignResponse, Status> {
    if request.value.len() > call.app.etcd_limits.value_size {
        return Err(Status::TOO_LARGE);
    }
    let Contender { token, lease, key, .. } = acquire_lock(call, &request, Some(request.value.clone())).await?;
    let leader = Some(LeaderKey { name: request.name, key, rev: token as i64, lease: lease.0.get() as i64 });
    Ok(CampaignResponse { header: call.current_header(), leader })
}

/// Handles `Proclaim`.
pub(super) async fn handle_proclaim(call: &Call, request: ProclaimRequest) -> Result<Done, Status> {
    let put = |leader: LeaderKey| {
        PutRequest { key: leader.key, value: request.value, lease: leader.lease, ..Default::default() }.into()
    };
    let response = run_if_still_leader(call, request.leader, put).await?;
    if !response.succeeded {
        return Err(Status::new(Code::Unknown, "election: not leader"));
    }
    Ok(Done { header: response.header })
}

/// Handles `Resign`.
pub(super) async fn handle_resign(call: &Call, request: ProclaimRequest) -> Result<Done, Status> {
    let delete = |leader: LeaderKey| DeleteRangeRequest { key: leader.key, ..Default::default() }.into();
    Ok(Done { header: run_if_still_leader(call, request.leader, delete).await?.header })
}

/// Handles `Leader`.
pub(super) async fn get_election_leader(call: &Call, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let name = LockName::from_etcd_name(&request.name);
    let response = call.reservation().scope(read_current_leader(call, &name, 0)).await?;
    if response.kv.is_none() {
        return Err(Status::new(Code::Unknown, "election: no leader"));
    }
    Ok(response)
}

/// Handles `Observe`: streams each leader and each value that it proclaims.
pub(super) async fn observe_election(call: &Call, request: LeaderRequest) -> Result<Reply, Status> {
    let call = Call { timeout: MAX_WAIT, ..call.clone() };
    let name = LockName::from_etcd_name(&request.name);
    let keys = Keys::Prefix(name.prefix.clone());
    let permit = call.app.load_limits.admit_watch(call.caller.address, &keys).map_err(|_| Status::OVERLOADED)?;
    let from = read_current_leader(&call, &name, 0).await?.header.map(|header| header.revision as u64 + 1);
    let watcher = call.app.keyspace.watch(keys, from, Freshness::default(), call.timeout).await.map_err(to_status)?;
    // Any change to the contenders' keys may change the leader, so look up the leader at each revision that the watch
    // reports, starting with the current one.
    let revisions = std::collections::BTreeSet::from_iter(from.map(|from| from - 1));
    // Remember only a fingerprint of the reported leader, because its key and its value may be large.
    let reported = None::<(u64, i64)>;
    let leaders = stream::try_unfold((call, name, watcher, revisions, reported), async |state| {
        let (call, name, mut watcher, mut revisions, reported) = state;
        loop {
            let Some(revision) = revisions.pop_first() else {
                revisions.extend(watcher.next_events().await.map_err(to_status)?.iter().map(|event| event.at.revision));
                continue;
            };
            let client = call.caller.address;
            let read = async || read_current_leader(&call, &name, revision as i64).await;
            let kv = Box::pin(read_for_stream(&call.app, client, read)).await?.kv;
            let leader = kv.as_ref().map(fingerprint);
            if leader.is_some() && leader != reported {
                let response = LeaderResponse { header: call.response_header(revision), kv };
                let response = call.app.event_budget.force_charge(client, call.codec.encode_stream_item(&response));
                return Ok(Some((vec![response], (call, name, watcher, revisions, leader))));
            }
        }
    });
    Ok(Reply::Many(GuardedStream::new(leaders.boxed_local(), permit).boxed_local()))
}

fn fingerprint(leader: &KeyValue) -> (u64, i64) {
    (BuildHasherDefault::<DefaultHasher>::default().hash_one(&leader.key), leader.mod_revision)
}

/// Returns the key of the oldest contender, which is the current leader. Reads at `revision`, or at the latest revision
/// if `revision` is 0.
async fn read_current_leader(call: &Call, name: &LockName, revision: i64) -> Result<LeaderResponse, Status> {
    let key = name.prefix.clone();
    let range_end = range_end_for_prefix(&name.prefix);
    let serializable = revision > 0;
    let oldest = RangeRequest {
        key,
        range_end,
        revision,
        serializable,
        limit: 1,
        sort_target: SortTarget::CREATE,
        ..Default::default()
    };
    let mut response = range::read_small_range(call, oldest).await?;
    Ok(LeaderResponse { header: response.header, kv: response.kvs.pop() })
}

/// Runs `operation` in a transaction that succeeds only if `leader` still leads, meaning that its key still exists with
/// the same create revision.
async fn run_if_still_leader(
    call: &Call,
    leader: Option<LeaderKey>,
    operation: impl FnOnce(LeaderKey) -> RequestOp,
) -> Result<TxnResponse, Status> {
    let leader = leader.ok_or(Status::new(Code::Unknown, r#""leader" field must be provided"#))?;
    let same = Compare {
        key: leader.key.clone(),
        target: CompareTarget::CREATE,
        create_revision: leader.rev,
        ..Default::default()
    };
    kv::handle_txn(call, TxnRequest { compare: vec![same], success: vec![operation(leader)], failure: Vec::new() })
        .await
}

async fn acquire_lock(call: &Call, request: &CampaignRequest, value: Option<Bytes>) -> Result<Contender, Status> {
    let name = LockName::from_etcd_name(&request.name);
    let given = lease::to_lease_id(request.lease);
    // Reject a name that would make the contender's key too long.
    parse_key_range(&[&name.prefix, &[0; 17][..]].concat().into(), &Bytes::new())?;
    let gate = &call.app.gate;
    let keyspace = &call.app.keyspace;
    let allow = || {
        gate.check_key_access(&call.caller, Access::ReadWrite, KeyspaceKind::Kv, || Keys::Prefix(name.prefix.clone()))
    };
    call.authorize(false, allow).await?;
    gate.check_lease_access(&call.caller, Access::Write, given.into_iter().collect(), call.timeout).await?;
    let _permit = call.app.load_limits.begin_long_wait(call.caller.address, Priority::Ordinary)?;
    let lease = given.map_or(LockLease::New(DEFAULT_TTL), LockLease::Given);
    let request = LockRequest {
        name: name.clone(),
        author: call.caller.author.clone(),
        owner: call.caller.owner(),
        lease,
        value,
        limit: LockLimit::EXCLUSIVE,
        wait: None,
        timeout: MAX_WAIT,
    };
    let locked = gate.run_while_logged_in(&call.caller, allow, keyspace.acquire_lock(&request));
    // Enforce the deadline here, because a hung or partitioned client will not cancel its call.
    let locked = timeout(call.client_timeout.unwrap_or(Duration::MAX), locked).await;
    let locked = locked.map_err(|_| super::deadline_exceeded_status())?;
    match locked? {
        Err(WriteError::ConditionFailed { .. }) => Err(Status::new(
            Code::InvalidArgument,
            "this lease already holds or waits for the lock with a limit above 1",
        )),
        locked => locked.map_err(to_status)?.ok_or(Status::TIMEOUT),
    }
}
