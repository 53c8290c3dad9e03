//! The [`Client`] and its retry loop, through which nearly every request goes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::builder::Builder;
use super::clock::ClockReading;
use super::error::{Error, FailedAttempt};
use super::routing::discovery::Discovery;
use super::routing::hedge::Budget;
use super::routing::owners::Owners;
use super::routing::pin::ClusterPin;
use super::routing::retry::{self, Next};
use super::routing::routes::{Destination, Endpoint, Routes};
use super::routing::seen::Seen;
use super::routing::session::WriteSession;
use super::transport::target::add_query;
use super::transport::{Limits, Request, Response, Server, Transport, response_margin};
use crate::api::{ErrorCode, Outcome, header};

/// Stands in for "no timeout". A year is longer than any caller waits, and cannot overflow an `Instant`.
pub(crate) const FOREVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A client of one Muster cluster.
///
/// Cloning is cheap. Clones share their connections, the known nodes, and the highest revision that any of them has
/// seen. So each of them reads the writes of all others.
///
/// If the future of a write is dropped before it is done, the outcome is unknown.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    /// Whether this clone belongs to a task of the library, whose errors the application does not see.
    pub(crate) is_background: bool,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) transport: Transport,
    pub(crate) settings: Settings,
    routes: Mutex<Routes>,
    pub(crate) discovery: Discovery,
    pub(crate) owners: Owners,
    pub(crate) hedges: Budget,
    /// The highest revision seen so far. The single-node clients from [`Client::at`] share it too.
    pub(crate) seen: Arc<Seen>,
    /// Whether any node has ever responded. If none has, the address is probably wrong, so calls fail without retrying.
    answered: AtomicBool,
    pub(crate) session: WriteSession,
    pub(crate) pin: ClusterPin,
}

