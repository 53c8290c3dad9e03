//! etcd's v3 API, on top of the same keyspace as Muster's own.
//!
//! ```text
//! gRPC (grpc.rs) ───────────────┐
//!                               ├──> Call ──> kv, range, watch, lease, election, cluster, auth ──> keyspace, admin
//! JSON (http/routes/gateway.rs) ┘
//! ```
//!
//! Handlers take and return messages. Only the [`Codec`] knows whether those are protobuf or JSON.

mod auth;
mod cluster;
mod codec;
mod election;
mod error;
mod events;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub(super) mod grpc;
mod kv;
mod lease;
mod range;
mod watch;

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
pub(super) use codec::Codec;
pub(super) use error::unknown_method_status;
use futures_util::future::OptionFuture;
use futures_util::stream::LocalBoxStream;
use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt};
use muster_cluster::world;
use muster_common::fair::{Account, ClientId};
use muster_common::metrics::{LatencyHistogram, MetricsPage};
use muster_etcd_wire::messages::{Done, Header};
use muster_etcd_wire::{Code, Message, Method, Status};
use muster_listener::{Budget, GuardedStream, MessageParts, Peer, ResponseBudget};
use muster_server::service::identity::NodeIdentity;
use muster_store::model::{Freshness, ReadError, ReadResult};
use muster_store::state::Reader;
use muster_store::trace;
use muster_store::trace::Phase;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use self::error::{to_final_stream_status, to_retryable_status, to_status};
use super::AppState;
use super::admission::{self, CallClass};
use super::gate::{Caller, Denial, PrivilegeLevel};
use super::limits::Priority;
use super::observer::RequestObserver;
use super::reservation::{Encoding, ResponseReservation};
use super::{denials, streams};

/// The etcd version that this API emulates. Clients parse it as three numbers and use it to detect features.
pub(super) const VERSION: &str = "3.6.0";
/// The maximum time that the server lets a call wait, as in etcd. A client with a later deadline then still has time to
/// try another node.
const MAX_WAIT: Duration = Duration::from_secs(7);
/// How often a call with the `hasleader` flag checks whether there is a leader again.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the stream of an unauthenticated client stays open after its watch was rejected. etcd's Go client deadlocks
/// if the stream ends before it has passed the rejection on.
const REJECTED_WATCH_LINGER: Duration = Duration::from_secs(1);
/// The size limit for each request in a client stream. It is enough for a watch request with two maximum-length keys.
const MAX_STREAMED_REQUEST_BYTES: usize = 64 << 10;
/// The request size limit for an unauthenticated client.
const MAX_UNAUTHENTICATED_REQUEST_BYTES: usize = 4 << 10;
/// A response of this size takes a few milliseconds to encode as JSON.
const LARGE_RESPONSE_BYTES: usize = 256 << 10;
/// The maximum number of concurrent `Health/Watch` calls without credentials. No other call can stay open without them.
/// The limit on unauthenticated connections does not cover these calls, because a proxy may send them over a connection
/// that another client has authenticated.
const MAX_HEALTH_WATCHES: usize = 4_096;

/// The per-node state of the etcd API: caches, limits and metrics.
#[derive(Debug)]
pub(super) struct EtcdApiState {
    /// The URL scheme (`http` or `https`) used for the client URLs in `MemberList`.
    scheme: &'static str,
    key_counts: Arc<range::KeyCountCache>,
    health_watches: Budget,
    leader_lost: Notify,
    /// For each method, its call counts by status code, and its latencies.
    calls: Vec<([AtomicU64; Code::ALL.len()], LatencyHistogram)>,
}

/// The metadata of a call, as parsed by its transport.
pub(super) struct CallMetadata<'a> {
    pub(super) method: Method,
    pub(super) codec: Codec,
    pub(super) credentials: Option<&'a [u8]>,
    pub(super) peer: Option<&'a Peer>,
    pub(super) timeout: Option<Duration>,
    /// Whether the client set the `hasleader` flag, which asks the call to fail if the node has no leader.
    pub(super) needs_leader: bool,
}

/// A stream of encoded messages.
pub(super) type Messages = LocalBoxStream<'static, Result<Bytes, Status>>;

/// The encoded responses of a stream.
pub(super) type Responses = LocalBoxStream<'static, Result<MessageParts, Status>>;

/// The requests of a call.
pub(super) enum Requests {
    One(Bytes),
    /// A stream of requests, for methods where [`is_client_streaming`] is true.
    Many(Messages),
}

