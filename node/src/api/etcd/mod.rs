//! etcd's v3 API, on top of the same keyspace as Muster's own.
//!
//! ```text
//! gRPC (grpc.rs) ───────────────┐
//!                               ├──> Call ──> kv, range, watch, lease, election, cluster, auth ──> keyspace, admin
//! JSON (api/http/gateway.rs) ───┘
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
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(crate) use auth::permission;
use bytes::Bytes;
pub(super) use codec::Codec;
pub(super) use error::unknown_method;
use futures_util::stream::LocalBoxStream;
use futures_util::{Stream, StreamExt, TryStreamExt};
use muster_common::metrics::{Latencies, Page};
use muster_etcd_wire::messages::{Done, Header};
use muster_etcd_wire::{Code, Message, Method, Status};
use muster_listener::{Budget, Guarded, Parts, Peer};
pub(crate) use range::versioned;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::AppState;
use super::admission::{self, CallClass};
use super::gate::{Caller, Level};
use super::observer::Observer;
use crate::model::{Freshness, ReadError, Reading};
use crate::storage::state::Reader;
use crate::trace::{self, Phase};

/// The release of etcd whose behaviour this API has. Clients choose features by it, and parse it as three numbers.
pub(super) const VERSION: &str = "3.6.0";
/// 7 s, as in etcd. After that, a client with a later deadline has time left to ask another node.
const MAX_WAIT: Duration = Duration::from_secs(7);
/// A call that requires a leader ends after one second without one: longer than an election.
const LEADERLESS: Duration = Duration::from_secs(1);
/// 64 KiB for each request in a stream, which hold two of the longest keys.
const STREAMED_REQUEST: usize = 64 << 10;
/// 4 KiB for a request of a client that lacks a user or a certificate.
const UNAUTHENTICATED_REQUEST: usize = 4 << 10;
/// The budget of `Health/Watch`, the only call that such a client can keep open. A proxy may carry it on a connection
/// that the listener trusts.
const MAX_HEALTH_WATCHES: usize = 4_096;

/// The state of this API on a node.
#[derive(Debug)]
pub(super) struct Etcd {
    /// The URL scheme of the client ports of all members.
    scheme: &'static str,
    counts: Arc<range::Counts>,
    health_watches: Budget,
    /// For each method, its calls by code, and their times.
    calls: Vec<([AtomicU64; Code::ALL.len()], Latencies)>,
}

/// The metadata of a call, as a transport has read it.
pub(super) struct CallMetadata<'a> {
    pub(super) method: Method,
    pub(super) codec: Codec,
    pub(super) credentials: Option<&'a [u8]>,
    pub(super) peer: Option<&'a Peer>,
    pub(super) timeout: Option<Duration>,
    /// The metadata `hasleader`.
    pub(super) needs_leader: bool,
}

/// Encoded messages.
pub(super) type Messages = LocalBoxStream<'static, Result<Bytes, Status>>;

/// The encoded responses of a stream.
pub(super) type Responses = LocalBoxStream<'static, Result<Parts, Status>>;

/// The requests of a call.
pub(super) enum Requests {
    One(Bytes),
    /// Only if [`is_client_streaming`].
    Many(Messages),
}

/// The responses of a call, ready to be sent.
pub(super) enum Reply {
    One(Bytes),
    /// The pieces of one long response.
    Long(Messages),
    Many(Responses),
}

/// A call whose client is authenticated.
#[derive(Clone)]
struct Call {
    app: Arc<AppState>,
    codec: Codec,
    caller: Caller,
    timeout: Duration,
    /// The timeout that the client has sent, which may be longer.
    client_timeout: Option<Duration>,
}

/// Whether a method tells only whether the node is well.
pub(super) fn is_health(method: Method) -> bool {
    matches!(method, Method::HealthCheck | Method::HealthWatch)
}

