//! etcd's `Cluster` and `Maintenance` services, and gRPC's `Health` service.

use std::borrow::Cow;
use std::ops::ControlFlow::Continue;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use muster_api::cluster::{self, MemberState, Role};
use muster_api::escape::shell_quote;
use muster_api::health;
use muster_etcd_wire::messages::{
    Alarm, AlarmAction, AlarmRequest, AlarmResponse, AlarmType, Done, DowngradeAction, DowngradeRequest, Empty,
    HashRequest, HashResponse, HealthRequest, HealthResponse, Member, MemberListRequest, MemberRequest,
    MembersResponse, MoveLeaderRequest, ServingStatus, SnapshotResponse, StatusResponse,
};
use muster_etcd_wire::{Code, Status};
use muster_server::service::backup::BackupOptions;
use muster_store::model::backup::KeyRecord;
use muster_store::model::{Freshness, Keys, ReadError};
use muster_store::state::Reader;
use tokio::time::{Instant, sleep};

use super::error::to_status;
use super::{Call, Reply, VERSION, uuid_to_etcd_id};
use crate::audit::Action;
use crate::gate::PrivilegeLevel;

/// The error returned for `MemberAdd` and `MemberUpdate`, which Muster does not need because nodes join by themselves.
pub(super) const MEMBER_CHANGE_UNSUPPORTED: Status = Status {
    code: Code::FailedPrecondition,
    message: Cow::Borrowed(
        "not supported: Muster nodes join automatically; start the node with --join or --registry-address",
    ),
};
/// How often `Health/Watch` polls the node's health.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Handles `MemberList` by returning the Raft voters and learners.
pub(super) async fn list_members(call: &Call, request: MemberListRequest) -> Result<MembersResponse, Status> {
    if request.linearizable {
        call.app.keyspace.ensure_linearizable(Instant::now() + call.timeout).await.map_err(to_status)?;
        call.app.gate.check_privilege(&call.caller, PrivilegeLevel::User)?;
    }
    let url =
        |scheme: &str, address: String| Vec::from_iter((!address.is_empty()).then(|| format!("{scheme}://{address}")));
    let member = |member: cluster::Member| Member {
        id: uuid_to_etcd_id(member.id),
        name: member.name,
        peer_urls: url("http", member.peer),
        client_urls: url(call.app.etcd.scheme, member.http),
        is_learner: member.role == Some(Role::Learner),
    };
    Ok(MembersResponse { header: call.response_header(0), members: raft_members(call).map(member).collect() })
}

/// Handles `MemberRemove`.
pub(super) async fn remove_member(call: &Call, request: MemberRequest) -> Result<MembersResponse, Status> {
    let member = find_raft_member(call, request.id).ok_or(Status::NO_MEMBER)?;
    let admin = &call.app.admin;
    let removed = admin.remove_member(member.id, member.state == MemberState::Alive, &call.caller.author, call.timeout);
    call.caller.audit(Action::RemoveMember(member.id), removed).await.map_err(to_status)?;
    let mut response = list_members(call, MemberListRequest::default()).await?;
    // Filter out the removed member, because this node may not have applied the removal yet.
    response.members.retain(|member| member.id != request.id);
    Ok(response)
}

/// Handles `MemberPromote`. It always fails, because Muster promotes learners automatically.
pub(super) async fn promote_member(call: &Call, request: MemberRequest) -> Result<MembersResponse, Status> {
    let why = "not supported: Muster promotes learners automatically, up to `muster cluster config voters` voters";
    Err(match find_raft_member(call, request.id).ok_or(Status::NO_MEMBER)?.role {
        Some(Role::Learner) => Status::new(Code::FailedPrecondition, why),
        _ => Status::NOT_A_LEARNER,
    })
}

/// Handles `MoveLeader`. The request may be sent to any node, not only to the leader.
pub(super) async fn move_leader(call: &Call, request: MoveLeaderRequest) -> Result<Done, Status> {
    let to = find_raft_member(call, request.target_id)
        .filter(|to| to.role != Some(Role::Learner))
        .ok_or(Status::BAD_TRANSFEREE)?;
    let moved = call.app.admin.transfer_leadership(Some(to.id), &call.caller.author, call.timeout);
    call.caller.audit(Action::TransferLeadership(Some(to.id)), moved).await.map_err(to_status)?;
    Ok(call.header_only_response())
}

