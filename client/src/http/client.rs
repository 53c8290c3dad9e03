//! The [`Client`] and its retry loop, through which nearly every request goes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use reqwest::StatusCode;
use tokio::time::{Instant, sleep, timeout_at};

use super::builder::Builder;
use super::clock::ClockReading;
use super::error::{Error, FailedAttempt};
use super::operations::update::UpdateGates;
use super::routing::discovery::Discovery;
use super::routing::hedge::HedgeBudget;
use super::routing::owners::SlotTableCache;
use super::routing::pin::ClusterPin;
use super::routing::retry::{self, RetryDecision};
use super::routing::routes::{Destination, Endpoint, Routes};
use super::routing::seen::SeenRevision;
use super::routing::session::WriteSession;
use super::transport::{
    AttemptTimeouts, Request, Response, SendError, ServerKind, Transport, time_reserved_for_response,
};
use crate::api::kv::Consistency;
use crate::api::{ErrorCode, FailureKind, Outcome, header};

/// Stands in for "no timeout". A year is longer than any caller waits, and cannot overflow an `Instant`.
pub(crate) const FOREVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// How often a call that waits for a starting cluster asks the registries.
const DISCOVERY_PAUSE: Duration = Duration::from_millis(250);

/// How far the limits of an attempt grow while no node responds.
const MAX_TIMEOUT_FACTOR: u32 = 5;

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
    pub(crate) update_gates: UpdateGates,
}