/// Whether a method should answer promptly.
fn is_timed(method: Method) -> bool {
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

/// What a call needs from this node, and the privilege that it requires. Handlers check keys separately, and a
/// transaction that writes waits for a leader by itself.
fn policy(method: Method) -> (CallClass, Level) {
    use Method::*;
    match method {
        HealthCheck | HealthWatch => (CallClass::Health, Level::Anyone),
        // Each watch is checked when it is created.
        Authenticate | AuthStatus | Watch => (CallClass::Read, Level::Anyone),
        Range | RangeStream | Txn | Observe | MemberList | Status | Alarm => (CallClass::Read, Level::User),
        Snapshot => (CallClass::Read, Level::Root),
        Put | DeleteRange | LeaseGrant | LeaseRevoke | LeaseKeepAlive | LeaseTimeToLive | LeaseLeases | UserGet
        | RoleGet | Lock | Unlock | Campaign | Proclaim | Leader | Resign => (CallClass::Write, Level::User),
        Compact | MemberAdd | MemberRemove | MemberUpdate | MemberPromote | Defragment | Hash | HashKv | MoveLeader
        | Downgrade | AuthEnable | AuthDisable | UserAdd | UserList | UserDelete | UserChangePassword
        | UserGrantRole | UserRevokeRole | RoleAdd | RoleList | RoleDelete | RoleGrantPermission
        | RoleRevokePermission => (CallClass::Write, Level::Root),
    }
}

/// Answers a call, and counts it. `read` gets the length limit of a request. It runs only once the client is admitted,
/// and returns what must stay reserved until the call is answered.
pub(super) async fn answer<R>(
    app: &Arc<AppState>,
    head: CallMetadata<'_>,
    read: impl AsyncFnOnce(usize) -> Result<(Requests, R), Status>,
) -> Result<Reply, Status> {
    let method = head.method;
    let observer = Observer::new(app, method.name(), head.peer.and_then(|peer| peer.address), is_timed(method));
    let reply = observer.run(pin!(serve(app, head, read))).await;
    let took = observer.elapsed();
    let (codes, times) = &app.etcd.calls[method as usize];
    let code = reply.as_ref().map_or_else(|status| status.code, |_| Code::Ok);
    codes[code as usize].fetch_add(1, Ordering::Relaxed);
    times.observe(took);
    reply
}

async fn serve<R>(
    app: &Arc<AppState>,
    head: CallMetadata<'_>,
    read: impl AsyncFnOnce(usize) -> Result<(Requests, R), Status>,
) -> Result<Reply, Status> {
    let CallMetadata { method, codec, credentials, peer, timeout, needs_leader } = head;
    let (class, level) = policy(method);
    // Health checks need no certificate, so they must not reveal whether a password is right.
    let credentials = credentials.filter(|_| !is_health(method));
    let timeout = timeout.map_or(MAX_WAIT, |given| given.min(MAX_WAIT));
    // A client that requires a leader wants to move on to another node quickly.
    let wait = || if needs_leader && app.keyspace.leader().is_none() { timeout.min(LEADERLESS) } else { timeout };
    admission::admit(app, class, peer, credentials, wait).await?;
    if needs_leader && app.keyspace.leader().is_none() {
        let _permit = app.load.unidentified(peer)?;
        Box::pin(require_leader(app)).await?;
    }
    if !is_health(method) && app.keyspace.history().is_none() {
        // Before that, the store is at revision 0, which clients take for an error.
        Box::pin(app.keyspace.wait_for_history(Instant::now() + timeout)).await?;
    }
    let caller = app.gate.identify(credentials, peer).await?;
    app.gate.allow_call(&caller, level, method.name())?;
    let denial = if level == Level::Anyone { app.gate.allow(&caller, Level::User).err() } else { None };
    let is_unauthenticated = peer.is_some_and(|peer| peer.missing_credential.is_some()) || denial.is_some();
    let needs_place = is_unauthenticated && method == Method::HealthWatch;
    let place = needs_place.then(|| app.etcd.health_watches.take(caller.address, 1));
    let place = place.transpose().map_err(|_| Status::OVERLOADED)?;
    let limit = if is_client_streaming(method) {
        STREAMED_REQUEST
    } else {
        app.gate.request_limit(&caller, app.max_request_size())
    };
    let phase = trace::enter(Phase::Receiving);
    let (requests, _reserved) = read(if is_unauthenticated { UNAUTHENTICATED_REQUEST } else { limit }).await?;
    drop(phase);
    // The client chooses how long its request takes to arrive.
    app.gate.allow(&caller, level)?;
    if let Requests::One(request) = &requests {
        codec.check_complexity(method, request, app.etcd_limits)?;
    }
    let call = Call { app: app.clone(), codec, caller, timeout, client_timeout: head.timeout };
    let reply = match (method, requests) {
        (Method::Watch, Requests::Many(requests)) => watch::serve(call, requests),
        (_, Requests::Many(requests)) => lease::keep_alive(call, requests),
        (Method::Range, Requests::One(request)) => range::range(&call, codec.decode(request)?).await?,
        // Boxed, because every call would pay for the size of these futures.
        (Method::Put, Requests::One(request)) => call.one(&Box::pin(kv::put(&call, codec.decode(request)?)).await?)?,
        (_, Requests::One(request)) => Box::pin(dispatch(&call, method, request)).await?,
    };
    Ok(match (reply, denial) {
        // Without a user, a watch can only be refused. The client logs in, and opens another stream.
        (Reply::Many(mut responses), Some(denial)) if method == Method::Watch => {
            // The requests of JSON have all arrived. It must not wait, because it counts as a request in flight.
            let patience = if codec == Codec::Json { Duration::ZERO } else { MAX_WAIT };
            let refusal = Box::pin(tokio::time::timeout(patience, responses.next())).await.ok().flatten();
            Reply::One(refusal.ok_or(denial)??.concat().into())
        }
        (Reply::Many(responses), _) => {
            let responses = Guarded::new(responses, place).boxed_local();
            Reply::Many(until_ended(app.clone(), needs_leader, responses))
        }
        (reply, _) => reply,
    })
}

async fn dispatch(call: &Call, method: Method, request: Bytes) -> Result<Reply, Status> {
    macro_rules! unary {
        ($handler:path) => {
            call.one(&$handler(call, call.codec.decode(request)?).await?)
        };
    }
    macro_rules! streaming {
        ($handler:path) => {
            $handler(call, call.codec.decode(request)?).await
        };
    }
    use Method::*;
    match method {
        Range | Put | Watch | LeaseKeepAlive => Err(unknown_method(method.grpc_path())),
        RangeStream => streaming!(range::stream),
        Txn => unary!(kv::txn),
        DeleteRange => streaming!(kv::delete),
        Compact => unary!(kv::compact),
        LeaseGrant => unary!(lease::grant),
        LeaseRevoke => unary!(lease::revoke),
        LeaseTimeToLive => unary!(lease::time_to_live),
        LeaseLeases => unary!(lease::list),
        MemberAdd | MemberUpdate => Err(cluster::MEMBERS_JOIN),
        MemberRemove => unary!(cluster::remove),
        MemberList => unary!(cluster::members),
        MemberPromote => unary!(cluster::promote),
        Alarm => unary!(cluster::alarm),
        Status => unary!(cluster::status),
        Defragment => call.one(&call.done()),
        Hash | HashKv => unary!(cluster::hash),
        Snapshot => streaming!(cluster::snapshot),
        MoveLeader => unary!(cluster::move_leader),
        Downgrade => unary!(cluster::downgrade),
        AuthStatus => unary!(auth::status),
        Authenticate => unary!(auth::authenticate),
        UserGet => unary!(auth::user),
        UserList => unary!(auth::users),
        RoleGet => unary!(auth::role),
        RoleList => unary!(auth::roles),
        AuthEnable | AuthDisable | UserAdd | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole
        | RoleAdd | RoleDelete | RoleGrantPermission | RoleRevokePermission => {
            call.one(&auth::change(call, method, request).await?)
        }
        Lock => unary!(election::lock),
        Unlock => unary!(election::unlock),
        Campaign => unary!(election::campaign),
        Proclaim => unary!(election::proclaim),
        Leader => unary!(election::leader),
        Observe => streaming!(election::observe),
        Resign => unary!(election::resign),
        HealthCheck => unary!(cluster::health),
        HealthWatch => streaming!(cluster::watch_health),
    }
}

/// Waits for a leader, for up to [`LEADERLESS`].
async fn require_leader(app: &AppState) -> Result<(), Status> {
    let until = Instant::now() + LEADERLESS;
    while app.keyspace.leader().is_none() {
        if Instant::now() >= until {
            return Err(Status::NO_LEADER);
        }
        sleep(LEADERLESS / 50).await;
    }
    Ok(())
}

/// Ends a stream with an error when the node stops, or loses the leader that the client needs.
fn until_ended(app: Arc<AppState>, needs_leader: bool, responses: Responses) -> Responses {
    let ended = async move {
        let leaderless = async {
            while require_leader(&app).await.is_ok() {
                sleep(LEADERLESS / 2).await;
            }
        };
        tokio::select! {
            _ = app.keyspace.stopped() => Status::STOPPED,
            () = leaderless, if needs_leader => Status::NO_LEADER,
        }
    };
    futures_util::stream::unfold(Some((responses, Box::pin(ended))), async |state| {
        let (mut responses, mut ended) = state?;
        let next = tokio::select! {
            biased;
            status = &mut ended => Err(status),
            next = responses.next() => next?,
        };
        let state = next.is_ok().then_some((responses, ended));
        Some((next, state))
    })
    .boxed_local()
}

/// The id of a member or a cluster in this API. It is never 0, because it has the version bits of the UUID.
fn short(id: Uuid) -> u64 {
    id.as_u64_pair().0
}

impl Call {
    /// Reads from one snapshot. The wait for freshness has the usual limit, and the scan has only the client's deadline.
    async fn scan<T: Send + 'static>(
        &self,
        revision: Option<u64>,
        freshness: Freshness,
        read: impl Fn(&Reader) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<Reading<T>, Status> {
        let keyspace = &self.app.keyspace;
        keyspace.prepare_read(revision, freshness, Instant::now() + self.timeout).await?;
        let scanned = tokio::time::timeout(self.client_timeout.unwrap_or(Duration::MAX), keyspace.scan(read)).await;
        Ok(scanned.map_err(|_| Status::new(Code::DeadlineExceeded, "context deadline exceeded"))??)
    }

    fn header(&self, revision: u64) -> Option<Header> {
        let view = &self.app.admin.view;
        let cluster_id = view.cluster_id().map_or(0, short);
        let member_id = short(view.me());
        Some(Header { cluster_id, member_id, revision: revision as i64, raft_term: view.term() })
    }

    /// The header with the revision that this node has now.
    fn now(&self) -> Option<Header> {
        self.header(self.app.keyspace.revision())
    }

    fn freshness(&self, serializable: bool) -> Freshness {
        if serializable { Freshness::default() } else { Freshness::LINEARIZABLE }
    }

    fn done(&self) -> Done {
        Done { header: self.now() }
    }

    fn one(&self, response: &impl Message) -> Result<Reply, Status> {
        // Not `OVERLOADED`: the client would take that for a call without effect.
        let unread =
            |_| Status::new(Code::Unknown, "the call is complete, but clients have left too many responses unread");
        self.app.outgoing.counted(self.caller.address, self.codec.encode(response)).map(Reply::One).map_err(unread)
    }

    /// Like [`Self::one`], for a call that has changed nothing.
    fn read(&self, response: &impl Message) -> Result<Reply, Status> {
        self.one(response).map_err(|_| Status::OVERLOADED)
    }

    /// A stream of responses. A long response waits until the client has room for it.
    fn many<M: Message + 'static>(&self, responses: impl Stream<Item = Result<M, Status>> + 'static) -> Reply {
        let codec = self.codec;
        let address = self.caller.address;
        let events = self.app.events.clone();
        let encode = move |response: M| {
            let events = events.clone();
            async move {
                events.room_for(address, response.encoded_len()).await;
                Ok(vec![events.charged(address, codec.encode_item(&response))])
            }
        };
        Reply::Many(responses.and_then(encode).boxed_local())
    }
}