/// The responses of a call, ready to be sent.
pub(super) enum Reply {
    One(Bytes),
    /// A single response that is too large to buffer, as a stream of pieces.
    Long(Messages),
    Many(Responses),
}

/// The context that a handler gets for one authenticated call.
#[derive(Clone)]
struct Call {
    app: Arc<AppState>,
    codec: Codec,
    caller: Caller,
    timeout: Duration,
    /// The timeout that the client sent. Unlike `timeout`, it is not capped at [`MAX_WAIT`].
    client_timeout: Option<Duration>,
    /// The memory for the response, if the call reads more than one key.
    reservation: OnceLock<Arc<ResponseReservation>>,
}

/// Whether a method is a health check.
fn is_health_check(method: Method) -> bool {
    matches!(method, Method::HealthCheck | Method::HealthWatch)
}

/// Returns a method's priority under overload.
pub(super) fn priority(method: Method) -> Priority {
    use Method::*;
    match method {
        HealthCheck | HealthWatch => Priority::Monitoring,
        LeaseKeepAlive | MemberList | Status | Alarm | MoveLeader | UserDelete | UserRevokeRole => Priority::Reserved,
        _ => Priority::Ordinary,
    }
}

/// Whether a method is expected to respond promptly.
fn expects_prompt_response(method: Method) -> bool {
    use Method::*;
    matches!(
        method,
        Range | RangeStream | Put | DeleteRange | Txn | Compact | LeaseGrant | LeaseRevoke | LeaseTimeToLive
    )
}

/// Whether the client sends a stream of requests.
pub(super) fn is_client_streaming(method: Method) -> bool {
    matches!(method, Method::Watch | Method::LeaseKeepAlive)
}

/// Returns a method's admission class and required privilege. Permissions for individual keys are checked by the
/// handlers. `Txn` is classed as a read, and its handler waits for a leader if the transaction writes.
fn access_policy(method: Method) -> (CallClass, PrivilegeLevel) {
    use Method::*;
    match method {
        HealthCheck | HealthWatch => (CallClass::Health, PrivilegeLevel::Anyone),
        // `Watch` is open to anyone here, because permissions are checked for each watch created on the stream.
        Authenticate | AuthStatus | Watch => (CallClass::Read, PrivilegeLevel::Anyone),
        Range | RangeStream | Txn | Observe | MemberList | Status | Alarm => (CallClass::Read, PrivilegeLevel::User),
        Snapshot => (CallClass::Read, PrivilegeLevel::Root),
        Put | DeleteRange | LeaseGrant | LeaseRevoke | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases | UserGet
        | RoleGet | Lock | Unlock | Campaign | Proclaim | Leader | Resign => (CallClass::Write, PrivilegeLevel::User),
        UserList | RoleList => (CallClass::Write, PrivilegeLevel::Operator),
        Compact | MemberAdd | MemberRemove | MemberUpdate | MemberPromote | Defragment | Hash | HashKv | MoveLeader
        | Downgrade | AuthEnable | AuthDisable | UserAdd | UserDelete | UserChangePassword | UserGrantRole
        | UserRevokeRole | RoleAdd | RoleDelete | RoleGrantPermission | RoleRevokePermission => {
            (CallClass::Write, PrivilegeLevel::Root)
        }
    }
}

/// Returns how long a call may wait for this node to catch up before it is denied, or `None` if it never needs a leader.
fn confirmation_timeout(app: &AppState, method: Method, timeout: Duration) -> Option<Duration> {
    use Method::*;
    match method {
        HealthCheck | HealthWatch | Authenticate | AuthStatus | MemberList | Status | Alarm => None,
        // Only the request tells whether such a read is local, so a node without a leader fails at once.
        Range | RangeStream | Txn if app.keyspace.leader().is_none() => Some(Duration::ZERO),
        _ => Some(timeout),
    }
}