#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) registries: Vec<Endpoint>,
    pub(crate) cluster: String,
    /// Whether the application has given `cluster`, so that the nodes must have that name.
    pub(crate) checks_cluster_name: bool,
    pub(crate) timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) hedge_after: Duration,
    /// How long the cluster is guaranteed to deduplicate a retried write.
    pub(crate) dedup_window: Duration,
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
    /// decreases only if the cluster was replaced.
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
        mut destination: Destination,
        within: Option<Duration>,
    ) -> Result<Response, Error> {
        let timeout = within.unwrap_or(self.shared.settings.timeout).min(FOREVER);
        let deadline = Instant::now() + timeout;
        let mut attempts = RetryState::default();
        if request.is_write {
            attempts.latest_attempt_start = Some(deadline - time_reserved_for_response(timeout));
        }
        let mut cluster = None;
        // Before the first request, look up the cluster id. A client that knows no node addresses
        // skips this, because it gets the id along with the addresses in `discover_nodes` below.
        if self.cluster_id().is_none() && !self.lock_routes().has_no_endpoints() {
            Box::pin(self.pin_cluster(deadline)).await;
        }
        loop {
            // Stop retrying a write once it is so old that the cluster might not recognize the retry, and apply it
            // twice.
            if !attempts.may_send(request, self.shared.settings.dedup_window) {
                return Err(attempts.into_error(None));
            }

            // Pick a node, unless the cluster has been replaced during this call.
            let now = Instant::now();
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
            if let Err(replaced) = self.check_cluster_not_replaced(&mut cluster) {
                return Err(attempts.into_error(Some(replaced)));
            }
            let Some(node) = self.lock_routes().pick_endpoint(destination, now) else {
                return Err(attempts.into_error(None));
            };

            // Send the request. A retried ring write must say how long ago it was first sent, so that the key's owners
            // can deduplicate it.
            let since = *attempts.dedup_window_start.get_or_insert_with(ClockReading::now);
            let Settings { hedge_after, attempt_timeout, .. } = self.shared.settings;
            let outgoing = Request {
                cluster,
                first_sent: (request.sends_age_on_retry && attempts.is_outcome_unknown).then_some(since),
                timeout_factor: attempts.timeout_factor(&node),
                is_open_ended: request.may_be_hedged() && hedge_after < attempt_timeout,
                activity: Arc::default(),
                ..request.clone()
            };
            let (node, failed) = match self.send_hedged(node, &outgoing, destination, deadline, &mut attempts).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };

            // Record the failure. If no attempt so far can have been applied, restart the deduplication window.
            let pause = self.handle_failed_attempt(&node, request, destination, &failed, &mut attempts);
            destination = self.lock_routes().exclude_owner(destination, &node);
            let refusal = attempts.record_failure(&node, request, failed);
            let is_wrong_address = (attempts.all_unreachable && attempts.timed_out.is_empty() && !self.expects_nodes())
                || self.is_rejected_everywhere(&attempts);
            if !attempts.is_outcome_unknown {
                attempts.dedup_window_start = None;
            }

            // Give up if the error is final, or if no time would be left after the backoff.
            let Some(pause) = pause else { return Err(attempts.into_error(refusal)) };
            let latest =
                if attempts.is_outcome_unknown { deadline } else { attempts.latest_attempt_start.unwrap_or(deadline) };
            // Do not start another attempt just before the deadline. It would time out, and the caller would see that
            // timeout instead of the real error.
            let least_time = (timeout / 10).min(Duration::from_millis(500));
            if is_wrong_address {
                // A node behind NAT corrects its registration soon after its start, so the next call may succeed.
                self.rediscover_in_background();
            }
            if is_wrong_address || Instant::now() + pause + least_time >= latest {
                return Err(attempts.into_error(refusal));
            }
            if !pause.is_zero() {
                self.rediscover_in_background();
                sleep(pause).await;
            }
        }
    }

    fn expects_nodes(&self) -> bool {
        self.shared.settings.waits_for_ready || self.shared.has_any_node_responded.load(Ordering::Relaxed)
    }

    /// Returns whether a server that is not a node would send the same status again.
    fn is_final_status(&self, status: StatusCode) -> bool {
        match status.as_u16() {
            // Some proxies have no route while no node is ready.
            404 => !self.expects_nodes(),
            408 | 425 | 429 => false,
            other => (300..500).contains(&other),
        }
    }

    fn is_rejected_everywhere(&self, attempts: &RetryState) -> bool {
        let endpoints = self.lock_routes().endpoints();
        !endpoints.is_empty()
            && endpoints.iter().all(|endpoint| {
                attempts
                    .rejected
                    .get(endpoint)
                    .is_some_and(|count| *count >= self.shared.transport.count_addresses(endpoint))
            })
    }

    /// Sends a request to one node without retries, and returns the response whatever its status.
    pub(crate) async fn send_once(&self, request: &Request) -> Result<Response, Error> {
        let Settings { timeout, attempt_timeout, .. } = self.shared.settings;
        let limit = if request.ignores_attempt_timeout { timeout.min(FOREVER) } else { attempt_timeout };
        self.resolve(Some(timeout.max(limit))).await?;
        let none = || Error::NoResponse { outcome: Outcome::NotApplied, tried: Vec::new() };
        let node = self.lock_routes().pick_endpoint(Destination::Any, Instant::now()).ok_or_else(none)?;
        let mut request = request.clone();
        if request.is_write && self.needs_name_check(request.cluster) {
            match Box::pin(self.check_cluster_name(&node, &request, Instant::now() + limit)).await {
                Ok(cluster) => request.cluster = cluster,
                Err(failed) => {
                    self.lock_routes().record_failure(&node, Instant::now(), rand::random());
                    return Err(failed.error);
                }
            }
        }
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
        let request = if self.needs_name_check(request.cluster) {
            let cluster = Box::pin(self.check_cluster_name(node, request, deadline)).await?;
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
                let absent = response.status == StatusCode::NOT_FOUND && !request.is_write && response.is_from_node();
                if response.status.is_success() || absent {
                    return Ok(response);
                }
                let status = response.status;
                let error = response.into_error(request.is_write, ServerKind::Node);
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
                Err(AttemptError { unsent: lost.unsent, cause, error: lost.into_error(node, request.is_write) })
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

    /// Updates the routes after a failed attempt. Returns how long to wait before the next attempt, or `None` to give
    /// up.
    pub(crate) fn handle_failed_attempt(
        &self,
        node: &Endpoint,
        request: &Request,
        destination: Destination,
        failed: &AttemptError,
        attempts: &mut RetryState,
    ) -> Option<Duration> {
        let now = Instant::now();
        let mut routes = self.lock_routes();
        if matches!(failed.error.code(), Some(ErrorCode::NoLeader | ErrorCode::TooFewCopies))
            && !request.waits_for_quorum
        {
            return None;
        }
        let asked = match &failed.error {
            // Honor `Retry-After` only for an overloaded node. The header counts whole seconds, which is too long to
            // wait for an election.
            Error::Refused { code: ErrorCode::Overloaded, retry_after, .. } => *retry_after,
            _ => None,
        };
        let backed_off =
            |attempt| retry::backoff_delay(attempt, rand::random(), asked, self.shared.settings.attempt_timeout);
        match attempts.decide_retry(request, &failed.error, attempts.is_outcome_unknown) {
            RetryDecision::GiveUp => None,
            RetryDecision::TryAnotherNode => {
                routes.record_failure(node, now, rand::random());
                let another = routes.has_usable_endpoint(now);
                attempts.all_unreachable = failed.unsent && !another;
                Some(if another { Duration::ZERO } else { backed_off(attempts.count) })
            }
            RetryDecision::BackOff => {
                // This node may be on the minority side of a partition, so try another one first.
                routes.deprioritize_endpoint(node, destination);
                Some(backed_off(attempts.count))
            }
        }
    }
}

/// An attempt that did not succeed.
pub(crate) struct AttemptError {
    /// Whether the request certainly reached no node.
    unsent: bool,
    cause: Cause,
    pub(crate) error: Error,
}

impl AttemptError {
    /// Returns the failure of an attempt that the same address would fail again.
    pub(crate) fn rejected(error: Error) -> Self {
        Self { unsent: false, cause: Cause::Rejected, error }
    }

    /// Returns the failure of an attempt that may succeed later.
    pub(crate) fn temporary(error: Error) -> Self {
        Self { unsent: false, cause: Cause::Other, error }
    }
}

/// What a failed attempt says about the next attempt at the same address.
enum Cause {
    /// It may succeed with more time.
    Slow,
    /// A proxy, the TLS handshake or the check of the cluster's name would reject it again.
    Rejected,
    Other,
}

/// The state of one call across all its attempts.
#[derive(Default)]
pub(crate) struct RetryState {
    pub(crate) count: u32,
    /// Whether an earlier attempt of a write may have been applied. If so, the outcome is unknown until a node responds
    /// to a retry.
    pub(crate) is_outcome_unknown: bool,
    /// The last moment at which a write attempt may start. A later attempt would probably time out, and turn a clean
    /// failure into an unknown outcome. The limit no longer applies once the outcome is unknown anyway.
    pub(crate) latest_attempt_start: Option<Instant>,
    /// The start of the deduplication window: the send time of the earliest attempt that may have been applied or is
    /// still in flight.
    dedup_window_start: Option<ClockReading>,
    /// Whether every known address has failed to accept a connection.
    all_unreachable: bool,
    /// How many attempts at each endpoint have failed with [`Cause::Slow`].
    timed_out: BTreeMap<Endpoint, u32>,
    /// The same for [`Cause::Rejected`].
    rejected: BTreeMap<Endpoint, usize>,
    /// The last failure of each address.
    failures: Vec<FailedAttempt>,
    /// The last error response from a node. If a later attempt times out, the call returns this error instead, because
    /// it is more informative.
    last_error_response: Option<Error>,
}

impl RetryState {
    /// While no node responds, the network may just be slow, and the same limits would fail again.
    pub(crate) fn timeout_factor(&self, node: &Endpoint) -> u32 {
        self.timed_out.get(node).map_or(1, |timeouts| (timeouts + 1).min(MAX_TIMEOUT_FACTOR))
    }

    /// Returns whether the request may be sent or resent. A write may be resent only while the cluster would
    /// deduplicate it. After that it could be applied a second time and overwrite newer data.
    pub(crate) fn may_send(&self, request: &Request, dedup_window: Duration) -> bool {
        !request.is_write || self.dedup_window_start.is_none_or(|since| since.elapsed() < dedup_window)
    }

    /// Decides what to do after an error. If a node rejects the session of a write that may already have been applied,
    /// the outcome is still unknown, so the client retries on another node.
    pub(crate) fn decide_retry(&self, request: &Request, error: &Error, may_be_applied: bool) -> RetryDecision {
        if matches!(error, Error::Refused { was_applied: true, .. }) {
            return RetryDecision::GiveUp;
        }
        match retry::decide_retry(error, request.is_idempotent, self.count) {
            RetryDecision::GiveUp if may_be_applied && retry::is_session_rejection(error) => {
                RetryDecision::TryAnotherNode
            }
            next => next,
        }
    }

    /// Records a failed attempt. Returns the attempt's error if a server responded, and `None` if there was no
    /// response.
    pub(crate) fn record_failure(&mut self, node: &Endpoint, request: &Request, failed: AttemptError) -> Option<Error> {
        self.count = self.count.saturating_add(1);
        self.is_outcome_unknown |= request.is_write && failed.error.outcome() == Outcome::Unknown;
        match failed.cause {
            Cause::Slow => *self.timed_out.entry(node.clone()).or_default() += 1,
            Cause::Rejected => *self.rejected.entry(node.clone()).or_default() += 1,
            Cause::Other => {}
        }
        match failed.error {
            Error::NoResponse { tried, .. } => {
                self.failures.retain(|old| *old.endpoint != **node);
                self.failures.extend(tried);
                None
            }
            error => {
                self.timed_out.clear();
                self.last_error_response = Some(error.clone());
                Some(error)
            }
        }
    }

    /// Returns the error for the whole call.
    fn into_error(self, last: Option<Error>) -> Error {
        let error = last
            .or(self.last_error_response)
            .unwrap_or(Error::NoResponse { outcome: Outcome::NotApplied, tried: self.failures });
        if self.is_outcome_unknown { error.with_unknown_outcome() } else { error }
    }
}

#[cfg(test)]
mod tests {
    use muster_test_support::stand_in::{Action, StandIn};

    use super::*;

    /// The outcome of a call to a cluster that recognises no retry, and how often it was sent.
    async fn asked(behaviour: &Action, call: impl AsyncFn(&Client) -> Error) -> (Outcome, usize) {
        let nodes = [StandIn::start(behaving(behaviour)).await, StandIn::start(behaving(behaviour)).await];
        let builder = Client::builder().discovery(false).endpoints(nodes.iter().map(|node| node.address.as_str()));
        let short = Duration::from_millis(400);
        let mut client = builder.timeout(short).hedge_after(Duration::from_millis(20)).build().unwrap();
        Arc::get_mut(&mut client.shared).unwrap().settings.dedup_window = Duration::ZERO;
        let outcome = call(&client).await.outcome();
        (outcome, nodes.iter().map(|node| node.kv().len()).sum())
    }

    fn behaving(action: &Action) -> impl Fn(&muster_test_support::stand_in::Request) -> Action + Send + Sync + 'static {
        let action = action.clone();
        move |_| action.clone()
    }

    #[tokio::test]
    async fn a_write_is_not_sent_again_once_the_cluster_may_have_forgotten_it() {
        let write = async |client: &Client| client.put("k", "v").await.unwrap_err();
        assert_eq!(asked(&Action::BreakOff, write).await, (Outcome::Unknown, 1));
        assert_eq!(asked(&Action::Hang, write).await, (Outcome::Unknown, 1), "nor beside the first");
        let read = async |client: &Client| client.get("k").await.unwrap_err();
        assert!(asked(&Action::BreakOff, read).await.1 > 1, "a read may be");
        assert!(asked(&Action::Hang, read).await.1 > 1);
    }
}