impl Etcd {
    pub(super) fn new(has_tls: bool) -> Self {
        let calls = Method::ALL.iter().map(|_| Default::default()).collect();
        Self {
            scheme: if has_tls { "https" } else { "http" },
            counts: Arc::default(),
            health_watches: Budget::new(MAX_HEALTH_WATCHES),
            calls,
        }
    }

    /// Adds its calls to `/metrics`.
    pub(super) fn collect(&self, into: &mut Page) {
        let methods = || Method::ALL.iter().map(|method| method.name()).zip(&self.calls);
        let mut calls = Vec::new();
        for (method, (codes, _)) in methods() {
            let counts = Code::ALL.iter().zip(codes.iter().map(|count| count.load(Ordering::Relaxed)));
            for (code, count) in counts.filter(|(_, count)| *count > 0) {
                calls.push(([method.to_owned(), format!("{code:?}")], count));
            }
        }
        into.counters_by(
            "muster_etcd_requests_total",
            "Calls of etcd's API by method and gRPC code. A stream counts when it begins.",
            ["method", "code"],
            calls,
        );
        into.latencies(
            "muster_etcd_request_seconds",
            "Time from a request of etcd's API to its first response, by method.",
            "method",
            methods().map(|(method, (_, times))| (method, times)),
        );
    }
}