fn raft_members(call: &Call) -> impl Iterator<Item = cluster::Member> {
    call.app.reporter.members().members.into_iter().filter(|member| member.role.is_some())
}

fn find_raft_member(call: &Call, id: u64) -> Option<cluster::Member> {
    raft_members(call).find(|member| uuid_to_etcd_id(member.id) == id)
}

/// Handles `Alarm`. Lists the alarms of all members. Members raise and clear their alarms automatically.
pub(super) async fn handle_alarm(call: &Call, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    let level = if request.action == AlarmAction::GET { PrivilegeLevel::User } else { PrivilegeLevel::Root };
    call.app.gate.check_privilege_and_audit(&call.caller, level)?;
    if request.action == AlarmAction::ACTIVATE {
        return Err(Status::new(Code::FailedPrecondition, "not supported: Muster manages alarms automatically"));
    }
    let mut alarms =
        if request.action == AlarmAction::GET { active_alarms(&call.app.reporter.status()) } else { Vec::new() };
    alarms.retain(|alarm| request.alarm == AlarmType::NONE || request.alarm == alarm.alarm);
    Ok(AlarmResponse { header: call.current_header(), alarms })
}

fn active_alarms(status: &cluster::Status) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    for member in &status.health {
        for fault in &member.faults {
            let types = [(health::Code::DISK_FULL, AlarmType::NOSPACE), (health::Code::CORRUPTION, AlarmType::CORRUPT)];
            let alarm = types.into_iter().find(|(code, _)| *code == fault.code).map(|(_, alarm)| alarm);
            alarms.extend(alarm.map(|alarm| Alarm { member_id: uuid_to_etcd_id(member.id), alarm }));
        }
    }
    alarms
}

/// Handles `Defragment`. If the work takes long, it continues in the background, and the call succeeds well before the
/// client's deadline. etcd's own tools defragment one member after the other, and stop at a failure.
pub(super) async fn defragment(call: &Call, _: Empty) -> Result<Done, Status> {
    let wait = call.client_timeout.unwrap_or(call.timeout) / 4 * 3;
    let _: Result<_, _> = tokio::time::timeout(wait, call.app.admin.defragment()).await;
    Ok(call.header_only_response())
}

/// Handles `Status`.
pub(super) async fn handle_status(call: &Call, _: Empty) -> Result<StatusResponse, Status> {
    let status = call.app.reporter.status();
    let size = (status.disk.state_bytes + status.disk.history_bytes).max(1) as i64;
    let mut errors = Vec::new();
    if status.leader.is_none() {
        errors.push(Status::NO_LEADER.message.into());
    }
    for Alarm { member_id, alarm } in active_alarms(&status) {
        if member_id == uuid_to_etcd_id(status.id) {
            let name = if alarm == AlarmType::NOSPACE { "NOSPACE" } else { "CORRUPT" };
            errors.push(format!("memberID:{member_id} alarm:{name} "));
        }
    }
    Ok(StatusResponse {
        header: call.current_header(),
        version: VERSION.to_owned(),
        db_size: size,
        leader: status.leader.map_or(0, uuid_to_etcd_id),
        raft_index: status.committed_index,
        raft_term: status.term,
        raft_applied_index: status.applied_index,
        errors,
        db_size_in_use: size.saturating_sub_unsigned(call.app.reporter.garbage_bytes()).max(1),
        is_learner: status.role == Some(Role::Learner),
        storage_version: VERSION.to_owned(),
        db_size_quota: size.saturating_add_unsigned(status.disk.free_bytes),
        downgrade_info: Some(Empty {}),
    })
}

/// Handles `Hash` and `HashKV`. Returns a checksum of all keys at a revision, which is the same on all nodes.
pub(super) async fn hash_keys(call: &Call, request: HashRequest) -> Result<HashResponse, Status> {
    let revision = (request.revision > 0).then_some(request.revision as u64);
    let hash = move |reader: &Reader| {
        let mut hasher = crc32fast::Hasher::new();
        let unencodable = |error| ReadError::Storage(format!("failed to encode a key: {error}"));
        reader.view_at_revision(revision)?.scan(&Keys::ALL, None, |row| {
            hasher.update(&postcard::to_vec(&(row.key, KeyRecord::from(row.read()?))).map_err(unencodable)?);
            Ok(Continue(()))
        })?;
        // The checksum of no keys is 0, which JSON would leave out.
        Ok(hasher.finalize().max(1))
    };
    let reading = call.read_from_snapshot(revision, Freshness::default(), hash).await?;
    call.app.gate.check_privilege(&call.caller, PrivilegeLevel::Root)?;
    Ok(HashResponse {
        header: call.response_header(reading.revision),
        hash: reading.data,
        compact_revision: call.app.keyspace.history_range().floor as i64,
        hash_revision: revision.unwrap_or(reading.revision) as i64,
    })
}