/// Handles a call and records its metrics.
///
/// `read` receives the request size limit and is called only after the client has been admitted. It returns the
/// requests, and any permits that must be held until the response is ready.
pub(super) async fn handle_etcd_call<R>(
    app: &Arc<AppState>,
    head: CallMetadata<'_>,
    read: impl AsyncFnOnce(usize) -> Result<(Requests, R), Status>,
) -> Result<Reply, Status> {
    let CallMetadata { method, timeout, needs_leader, .. } = head;
    let observer = RequestObserver::new(
        app,
        method.name(),
        head.peer.and_then(|peer| peer.address),
        expects_prompt_response(method),
    );
    let reply = observer.run_with_trace(pin!(authorize_and_run_call(app, head, read))).await;
    let took = observer.elapsed();
    let reply = reply.map_err(|status| {
        // A wait for a read index or for a write reports a missing leader, even if it only ran out of the client's time.
        let is_late = timeout.is_some_and(|timeout| took >= timeout) && app.keyspace.leader().is_some();
        if is_late && status == Status::NO_LEADER {
            return deadline_exceeded_status();
        }
        to_retryable_status(method, needs_leader, status)
    });
    let (codes, times) = &app.etcd.calls[method as usize];
    let code = reply.as_ref().map_or_else(|status| status.code, |_| Code::Ok);
    codes[code as usize].fetch_add(1, Ordering::Relaxed);
    times.observe(took);
    reply
}

async fn authorize_and_run_call<R>(
    app: &Arc<AppState>,
    head: CallMetadata<'_>,
    read: impl AsyncFnOnce(usize) -> Result<(Requests, R), Status>,
) -> Result<Reply, Status> {
    let CallMetadata { method, codec, credentials, peer, timeout, needs_leader } = head;
    let (class, level) = access_policy(method);
    // Ignore credentials on health checks. These calls are open to clients without a certificate, who must not be able
    // to use them to test passwords.
    let credentials = if is_health_check(method) { None } else { credentials };
    let timeout = timeout.map_or(MAX_WAIT, |given| given.min(MAX_WAIT));

    // Wait until this node can serve the call. If the client set `hasleader` and there is no leader, wait only briefly,
    // so that the client can fail over to another node.
    let wait = || {
        if needs_leader && app.keyspace.leader().is_none() {
            timeout.min(app.keyspace.election_time())
        } else {
            timeout
        }
    };
    admission::admit_call(app, class, peer, credentials, wait).await?;
    if needs_leader && app.keyspace.leader().is_none() {
        let _permit = app.load_limits.acquire_unauthenticated_wait_permit(peer)?;
        Box::pin(wait_for_leader(app)).await?;
    }
    if !is_health_check(method) && !app.keyspace.has_applied_entries() {
        // A node without a cluster has nothing to put into the header of a response.
        Box::pin(app.keyspace.wait_for_first_entry(Instant::now() + timeout)).await.map_err(to_status)?;
    }
    // Authenticate the client. Some calls are open to anyone, but unauthenticated clients get tighter limits.
    let needed = if method == Method::Watch { PrivilegeLevel::User } else { level };
    let caller =
        denials::identify(app, credentials, peer, needed, || confirmation_timeout(app, method, timeout)).await?;
    app.gate.check_privilege_and_audit(&caller, level)?;
    let denial = if level == PrivilegeLevel::Anyone {
        app.gate.check_privilege(&caller, PrivilegeLevel::User).err()
    } else {
        None
    };
    let is_unauthenticated = peer.is_some_and(|peer| peer.missing_credential.is_some()) || denial.is_some();
    let health_watch_permit = if is_unauthenticated && method == Method::HealthWatch {
        Some(app.etcd.health_watches.try_acquire(caller.address, 1).map_err(|_| Status::OVERLOADED)?)
    } else {
        None
    };

    // Read the request.
    let limit = if is_client_streaming(method) {
        MAX_STREAMED_REQUEST_BYTES
    } else if matches!(method, Method::Put | Method::Txn | Method::Campaign | Method::Proclaim) {
        denials::write_size_limit(app, &caller, app.max_request_size(), timeout).await?
    } else {
        app.gate.request_size_limit(&caller, app.max_request_size())
    };
    let phase = trace::enter_phase(Phase::Receiving);
    let (requests, _reserved) =
        read(if is_unauthenticated { MAX_UNAUTHENTICATED_REQUEST_BYTES } else { limit }).await?;
    drop(phase);
    // Check the privilege level again, because it may have been revoked while the client was sending its request.
    app.gate.check_privilege(&caller, level)?;
    if let Requests::One(request) = &requests {
        codec.check_complexity(method, request, app.etcd_limits)?;
    }
    // Run the handler.
    let stream_caller =
        matches!(method, Method::Watch | Method::LeaseKeepAlive | Method::Observe).then(|| caller.clone());
    let call =
        Call { app: app.clone(), codec, caller, timeout, client_timeout: head.timeout, reservation: OnceLock::new() };
    let reply = match (method, requests) {
        (Method::Watch, Requests::Many(requests)) => watch::serve_watch_stream(call, requests),
        (_, Requests::Many(requests)) => lease::handle_lease_keep_alive(call, requests),
        (Method::Range, Requests::One(request)) => range::handle_range(&call, codec.decode(request)?).await?,
        // Box these handlers' large futures. Otherwise they would enlarge this function's future for every call.
        (Method::Put, Requests::One(request)) => {
            call.unary_reply(&Box::pin(kv::handle_put(&call, codec.decode(request)?)).await?)?
        }
        (_, Requests::One(request)) => Box::pin(dispatch_to_handler(&call, method, request)).await?,
    };
    // For a streaming reply, add the conditions under which the server ends the stream.
    Ok(match (reply, denial) {
        // The client is unauthenticated, so any watch that it creates is rejected. Send the first rejection and close
        // the stream, which makes the client log in and open a new stream.
        (Reply::Many(mut responses), Some(denial)) if method == Method::Watch => {
            // A JSON call has already delivered all its watch requests in the HTTP body, so don't wait for more.
            // Waiting would needlessly count against the limit on in-flight requests.
            let wait = if codec == Codec::Json { Duration::ZERO } else { MAX_WAIT };
            match Box::pin(tokio::time::timeout(wait, responses.next())).await {
                Ok(Some(rejection)) if codec == Codec::Json => Reply::One(rejection?.concat().into()),
                Ok(Some(rejection)) => {
                    let linger = futures_util::stream::pending().take_until(sleep(REJECTED_WATCH_LINGER));
                    Reply::Many(futures_util::stream::iter([Ok(rejection?)]).chain(linger).boxed_local())
                }
                Ok(None) | Err(_) => return Err(denial.into()),
            }
        }
        (Reply::Many(responses), _) => {
            let responses = GuardedStream::new(charge_to_current_client(responses), health_watch_permit).boxed_local();
            let is_resumable = stream_caller.is_some();
            let ended = wait_for_end_of_stream(app.clone(), stream_caller, needs_leader);
            let responses = streams::end_with(responses, ended.map(Err));
            Reply::Many(if is_resumable {
                responses.map_err(move |status| to_final_stream_status(method, needs_leader, status)).boxed_local()
            } else {
                responses
            })
        }
        (Reply::Long(pieces), _) => Reply::Long(charge_to_current_client(pieces)),
        (reply @ Reply::One(_), _) => reply,
    })
}