#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) registries: Vec<Endpoint>,
    pub(crate) cluster: String,
    pub(crate) timeout: Duration,
    pub(crate) attempt_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) hedge_after: Duration,
    /// How long the cluster is guaranteed to deduplicate a retried write.
    pub(crate) dedup_window: Duration,
    pub(crate) discovery: bool,
    pub(crate) read_your_writes: bool,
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
        seen: Arc<Seen>,
    ) -> Self {
        let shared = Shared {
            transport,
            settings,
            routes: Mutex::new(Routes::new(endpoints, rand::random::<u32>() as usize)),
            discovery: Discovery::default(),
            owners: Owners::default(),
            hedges: Budget::default(),
            seen,
            answered: AtomicBool::new(false),
            session: WriteSession::default(),
            pin: ClusterPin::default(),
        };
        Self { shared: Arc::new(shared), is_background: false }
    }

    /// Returns a clone for a task whose errors the application does not see. Its calls leave the report of a replaced
    /// cluster to the application's next call.
    pub(crate) fn for_background_task(&self) -> Self {
        Self { shared: self.shared.clone(), is_background: true }
    }

    /// Returns a client that asks only the given node, to inspect that node. Reads and writes need the whole cluster.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the address is malformed.
    pub fn at(&self, node: impl AsRef<str>) -> Result<Self, Error> {
        let node = self.shared.transport.endpoint(node.as_ref())?;
        let settings = Settings {
            registries: Vec::new(),
            discovery: false,
            inspects_one_node: true,
            ..self.shared.settings.clone()
        };
        Ok(Self::from_parts(self.shared.transport.clone(), settings, vec![node], self.shared.seen.clone()))
    }

    /// The highest revision that this client and its clones have seen; 0 at first. Another process that reads with it
    /// ([`Get::min_revision`](super::Get::min_revision)) sees at least the same writes. It decreases only if the
    /// cluster was replaced.
    pub fn revision(&self) -> u64 {
        self.shared.seen.revision()
    }

    /// The known addresses, beginning with the one that the client asks first.
    pub fn endpoints(&self) -> Vec<String> {
        self.routes().endpoints().iter().map(ToString::to_string).collect()
    }

    /// Whether the client uses the addresses that nodes know of each other (see [`Builder::discovery`]).
    pub fn discovers(&self) -> bool {
        self.shared.settings.discovery
    }

    /// Returns the configured registries.
    pub fn registries(&self) -> Vec<String> {
        self.shared.settings.registries.iter().map(ToString::to_string).collect()
    }

    pub(crate) fn routes(&self) -> MutexGuard<'_, Routes> {
        // Ignoring a poisoned lock is safe, because no panic can leave the routes inconsistent.
        self.shared.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers a revision, so that later reads see at least this one.
    pub(crate) fn observe_revision(&self, revision: Option<u64>) {
        if let Some(revision) = revision {
            self.shared.seen.add(revision);
        }
    }

    /// Sends a request, retrying where that is safe, until it succeeds or the timeout expires. A 404 response to a read
    /// counts as success. If `within` is set, it replaces the client's default timeout.
    pub(crate) async fn call(
        &self,
        request: &Request,
        mut destination: Destination,
        within: Option<Duration>,
    ) -> Result<Response, Error> {
        let timeout = within.unwrap_or(self.shared.settings.timeout).min(FOREVER);
        let deadline = Instant::now() + timeout;
        let mut attempts = Attempts::default();
        if request.writes {
            attempts.latest = Some(deadline - response_margin(timeout));
        }
        let mut cluster = None;
        // Ask the registries which cluster to use. A client without endpoints learns that during discovery below.
        if !self.shared.settings.registries.is_empty() && !self.routes().is_empty() && self.cluster_id().is_none() {
            self.look_up_cluster(deadline).await;
        }
        loop {
            // Stop once the cluster might no longer deduplicate the write.
            if !attempts.may_send(request, self.shared.settings.dedup_window) {
                return Err(attempts.into_error(None));
            }

            // Pick a node, unless the cluster has been replaced during this call.
            let now = Instant::now();
            if self.routes().is_empty() {
                self.discover(deadline).await?;
            }
            if let Err(replaced) = self.check_not_replaced(&mut cluster) {
                return Err(attempts.into_error(Some(replaced)));
            }
            let Some(node) = self.routes().pick_endpoint(destination, now) else {
                return Err(attempts.into_error(None));
            };

            // Send the request. A ring write must state its age when it is retried, so that the owners deduplicate it.
            let since = *attempts.since.get_or_insert_with(ClockReading::now);
            let mut outgoing = Request { cluster, ..request.clone() };
            if request.reports_age && attempts.unknown {
                add_query(&mut outgoing.target, "sent_before", format_args!("{}ms", since.age().as_millis() + 1));
            }
            let (node, failed) = match self.send_hedged(node, &outgoing, destination, deadline, &mut attempts).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };

            // Record the failure. If no attempt so far can have been applied, restart the deduplication window.
            let pause = self.handle_failure(&node, request, destination, &failed, &mut attempts);
            destination = self.routes().without_owner(destination, &node);
            let is_wrong_address = attempts.all_unreachable && !self.shared.answered.load(Ordering::Relaxed);
            let refusal = attempts.record_failure(&node, request, failed);
            if !attempts.unknown {
                attempts.since = None;
            }

            // Give up if the error is final, or if no time would be left after the backoff.
            let Some(pause) = pause else { return Err(attempts.into_error(refusal)) };
            let latest = if attempts.unknown { deadline } else { attempts.latest.unwrap_or(deadline) };
            // Require a minimum of time for the next attempt. With less, the attempt would time out, and the timeout
            // would hide the real error.
            let least_time = (timeout / 10).min(Duration::from_millis(500));
            if is_wrong_address || Instant::now() + pause + least_time >= latest {
                return Err(attempts.into_error(refusal));
            }
            if !pause.is_zero() {
                self.rediscover_in_background();
                sleep(pause).await;
            }
        }
    }

    /// Sends a request to one node without retries, and returns the response whatever its status.
    pub(crate) async fn send_once(&self, request: &Request) -> Result<Response, Error> {
        let Settings { timeout, attempt_timeout, .. } = self.shared.settings;
        let limit = if request.slow { timeout.min(FOREVER) } else { attempt_timeout };
        if self.routes().is_empty() {
            self.discover(Instant::now() + limit).await?;
        }
        let none = || Error::NoResponse { outcome: Outcome::NotApplied, tried: Vec::new() };
        let node = self.routes().pick_endpoint(Destination::Any, Instant::now()).ok_or_else(none)?;
        let sent = self.shared.transport.send(&node, request, Limits { begin: limit, end: limit }).await;
        sent.map_err(|lost| {
            self.routes().record_failure(&node, Instant::now(), rand::random());
            lost.into_error(&node, request.writes)
        })
    }

    /// Makes one attempt at one node, and learns the leader and the revision from its response.
    pub(crate) async fn attempt_once(
        &self,
        node: &Endpoint,
        request: &Request,
        destination: Destination,
        deadline: Instant,
    ) -> Result<Response, Failed> {
        let left = deadline.saturating_duration_since(Instant::now());
        let head_timeout =
            if request.slow { left } else { self.shared.settings.attempt_timeout + request.upload_allowance() };
        let limits = Limits { begin: left.min(head_timeout), end: left };
        match self.shared.transport.send(node, request, limits).await {
            Ok(response) if let Some(theirs) = self.foreign_cluster(&response, request) => {
                Err(Box::pin(self.reject_foreign(node, request, response, theirs, deadline)).await)
            }
            Ok(response) => {
                if response.is_from_node() {
                    self.shared.answered.store(true, Ordering::Relaxed);
                }
                self.routes().record_response(
                    node,
                    destination,
                    response.header_id(header::NODE),
                    response.header_id(header::LEADER),
                );
                self.observe_revision(response.header_number(header::REVISION));
                if response.status == reqwest::StatusCode::PRECONDITION_FAILED && response.is_from_node() {
                    // The ETag of a failed condition reveals a newer write. Remember its revision, so that later reads
                    // do not show an older state.
                    self.observe_revision(response.etag());
                }
                self.refresh_members_when_due(node);
                let absent =
                    response.status == reqwest::StatusCode::NOT_FOUND && !request.writes && response.is_from_node();
                if response.status.is_success() || absent {
                    return Ok(response);
                }
                let error = response.into_error(request.writes, Server::Node);
                if error.code() == Some(ErrorCode::TooStale) {
                    self.verify_seen_revision(node);
                }
                // `NoResponse` here means that the address belongs to a registry, so no node has seen the request.
                let unsent = matches!(error, Error::NoResponse { .. });
                Err(Failed { unsent, error })
            }
            Err(lost) => Err(Failed { unsent: lost.unsent, error: lost.into_error(node, request.writes) }),
        }
    }

    /// Returns the responding node's cluster id if it differs from the cluster that the request was meant for.
    fn foreign_cluster(&self, response: &Response, request: &Request) -> Option<Uuid> {
        let theirs = response.header_id(header::CLUSTER)?;
        let is_ours = match request.cluster {
            Some(ours) => ours == theirs,
            None => self.accepts_cluster(theirs),
        };
        if is_ours { None } else { Some(theirs) }
    }

    /// Converts a response from a node of another cluster into a failed attempt. Also switches the client to that
    /// cluster if it has replaced the client's cluster.
    async fn reject_foreign(
        &self,
        node: &Endpoint,
        request: &Request,
        response: Response,
        theirs: Uuid,
        deadline: Instant,
    ) -> Failed {
        let is_replacement = response.into_error(false, Server::Node).code() == Some(ErrorCode::ClusterReplaced);
        let _: Result<_, _> = timeout_at(deadline, self.handle_foreign_node(node, theirs, is_replacement)).await;
        let ours = request.cluster.or(self.cluster_id()).unwrap_or_default();
        let why = if self.shared.settings.registries.is_empty() { "" } else { ", which the registry records" };
        // A node rejects a request that names another cluster. But a client's first requests carry no cluster id, so
        // the node may have applied such a write.
        let may_be_applied = request.writes && request.cluster.is_none();
        let error = Error::Refused {
            code: ErrorCode::WrongCluster,
            message: format!("this node belongs to cluster {theirs}, but the client uses cluster {ours}{why}"),
            outcome: if may_be_applied { Outcome::Unknown } else { Outcome::NotApplied },
            endpoint: node.to_string(),
            retry_after: None,
        };
        Failed { unsent: !may_be_applied, error }
    }

    /// Updates the routes after a failed attempt. Returns how long to wait before the next one, or `None` to give up.
    pub(crate) fn handle_failure(
        &self,
        node: &Endpoint,
        request: &Request,
        destination: Destination,
        failed: &Failed,
        attempts: &mut Attempts,
    ) -> Option<Duration> {
        let now = Instant::now();
        let mut routes = self.routes();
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
        match attempts.next_step(request, &failed.error, attempts.unknown) {
            Next::GiveUp => None,
            Next::Elsewhere => {
                routes.record_failure(node, now, rand::random());
                let another = routes.has_usable_endpoint(now);
                attempts.all_unreachable = failed.unsent && !another;
                Some(if another { Duration::ZERO } else { backed_off(attempts.count) })
            }
            Next::BackOff => {
                // This node may be on the minority side of a partition, so try another one first.
                routes.deprioritize_endpoint(node, destination);
                Some(backed_off(attempts.count))
            }
        }
    }
}