/// Handles `Snapshot`: streams a backup for `muster restore`. Unlike in etcd, it needs a quorum. The client replaces its
/// last file with whatever it gets, so a cut-off node would turn a good backup into an older one.
pub(super) async fn handle_snapshot(call: &Call, _: Empty) -> Result<Reply, Status> {
    let options = BackupOptions { with_ring: true, allow_partial_ring: false, allow_stale: false };
    let backup = call.caller.audit(Action::Backup, call.app.backups.start(options, call.timeout)).await;
    let (revision, pieces) = backup.map_err(|error| to_snapshot_status(call, error))?;
    let header = call.response_header(revision);
    let response =
        move |blob| SnapshotResponse { header: header.clone(), remaining_bytes: 0, blob, version: VERSION.to_owned() };
    let own = call.clone();
    Ok(call.streaming_reply(pieces.map(move |piece| {
        own.app.gate.check_privilege(&own.caller, PrivilegeLevel::Root)?;
        Ok(response(piece.map_err(|error| to_snapshot_status(&own, error))?))
    })))
}

/// Gives the actual reason instead of one of etcd's fixed messages. etcd's runbooks take a snapshot of a survivor, so it
/// also gives the command that does so here.
fn to_snapshot_status(call: &Call, error: ReadError) -> Status {
    match error {
        ReadError::NotReady(why) if why.starts_with("too many") => return Status::new(Code::Unavailable, why),
        ReadError::NoLeader(_) | ReadError::TooStale(_) | ReadError::NotReady(_) | ReadError::Fenced(_) => {}
        error => return to_status(error),
    }
    let me = call.app.identity.node_id();
    let own = call.app.reporter.members().members.into_iter().find(|member| member.id == me);
    let url = own.map_or("URL".to_owned(), |own| shell_quote(format!("{}://{}", call.app.etcd.scheme, own.http)));
    let message = format!(
        "no snapshot was saved: {error}. A snapshot needs a quorum. To save what this node has, which may lack recent \
         writes, run `muster backup stale.backup --stale --endpoint {url}`"
    );
    // etcdctl retries `Unavailable` for minutes, without showing the message.
    Status::new(Code::FailedPrecondition, message)
}

/// Handles `Downgrade`. It always fails, because Muster has no etcd release to downgrade to.
pub(super) async fn handle_downgrade(_: &Call, request: DowngradeRequest) -> Result<Done, Status> {
    Err(match request.action {
        DowngradeAction::CANCEL => Status::NO_DOWNGRADE,
        _ => Status::new(
            Code::FailedPrecondition,
            "etcd downgrades are not supported; see Muster's changelog for how to downgrade Muster",
        ),
    })
}

/// Handles `grpc.health.v1.Health/Check`, the equivalent of `/readyz`.
pub(super) async fn handle_health_check(call: &Call, request: HealthRequest) -> Result<HealthResponse, Status> {
    match grpc_serving_status(call, &request) {
        ServingStatus::SERVICE_UNKNOWN => Err(Status::new(Code::NotFound, "unknown service")),
        status => Ok(HealthResponse { status }),
    }
}

/// Handles `grpc.health.v1.Health/Watch`.
pub(super) async fn handle_health_watch(call: &Call, request: HealthRequest) -> Result<Reply, Status> {
    Ok(call.streaming_reply(stream::unfold((call.clone(), request, None), async |(call, request, reported)| {
        loop {
            let status = grpc_serving_status(&call, &request);
            if reported != Some(status) {
                return Some((Ok(HealthResponse { status }), (call, request, Some(status))));
            }
            sleep(POLL_INTERVAL).await;
        }
    })))
}

fn grpc_serving_status(call: &Call, request: &HealthRequest) -> i32 {
    if !request.service.is_empty() {
        ServingStatus::SERVICE_UNKNOWN
    } else if call.app.reporter.run_readiness_checks().values().all(|check| check.ok) {
        ServingStatus::SERVING
    } else {
        ServingStatus::NOT_SERVING
    }
}