/// Charges the reads of a stream to this call's client. Behind a proxy, the connection also carries other users' calls.
fn charge_to_current_client<T: 'static>(mut items: LocalBoxStream<'static, T>) -> LocalBoxStream<'static, T> {
    let account = Account::new(ClientId::current());
    futures_util::stream::poll_fn(move |cx| account.clone().enter(|| items.poll_next_unpin(cx))).boxed_local()
}

async fn dispatch_to_handler(call: &Call, method: Method, request: Bytes) -> Result<Reply, Status> {
    macro_rules! unary {
        ($handler:path) => {
            call.unary_reply(&$handler(call, call.codec.decode(request)?).await?)
        };
    }
    macro_rules! streaming {
        ($handler:path) => {
            $handler(call, call.codec.decode(request)?).await
        };
    }
    use Method::*;
    match method {
        Range | Put | Watch | LeaseKeepAlive => Err(unknown_method_status(method.grpc_path())),
        RangeStream => streaming!(range::handle_range_stream),
        Txn => call.possibly_large_reply(kv::handle_txn(call, call.codec.decode(request)?).await?).await,
        DeleteRange => streaming!(kv::handle_delete_range),
        Compact => unary!(kv::handle_compact),
        LeaseGrant => unary!(lease::grant_lease),
        LeaseRevoke => unary!(lease::revoke_lease),
        LeaseTimeToLive => unary!(lease::handle_lease_time_to_live),
        LeaseLeases => unary!(lease::list_leases),
        MemberAdd | MemberUpdate => Err(cluster::MEMBER_CHANGE_UNSUPPORTED),
        MemberRemove => unary!(cluster::remove_member),
        MemberList => unary!(cluster::list_members),
        MemberPromote => unary!(cluster::promote_member),
        Alarm => unary!(cluster::handle_alarm),
        Status => unary!(cluster::handle_status),
        Defragment => unary!(cluster::defragment),
        Hash | HashKv => unary!(cluster::hash_keys),
        Snapshot => streaming!(cluster::handle_snapshot),
        MoveLeader => unary!(cluster::move_leader),
        Downgrade => unary!(cluster::handle_downgrade),
        AuthStatus => unary!(auth::handle_auth_status),
        Authenticate => unary!(auth::authenticate),
        UserGet => unary!(auth::get_user),
        UserList => unary!(auth::list_users),
        RoleGet => unary!(auth::get_role),
        RoleList => unary!(auth::list_roles),
        AuthEnable | AuthDisable | UserAdd | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole
        | RoleAdd | RoleDelete | RoleGrantPermission | RoleRevokePermission => {
            call.unary_reply(&auth::change_users_or_roles(call, method, request).await?)
        }
        Lock => unary!(election::handle_lock),
        Unlock => unary!(election::handle_unlock),
        Campaign => unary!(election::handle_campaign),
        Proclaim => unary!(election::handle_proclaim),
        Leader => unary!(election::get_election_leader),
        Observe => streaming!(election::observe_election),
        Resign => unary!(election::handle_resign),
        HealthCheck => unary!(cluster::handle_health_check),
        HealthWatch => streaming!(cluster::handle_health_watch),
    }
}