/// An attempt that did not succeed.
pub(crate) struct Failed {
    /// Whether the request certainly reached no node.
    unsent: bool,
    pub(crate) error: Error,
}

/// The state of one call across all its attempts.
#[derive(Default)]
pub(crate) struct Attempts {
    pub(crate) count: u32,
    /// Whether an earlier attempt of a write may have been applied. If so, the outcome is unknown until a node responds
    /// to a retry.
    pub(crate) unknown: bool,
    /// The last moment at which a write attempt may start. A later attempt would probably time out, and turn a clean
    /// failure into an unknown outcome. The limit no longer applies once the outcome is unknown anyway.
    pub(crate) latest: Option<Instant>,
    /// When the first attempt started that may have been applied or is still in flight. The deduplication window is
    /// measured from this moment.
    since: Option<ClockReading>,
    /// Whether every known address has failed to accept a connection.
    all_unreachable: bool,
    /// The last failure of each address.
    tried: Vec<FailedAttempt>,
    /// The last error that a node returned, which is more informative than a timeout.
    refused: Option<Error>,
}

impl Attempts {
    /// Returns whether the request may be sent or resent. A write may be resent only while the cluster would
    /// deduplicate it. After that it could be applied a second time and overwrite newer data.
    pub(crate) fn may_send(&self, request: &Request, dedup_window: Duration) -> bool {
        !request.writes || self.since.is_none_or(|since| since.age() < dedup_window)
    }

