//! The [`Client`], and the loop that carries out the attempts of a [`Call`]. Nearly every request goes through it.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use reqwest::StatusCode;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::builder::Builder;
use super::clock::ClockReading;
use super::error::Error;
use super::operations::update::UpdateGates;
use super::routing::call::{AttemptError, Call, Cause, Context};
use super::routing::comparison::Comparison;
use super::routing::discovery::Discovery;
use super::routing::hedge::{HedgeBudget, RECHECK_DELAY};
use super::routing::owners::SlotTableCache;
use super::routing::pin::ClusterPin;
use super::routing::routes::{Destination, Endpoint, Routes};
use super::routing::seen::SeenRevision;
use super::routing::session::WriteSession;
use super::transport::{Activity, AttemptTimeouts, Request, Response, SendError, ServerKind, Transport};
use crate::api::kv::Consistency;
use crate::api::{ErrorCode, FailureKind, Outcome, header};

/// Stands in for "no timeout". A year is longer than any caller waits, and cannot overflow an `Instant`.
pub(crate) const FOREVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// How often a call that waits for a starting cluster asks the registries.
const DISCOVERY_PAUSE: Duration = Duration::from_millis(250);

/// A client of one Muster cluster.
///
/// Cloning is cheap. Clones share their connections, the known nodes, and the highest revision that any of them has
/// seen. So a read through one clone sees the writes of all other clones.
///
/// If the future of a write is dropped before it completes, the write may or may not be applied.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    /// Whether this clone is used by a background task of the library, whose errors the application does not see.
    pub(crate) is_background: bool,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) transport: Transport,
    pub(crate) settings: Settings,
    routes: Mutex<Routes>,
    pub(crate) discovery: Discovery,
    /// Separate from `discovery`, so that a slow registry does not delay the lists of members.
    pub(crate) registry_discovery: Discovery,
    pub(crate) owners: SlotTableCache,
    pub(crate) hedge_budget: HedgeBudget,
    /// The highest revision seen so far. The single-node clients from [`Client::at`] share it too.
    pub(crate) seen: Arc<SeenRevision>,
    /// Whether any node has ever responded. If none has, the address is probably wrong, so calls fail without retrying.
    has_any_node_responded: AtomicBool,
    pub(crate) session: WriteSession,
    pub(crate) pin: ClusterPin,
    pub(crate) comparison: Comparison,
    pub(crate) update_gates: UpdateGates,
}

#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) registries: Vec<Endpoint>,
    pub(crate) cluster: String,
    /// Whether the application has given `cluster`, so that the nodes must have that name.
    pub(crate) checks_cluster_name: bool,
    /// The name of the context that has supplied the addresses and the credentials.
    pub(crate) context: Option<String>,
    pub(crate) has_token_of_context: bool,
    pub(crate) timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) hedge_after: Duration,
    pub(crate) discovery: bool,
    pub(crate) read_your_writes: bool,
    pub(crate) consistency: Consistency,
    pub(crate) waits_for_ready: bool,
    /// Whether [`Client::at`] created this client. Such a client accepts responses from a node of any cluster.
    pub(crate) inspects_one_node: bool,
}