/// Waits for a leader, for as long as a normal election may take.
async fn wait_for_leader(app: &AppState) -> Result<(), Status> {
    let until = Instant::now() + app.keyspace.election_time();
    while app.keyspace.leader().is_none() {
        app.keyspace.check_not_fenced().map_err(to_status)?;
        if Instant::now() >= until {
            return Err(Status::NO_LEADER);
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Ends the streams that need a leader whenever this node has had none for longer than a normal election. Runs until the
/// server has stopped.
pub(super) async fn end_streams_without_leader(app: Weak<AppState>) {
    while let Some(app) = app.upgrade() {
        tokio::select! {
            biased;
            _ = app.keyspace.wait_until_closed() => return,
            found = wait_for_leader(&app) => if found.is_err() { app.etcd.leader_lost.notify_waiters() },
        }
        let pause = app.keyspace.election_time() / 2;
        drop(app);
        sleep(pause).await;
    }
}

/// Waits until the node stops, the login of `caller` ends or, if `needs_leader` is set, the node loses its leader.
async fn wait_for_end_of_stream(app: Arc<AppState>, caller: Option<Caller>, needs_leader: bool) -> Status {
    let login_ended = OptionFuture::from(caller.map(|caller| streams::wait_until_login_ends(app.clone(), caller)));
    tokio::select! {
        closed = app.keyspace.wait_until_closed() => to_status(closed),
        Some(denial) = login_ended => denial.into(),
        () = app.etcd.leader_lost.notified(), if needs_leader => Status::NO_LEADER,
    }
}

fn deadline_exceeded_status() -> Status {
    Status::new(Code::DeadlineExceeded, "context deadline exceeded")
}

/// Returns etcd's 64-bit ID for a member or cluster. It is never 0, because it includes the UUID's version bits.
fn uuid_to_etcd_id(id: Uuid) -> u64 {
    id.as_u64_pair().0
}

fn response_header(identity: &NodeIdentity, revision: u64) -> Option<Header> {
    let cluster_id = identity.cluster_id().map_or(0, uuid_to_etcd_id);
    let member_id = uuid_to_etcd_id(identity.node_id());
    Some(Header { cluster_id, member_id, revision: revision as i64, raft_term: identity.term() })
}

impl Call {
    /// Runs a permission check, and [confirms](denials::confirm) a denial unless the call `is_local`.
    async fn authorize(&self, is_local: bool, check: impl Fn() -> Result<(), Denial>) -> Result<(), Denial> {
        denials::confirm(&self.app, || (!is_local).then_some(self.timeout), check).await
    }

    /// Runs `read` on a consistent snapshot of the keyspace. The server's timeout limits the wait for sufficiently
    /// fresh data. Only the client's deadline limits the scan itself.
    async fn read_from_snapshot<T: Send + 'static>(
        &self,
        revision: Option<u64>,
        freshness: Freshness,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<ReadResult<T>, Status> {
        let keyspace = &self.app.keyspace;
        keyspace.wait_until_readable(revision, freshness, Instant::now() + self.timeout).await.map_err(to_status)?;
        let scanned =
            tokio::time::timeout(self.client_timeout.unwrap_or(Duration::MAX), keyspace.read_local_snapshot(read))
                .await;
        scanned.map_err(|_| deadline_exceeded_status())?.map_err(to_status)
    }

    fn reservation(&self) -> &Arc<ResponseReservation> {
        let encoding = match self.codec {
            Codec::Grpc => Encoding::Protobuf,
            Codec::Json => Encoding::Json,
        };
        self.reservation.get_or_init(|| ResponseReservation::new(&self.app, self.caller.address, encoding))
    }

    fn response_header(&self, revision: u64) -> Option<Header> {
        response_header(&self.app.identity, revision)
    }

    /// Returns a header with this node's current revision, which includes all that the call has read so far.
    fn current_header(&self) -> Option<Header> {
        self.response_header(self.app.keyspace.revision_for_response())
    }

    fn freshness_for_read(&self, serializable: bool) -> Freshness {
        if serializable { Freshness::default() } else { Freshness::LINEARIZABLE }
    }

    fn header_only_response(&self) -> Done {
        Done { header: self.current_header() }
    }

    fn unary_reply(&self, response: &impl Message) -> Result<Reply, Status> {
        self.encoded_reply(self.codec.encode(response))
    }

    /// Like [`Self::unary_reply`], but encodes a large response on another thread, because this one serves other clients.
    async fn possibly_large_reply(&self, response: impl Message + 'static) -> Result<Reply, Status> {
        if response.encoded_len() < LARGE_RESPONSE_BYTES {
            return self.unary_reply(&response);
        }
        let codec = self.codec;
        // The results stay charged even if the call is canceled while they are encoded.
        let reservation = self.reservation().clone();
        let encoded = world::spawn_blocking(move || {
            let _reservation = reservation;
            codec.encode(&response)
        })
        .await;
        self.encoded_reply(encoded.map_err(|error| Status::new(Code::Unknown, error.to_string()))?)
    }

    fn encoded_reply(&self, response: Bytes) -> Result<Reply, Status> {
        // If the response does not fit the memory budget, report `Unknown`. On `OVERLOADED`, the client would wrongly
        // assume that the call had no effect.
        let unread =
            |_| Status::new(Code::Unknown, "call completed, but its response was dropped: too many unread responses");
        let charged = match self.reservation.get() {
            Some(reservation) => reservation.charge_response(response),
            None => self.app.response_budget.try_charge(self.caller.address, response),
        };
        charged.map(Reply::One).map_err(unread)
    }

    /// Like [`Self::unary_reply`], for a call without side effects. If the response does not fit the memory budget,
    /// this fails with `OVERLOADED`, which is safe to retry.
    fn read_only_reply(&self, response: &impl Message) -> Result<Reply, Status> {
        self.unary_reply(response).map_err(|_| Status::OVERLOADED)
    }

    /// Replies with a stream of responses. A large response waits until it fits the client's budget.
    fn streaming_reply<M: Message + 'static>(
        &self,
        responses: impl Stream<Item = Result<M, Status>> + 'static,
    ) -> Reply {
        let codec = self.codec;
        let address = self.caller.address;
        let events = self.app.event_budget.clone();
        let encode = move |response: M| {
            let events = events.clone();
            async move {
                if ResponseBudget::is_large_enough_to_charge(response.encoded_len()) {
                    events.wait_for_capacity(address).await;
                }
                Ok(vec![events.force_charge(address, codec.encode_stream_item(&response))])
            }
        };
        Reply::Many(responses.and_then(encode).boxed_local())
    }
}

impl EtcdApiState {
    pub(super) fn new(has_tls: bool) -> Self {
        let calls = Method::ALL.iter().map(|_| Default::default()).collect();
        Self {
            scheme: if has_tls { "https" } else { "http" },
            key_counts: Arc::default(),
            health_watches: Budget::new(MAX_HEALTH_WATCHES),
            leader_lost: Notify::new(),
            calls,
        }
    }

    /// Adds this API's metrics to `/metrics`.
    pub(super) fn collect_metrics(&self, into: &mut MetricsPage) {
        let methods = || Method::ALL.iter().map(|method| method.name()).zip(&self.calls);
        let mut calls = Vec::new();
        for (method, (codes, _)) in methods() {
            let counts = Code::ALL.iter().zip(codes.iter().map(|count| count.load(Ordering::Relaxed)));
            for (code, count) in counts.filter(|(_, count)| *count > 0) {
                calls.push(([method.to_owned(), format!("{code:?}")], count));
            }
        }
        into.add_multi_label_counters(
            "muster_etcd_requests_total",
            "Calls of etcd's API by method and gRPC code. A stream counts when it begins.",
            ["method", "code"],
            calls,
        );
        into.add_latency_histograms(
            "muster_etcd_request_seconds",
            "Time from a request of etcd's API to its first response, by method.",
            "method",
            methods().map(|(method, (_, times))| (method, times)),
        );
    }
}