    /// Decides what to do after an error. If the write may already have been applied, a rejected session does not
    /// settle its outcome, so the client asks another node.
    pub(crate) fn next_step(&self, request: &Request, error: &Error, may_be_applied: bool) -> Next {
        match retry::next_step(error, request.repeatable, self.count) {
            Next::GiveUp if may_be_applied && retry::is_session_rejection(error) => Next::Elsewhere,
            next => next,
        }
    }

    /// Records a failed attempt. Returns the attempt's error if a server responded, and `None` if there was no
    /// response.
    pub(crate) fn record_failure(&mut self, node: &Endpoint, request: &Request, failed: Failed) -> Option<Error> {
        self.count = self.count.saturating_add(1);
        self.unknown |= request.writes && failed.error.outcome() == Outcome::Unknown;
        match failed.error {
            Error::NoResponse { tried, .. } => {
                self.tried.retain(|old| *old.endpoint != **node);
                self.tried.extend(tried);
                None
            }
            error => {
                self.refused = Some(error.clone());
                Some(error)
            }
        }
    }

    /// Returns the error for the whole call.
    fn into_error(self, last: Option<Error>) -> Error {
        let error =
            last.or(self.refused).unwrap_or(Error::NoResponse { outcome: Outcome::NotApplied, tried: self.tried });
        if self.unknown { error.with_unknown_outcome() } else { error }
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