impl Client {
    /// Returns a builder with the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub(crate) fn from_parts(
        transport: Transport,
        settings: Settings,
        endpoints: Vec<Endpoint>,
        seen: Arc<SeenRevision>,
    ) -> Self {
        let shared = Shared {
            transport,
            settings,
            routes: Mutex::new(Routes::new(endpoints, rand::random::<u32>() as usize)),
            discovery: Discovery::default(),
            registry_discovery: Discovery::default(),
            owners: SlotTableCache::default(),
            hedge_budget: HedgeBudget::default(),
            seen,
            has_any_node_responded: AtomicBool::new(false),
            session: WriteSession::default(),
            pin: ClusterPin::default(),
            comparison: Comparison::default(),
            update_gates: UpdateGates::default(),
        };
        Self { shared: Arc::new(shared), is_background: false }
    }

    /// Returns a clone for a task whose errors the application does not see. Calls through this clone do not consume a
    /// pending [`Error::ClusterReplaced`], so the application still gets that error on its next call.
    pub(crate) fn for_background_task(&self) -> Self {
        Self { shared: self.shared.clone(), is_background: true }
    }

    /// Returns a client that sends all requests to the given node, for example to query its status. It cannot fail
    /// over, so do not use it for ordinary reads and writes.
    ///
    /// The address may come from anywhere, so it gets the login only if this client would send that there too, for
    /// example because it is a member's.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the address is malformed.
    pub fn at(&self, node: impl AsRef<str>) -> Result<Self, Error> {
        let node = self.shared.transport.parse_endpoint(node.as_ref())?;
        let settings = Settings {
            registries: Vec::new(),
            discovery: false,
            inspects_one_node: true,
            ..self.shared.settings.clone()
        };
        Ok(Self::from_parts(self.shared.transport.clone(), settings, vec![node], self.shared.seen.clone()))
    }

    /// The highest revision that this client and its clones have seen; 0 at first. Another process that passes this
    /// revision to [`Get::min_revision`](super::Get::min_revision) sees at least the same writes. The revision
    /// decreases only if the cluster was replaced or rolled back.
    pub fn revision(&self) -> u64 {
        self.shared.seen.revision()
    }

    /// Returns the known node addresses, in the order in which the client tries them.
    pub fn endpoints(&self) -> Vec<String> {
        self.lock_routes().endpoints().iter().map(ToString::to_string).collect()
    }

    /// Returns whether node discovery is enabled (see [`Builder::discovery`]).
    pub fn discovers(&self) -> bool {
        self.shared.settings.discovery
    }

    /// Returns the default consistency of reads (see [`Builder::consistency`]).
    pub fn consistency(&self) -> Consistency {
        self.shared.settings.consistency
    }

    /// Returns the configured registries.
    pub fn registries(&self) -> Vec<String> {
        self.shared.settings.registries.iter().map(ToString::to_string).collect()
    }

    pub(crate) fn lock_routes(&self) -> MutexGuard<'_, Routes> {
        // Ignoring a poisoned lock is safe, because no panic can leave the routes inconsistent.
        self.shared.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a revision from a response, so that later reads never return an older state.
    pub(crate) fn observe_revision(&self, revision: Option<u64>) {
        if let Some(revision) = revision {
            self.shared.seen.observe(revision);
        }
    }

    /// Sends a request, retrying where that is safe, until it succeeds or the timeout expires. A 404 response to a read
    /// counts as success. If `within` is set, it replaces the client's default timeout.
    pub(crate) async fn send_with_retries(
        &self,
        request: &Request,
        destination: Destination,
        within: Option<Duration>,
    ) -> Result<Response, Error> {
        let timeout = within.unwrap_or(self.shared.settings.timeout).min(FOREVER);
        let mut call = Call::new(request, &self.shared.settings, destination, timeout, Instant::now());
        let deadline = call.deadline();
        // Before the first request, look up the cluster id. A client that knows no node addresses
        // skips this, because it gets the id along with the addresses in `wait_for_endpoints` below.
        if self.cluster_id().is_none() && !self.lock_routes().has_no_endpoints() {
            Box::pin(self.pin_cluster(deadline)).await?;
        }
        let mut cluster = None;
        let mut activity = Arc::<Activity>::default();
        let mut running = FuturesUnordered::new();
        let mut stall: BoxFuture<'_, ()> = Box::pin(pending());
        loop {
            if running.is_empty() {
                if let Some(due) = call.next_attempt_at().filter(|due| *due > Instant::now()) {
                    sleep_until(due).await;
                }
                let prepared = self.wait_for_endpoints(deadline).await;
                let prepared = prepared.and_then(|()| self.check_cluster_not_replaced(&mut cluster));
                prepared.map_err(|error| call.final_error(Some(error)))?;
                stall = self.watch_upload(request, &activity);
            }
            if let Some(attempt) = self.step_call(&activity, |cx| call.poll_attempt(cx))? {
                let outgoing = Request {
                    cluster,
                    min_revision: self.min_revision_for(request),
                    first_sent: attempt.first_sent,
                    timeout_factor: attempt.timeout_factor,
                    is_open_ended: attempt.is_open_ended,
                    activity: activity.clone(),
                    ..request.clone()
                };
                running.push(async move {
                    let result = self.send_attempt(&attempt.node, &outgoing, destination, deadline).await;
                    (attempt, result)
                });
            }

            let due = call.next_attempt_at();
            tokio::select! {
                biased;
                Some((attempt, result)) = running.next() => match result {
                    // The first success wins, and returning cancels the other attempts.
                    Ok(response) => {
                        self.step_call(&activity, |cx| call.handle_success(&attempt, cx));
                        return Ok(response);
                    }
                    Err(failure) => {
                        if cluster.is_some() && cluster != self.cluster_id() {
                            // The other attempts wait for a cluster that has been replaced.
                            running.clear();
                            activity = Arc::default();
                            call.handle_cancellation(&attempt);
                        }
                        self.step_call(&activity, |cx| call.handle_failure(&attempt, failure, cx))?;
                    }
                },
                () = &mut stall => {
                    call.handle_stall();
                    stall = self.watch_upload(request, &activity);
                }
                () = sleep_until(due.unwrap_or(deadline)), if due.is_some() => {}
            }
        }
    }

    /// Gives one step of a [`Call`] its context, and starts the discovery that the step asks for.
    fn step_call<T>(&self, activity: &Activity, step: impl FnOnce(&mut Context<'_>) -> T) -> T {
        let (result, needs_discovery) = {
            let mut cx = Context {
                now: ClockReading::now(),
                jitter: rand::random(),
                expects_nodes: self.expects_nodes(),
                moves_until: activity.moves_until(),
                routes: &mut self.lock_routes(),
                hedge_budget: &self.shared.hedge_budget,
                count_addresses: &|endpoint| self.shared.transport.count_addresses(endpoint),
                needs_discovery: false,
            };
            (step(&mut cx), cx.needs_discovery)
        };
        if needs_discovery {
            self.rediscover_in_background();
        }
        result
    }

    /// Asks the registries for nodes while no address is known.
    async fn wait_for_endpoints(&self, deadline: Instant) -> Result<(), Error> {
        while self.lock_routes().has_no_endpoints()
            && let Err(error) = self.discover_nodes(deadline).await
        {
            let is_refused = matches!(&error, Error::NoResponse { tried, .. }
                if tried.iter().all(|registry| registry.kind == FailureKind::Credentials));
            if is_refused || !self.expects_nodes() || Instant::now() + 2 * DISCOVERY_PAUSE >= deadline {
                return Err(error);
            }
            sleep(DISCOVERY_PAUSE).await;
        }
        Ok(())
    }

    /// Returns a future that completes when the upload of a large request has stalled.
    fn watch_upload(&self, request: &Request, activity: &Arc<Activity>) -> BoxFuture<'_, ()> {
        if !request.is_large() {
            return Box::pin(pending());
        }
        let delay = self.shared.settings.hedge_after.min(self.shared.settings.attempt_timeout).max(RECHECK_DELAY);
        let (activity, endpoints) = (activity.clone(), self.lock_routes().endpoints());
        Box::pin(async move { self.shared.transport.detect_stall(&activity, &endpoints, delay).await })
    }

    fn expects_nodes(&self) -> bool {
        self.shared.settings.waits_for_ready || self.shared.has_any_node_responded.load(Ordering::Relaxed)
    }

    /// Returns whether a server that is not a node would send the same status again.
    fn is_final_status(&self, status: StatusCode) -> bool {
        match status.as_u16() {
            // Some proxies have no route while no node is ready, or show a page of their own.
            200..300 | 404 => !self.expects_nodes(),
            408 | 425 | 429 => false,
            other => (300..500).contains(&other),
        }
    }

    /// Sends a request to one node without retries, and returns the response whatever its status.
    pub(crate) async fn send_once(&self, request: &Request) -> Result<Response, Error> {
        let Settings { timeout, attempt_timeout, .. } = self.shared.settings;
        let limit = if request.ignores_attempt_timeout { timeout.min(FOREVER) } else { attempt_timeout };
        self.resolve(Some(timeout.max(limit))).await?;
        let none = || Error::NoResponse { outcome: Outcome::NotApplied, tried: Vec::new() };
        let node = self.lock_routes().pick_endpoint(Destination::Any, Instant::now()).ok_or_else(none)?;
        let mut request = request.clone();
        let deadline = Instant::now() + limit;
        let cluster = if request.is_write && self.needs_name_check(request.cluster) {
            Box::pin(self.check_cluster_name(&node, &request, deadline)).await
        } else if !request.is_health_check() && self.needs_id_check(&request) {
            Box::pin(self.find_cluster_id(&node, &request, deadline)).await
        } else {
            Ok(request.cluster)
        };
        request.cluster = cluster.map_err(|failed| {
            self.lock_routes().record_failure(&node, Instant::now(), rand::random());
            failed.error
        })?;
        let sent =
            self.shared.transport.send(&node, &request, AttemptTimeouts { first_byte: limit, last_byte: limit }).await;
        if sent.as_ref().is_ok_and(|response| response.status == StatusCode::MISDIRECTED_REQUEST) {
            // The address has a new owner, so the next request goes to another node.
            self.lock_routes().record_failure(&node, Instant::now(), rand::random());
        }
        sent.map_err(|lost| {
            self.lock_routes().record_failure(&node, Instant::now(), rand::random());
            lost.into_error(&node, request.is_write)
        })
    }

    /// Sends the request to one node once, and records the leader and the revision that the response reports.
    pub(crate) async fn send_attempt(
        &self,
        node: &Endpoint,
        request: &Request,
        destination: Destination,
        deadline: Instant,
    ) -> Result<Response, AttemptError> {
        let checked;
        let needs_name_check = self.needs_name_check(request.cluster);
        let request = if needs_name_check || self.needs_id_check(request) {
            let cluster = if needs_name_check {
                Box::pin(self.check_cluster_name(node, request, deadline)).await?
            } else {
                Box::pin(self.find_cluster_id(node, request, deadline)).await?
            };
            checked = Box::new(Request { cluster, ..request.clone() });
            &*checked
        } else {
            request
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let head_timeout = if request.ignores_attempt_timeout {
            left
        } else {
            // Each whole MiB gets a second to be replicated.
            self.shared.settings.attempt_timeout + Duration::from_secs(request.body.len() as u64 >> 20)
        };
        let limits = AttemptTimeouts { first_byte: left.min(head_timeout), last_byte: left };
        let sent = self.shared.transport.send(node, request, limits).await;
        self.handle_attempt_result(node, request, destination, deadline, sent).await
    }

    /// Learns from the result of an attempt, and converts anything but a usable response into a failed attempt.
    pub(crate) async fn handle_attempt_result(
        &self,
        node: &Endpoint,
        request: &Request,
        destination: Destination,
        deadline: Instant,
        sent: Result<Response, SendError>,
    ) -> Result<Response, AttemptError> {
        match sent {
            Ok(response) if !self.accept_response(&response, request.cluster) => {
                Err(Box::pin(self.reject_foreign_response(node, request, response, deadline)).await)
            }
            Ok(response) => {
                if response.is_from_node() {
                    self.shared.has_any_node_responded.store(true, Ordering::Relaxed);
                }
                self.lock_routes().record_response(
                    node,
                    destination,
                    response.header_uuid(header::NODE),
                    response.header_uuid(header::LEADER),
                );
                self.observe_revision(response.header_number(header::REVISION));
                if response.status == StatusCode::PRECONDITION_FAILED && response.is_from_node() {
                    // When a conditional write fails, the ETag holds the key's current revision. Remember that
                    // revision, so that later reads do not show an older state.
                    self.observe_revision(response.etag_revision());
                }
                self.refresh_members_when_due(node);
                let absent = response.status == StatusCode::NOT_FOUND && !request.is_write;
                if response.is_from_node() && (response.status.is_success() || absent) {
                    return Ok(response);
                }
                let status = response.status;
                let error = self.advise_new_login(response.into_error(request.is_write, ServerKind::Node));
                if error.code() == Some(ErrorCode::TooStale) {
                    self.spawn_revision_reset_check(node);
                }
                // Such an error means that the address belongs to a registry, so no node has seen the request.
                let unsent = status.is_client_error() && matches!(error, Error::NoResponse { .. });
                let is_final = matches!(error, Error::InvalidResponse { .. }) && self.is_final_status(status);
                Err(AttemptError { unsent, cause: if is_final { Cause::Rejected } else { Cause::Other }, error })
            }
            Err(lost) => {
                // Certificates that have worked before may be in the middle of a rotation.
                let has_worked = self.shared.has_any_node_responded.load(Ordering::Relaxed);
                let cause = match lost.kind {
                    FailureKind::Credentials if lost.unsent && !has_worked => Cause::Rejected,
                    _ if lost.is_slow => Cause::Slow,
                    // Connecting has timed out. Unless nodes are expected, that suggests a wrong address.
                    FailureKind::Timeout if self.expects_nodes() => Cause::Slow,
                    _ => Cause::Other,
                };
                let unsent = lost.unsent && !lost.has_reached_server;
                Err(AttemptError { unsent, cause, error: lost.into_error(node, request.is_write) })
            }
        }
    }

    /// Converts the response of a fenced node, or of a node of another cluster, into a failed attempt. The registries may
    /// know that the client should move.
    pub(crate) async fn reject_foreign_response(
        &self,
        node: &Endpoint,
        request: &Request,
        response: Response,
        deadline: Instant,
    ) -> AttemptError {
        let theirs = response.header_uuid(header::CLUSTER).unwrap_or_default();
        let successor = response.header_uuid(header::SUCCESSOR);
        if successor.is_none() && self.cluster_id() != Some(theirs) {
            let _: Result<_, _> = timeout_at(deadline, self.follow_registries()).await;
        }
        let is_replaced = successor.is_some() || self.shared.pin.is_replaced(theirs);
        if is_replaced && self.shared.settings.discovery && !self.shared.settings.registries.is_empty() {
            // The configured endpoints may all belong to the old cluster.
            let _: Result<_, _> = self.add_nodes_from_registries(deadline).await;
        }
        if self.cluster_id() != request.cluster && !self.shared.settings.registries.is_empty() {
            // The client has just moved, and has not found its new nodes yet. That does not mean that its addresses are wrong.
            self.shared.has_any_node_responded.store(true, Ordering::Relaxed);
        }
        let message = match successor {
            Some(successor) => {
                format!("this node is fenced, because cluster {successor} has replaced its cluster {theirs}")
            }
            None => self.describe_foreign_node(theirs),
        };
        // A node rejects a request that names another cluster. But a client's first requests carry no cluster id, so
        // the node may have applied such a write.
        let may_be_applied = request.is_write && response.status != StatusCode::MISDIRECTED_REQUEST;
        let error = Error::Refused {
            code: ErrorCode::WrongCluster,
            message,
            outcome: if may_be_applied { Outcome::Unknown } else { Outcome::NotApplied },
            endpoint: node.to_string(),
            retry_after: None,
            can_read_locally: false,
            was_applied: false,
        };
        AttemptError { unsent: !may_be_applied, cause: Cause::Other, error }
    }
}
