//! The [`Client`], and the loop that sends every request until it has an answer.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::builder::Builder;
use super::discovery::Discovery;
use super::error::{Error, Tried};
use super::hedge::Budget;
use super::moment::Moment;
use super::owners::Owners;
use super::pin::ClusterPin;
use super::retry::{self, Next};
use super::routes::{Aim, Endpoint, Routes};
use super::seen::Seen;
use super::session::Numbering;
use super::target::add_query;
use super::transport::{Answer, Limits, Request, Server, Transport, time_to_answer};
use crate::api::{ErrorCode, Outcome, header};

/// A year. No caller waits longer, and no clock overflows.
pub(super) const FOR_EVER: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A client of one Muster cluster.
///
/// Cloning is cheap. Clones share their connections, the known nodes, and the highest revision that any of them has
/// seen. So each of them reads the writes of all others.
///
/// If the future of a write is dropped before it is done, the outcome is unknown.
#[derive(Debug, Clone)]
pub struct Client {
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) transport: Transport,
    pub(super) settings: Settings,
    routes: Mutex<Routes>,
    pub(super) discovery: Discovery,
    pub(super) owners: Owners,
    pub(super) hedges: Budget,
    /// Shared also with the clients of single nodes ([`Client::at`]).
    pub(super) seen: Arc<Seen>,
    /// Whether any node has ever answered. If not, the address is probably wrong, and the client reports that at once.
    answered: AtomicBool,
    pub(super) numbering: Numbering,
    pub(super) pin: ClusterPin,
}

#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) registries: Vec<Endpoint>,
    pub(super) cluster: String,
    pub(super) timeout: Duration,
    pub(super) attempt_timeout: Duration,
    pub(super) connect_timeout: Duration,
    pub(super) hedge_after: Duration,
    /// For how long the cluster certainly recognises a retry.
    pub(super) remembered: Duration,
    pub(super) discovery: bool,
    pub(super) read_your_writes: bool,
    /// Whether the client comes from [`Client::at`], and so accepts a node of any cluster.
    pub(super) inspects_one_node: bool,
}

impl Client {
    /// Returns a builder with the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub(super) fn over(transport: Transport, settings: Settings, endpoints: Vec<Endpoint>, seen: Arc<Seen>) -> Self {
        let shared = Shared {
            transport,
            settings,
            routes: Mutex::new(Routes::new(endpoints, rand::random::<u32>() as usize)),
            discovery: Discovery::default(),
            owners: Owners::default(),
            hedges: Budget::default(),
            seen,
            answered: AtomicBool::new(false),
            numbering: Numbering::default(),
            pin: ClusterPin::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns a client that asks only the given node, to inspect that node. Reads and writes need the whole cluster.
    pub fn at(&self, node: impl AsRef<str>) -> Result<Self, Error> {
        let node = self.shared.transport.endpoint(node.as_ref())?;
        let settings = Settings {
            registries: Vec::new(),
            discovery: false,
            inspects_one_node: true,
            ..self.shared.settings.clone()
        };
        Ok(Self::over(self.shared.transport.clone(), settings, vec![node], self.shared.seen.clone()))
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

    /// The given registries.
    pub fn registries(&self) -> Vec<String> {
        self.shared.settings.registries.iter().map(ToString::to_string).collect()
    }

    pub(super) fn routes(&self) -> MutexGuard<'_, Routes> {
        // No panic can leave the routes inconsistent.
        self.shared.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers a revision, so that later reads see at least this one.
    pub(super) fn saw(&self, revision: Option<u64>) {
        if let Some(revision) = revision {
            self.shared.seen.add(revision);
        }
    }

    /// Sends a request until a node answers with success, or with 404 to a read. Until the deadline, it repeats the
    /// request where that is safe, and avoids nodes that do not answer.
    pub(super) async fn call(
        &self,
        request: &Request,
        mut aim: Aim,
        within: Option<Duration>,
    ) -> Result<Answer, Error> {
        let timeout = within.unwrap_or(self.shared.settings.timeout).min(FOR_EVER);
        let deadline = Instant::now() + timeout;
        let latest = request.writes.then(|| deadline - time_to_answer(timeout));
        let mut attempts = Attempts { latest, ..Attempts::default() };
        let mut cluster = None;
        // A client without endpoints learns its cluster together with the nodes.
        if !self.shared.settings.registries.is_empty() && !self.routes().is_empty() && self.cluster_id().is_none() {
            self.look_up_cluster(deadline).await;
        }
        loop {
            if !attempts.may_send(request, self.shared.settings.remembered) {
                return Err(attempts.conclude(None));
            }
            let now = Instant::now();
            if self.routes().is_empty() {
                self.discover(deadline).await?;
            }
            if let Err(replaced) = self.shared.pin.check(&mut cluster) {
                return Err(attempts.conclude(Some(replaced)));
            }
            let Some(node) = self.routes().pick(aim, now) else {
                return Err(attempts.conclude(None));
            };
            let since = *attempts.since.get_or_insert_with(Moment::now);
            let mut again = Request { cluster, ..request.clone() };
            if request.says_age && attempts.unknown {
                add_query(&mut again.target, "sent_before", format_args!("{}ms", since.age().as_millis() + 1));
            }
            let (node, failed) = match self.race(node, &again, aim, deadline, &mut attempts).await {
                Ok(answer) => return Ok(answer),
                Err(failed) => failed,
            };
            let pause = self.after(&node, request, aim, &failed, &mut attempts);
            aim = self.routes().without_owner(aim, &node);
            let hopeless = attempts.nobody_there && !self.shared.answered.load(Ordering::Relaxed);
            let next = attempts.add(&node, request, failed);
            if !attempts.unknown {
                attempts.since = None;
            }
            let Some(pause) = pause else { return Err(attempts.conclude(next)) };
            let latest = attempts.latest.filter(|_| !attempts.unknown).unwrap_or(deadline);
            // An attempt with almost no time left would only replace the real reason with a timeout.
            let least_time = (self.shared.settings.timeout / 10).min(Duration::from_millis(500));
            if hopeless || Instant::now() + pause + least_time >= latest {
                return Err(attempts.conclude(next));
            }
            if !pause.is_zero() {
                self.rediscover_soon();
                sleep(pause).await;
            }
        }
    }

    /// Sends a request once, to one node, and returns any answer.
    pub(super) async fn once(&self, request: &Request) -> Result<Answer, Error> {
        let Settings { timeout, attempt_timeout, .. } = self.shared.settings;
        let limit = if request.slow { timeout.min(FOR_EVER) } else { attempt_timeout };
        if self.routes().is_empty() {
            self.discover(Instant::now() + limit).await?;
        }
        let none = || Error::NoAnswer { outcome: Outcome::NotApplied, tried: Vec::new() };
        let node = self.routes().pick(Aim::Any, Instant::now()).ok_or_else(none)?;
        let sent = self.shared.transport.send(&node, request, Limits { begin: limit, end: limit }).await;
        sent.map_err(|lost| {
            self.routes().failed(&node, Instant::now(), rand::random());
            lost.into_error(&node, request.writes)
        })
    }

    pub(super) async fn attempt(
        &self,
        node: &Endpoint,
        request: &Request,
        aim: Aim,
        deadline: Instant,
    ) -> Result<Answer, Failed> {
        let left = deadline.saturating_duration_since(Instant::now());
        let patience = if request.slow { left } else { self.shared.settings.attempt_timeout + request.upload() };
        let limits = Limits { begin: left.min(patience), end: left };
        match self.shared.transport.send(node, request, limits).await {
            Ok(answer) if let Some(theirs) = self.foreign_cluster(&answer, request) => {
                Err(Box::pin(self.reject_foreign(node, request, answer, theirs, deadline)).await)
            }
            Ok(answer) => {
                if answer.is_from_node() {
                    self.shared.answered.store(true, Ordering::Relaxed);
                }
                self.routes().answered(node, aim, answer.id(header::NODE), answer.id(header::LEADER));
                self.saw(answer.number(header::REVISION));
                if answer.status == reqwest::StatusCode::PRECONDITION_FAILED && answer.is_from_node() {
                    // The caller now knows of a newer write, so it must not read an older state.
                    self.saw(answer.etag());
                }
                self.refresh_when_due(node);
                let absent =
                    answer.status == reqwest::StatusCode::NOT_FOUND && !request.writes && answer.is_from_node();
                if answer.status.is_success() || absent {
                    return Ok(answer);
                }
                let error = answer.into_error(request.writes, Server::Node);
                if error.code() == Some(ErrorCode::TooStale) {
                    self.doubt_seen(node);
                }
                // A registry in place of a node.
                let unsent = matches!(error, Error::NoAnswer { .. });
                Err(Failed { unsent, error })
            }
            Err(lost) => Err(Failed { unsent: lost.unsent, error: lost.into_error(node, request.writes) }),
        }
    }

    /// The cluster of the answering node, if it is not the one that the request is for.
    fn foreign_cluster(&self, answer: &Answer, request: &Request) -> Option<Uuid> {
        let theirs = answer.id(header::CLUSTER)?;
        let is_ours = request.cluster.map_or_else(|| self.accepts_cluster(theirs), |ours| ours == theirs);
        (!is_ours).then_some(theirs)
    }

    async fn reject_foreign(
        &self,
        node: &Endpoint,
        request: &Request,
        answer: Answer,
        theirs: Uuid,
        deadline: Instant,
    ) -> Failed {
        let is_replacement = answer.into_error(false, Server::Node).code() == Some(ErrorCode::ClusterReplaced);
        let _: Result<_, _> = timeout_at(deadline, self.handle_foreign_node(node, theirs, is_replacement)).await;
        let ours = request.cluster.or(self.cluster_id()).unwrap_or_default();
        let why = if self.shared.settings.registries.is_empty() { "" } else { ", which the registry records" };
        // Only the very first calls of a client name no cluster, and a node may have acted on those.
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
    pub(super) fn after(
        &self,
        node: &Endpoint,
        request: &Request,
        aim: Aim,
        failed: &Failed,
        attempts: &mut Attempts,
    ) -> Option<Duration> {
        let now = Instant::now();
        let mut routes = self.routes();
        if matches!(failed.error.code(), Some(ErrorCode::NoLeader | ErrorCode::TooFewCopies)) && !request.patient {
            return None;
        }
        let asked = match &failed.error {
            // `Retry-After` is in whole seconds. That suits an overloaded node, but is too long for an election.
            Error::Refused { code: ErrorCode::Overloaded, retry_after, .. } => *retry_after,
            _ => None,
        };
        let backed_off = |attempt| retry::pause(attempt, rand::random(), asked, self.shared.settings.attempt_timeout);
        match attempts.next(request, &failed.error, attempts.unknown) {
            Next::GiveUp => None,
            Next::Elsewhere => {
                routes.failed(node, now, rand::random());
                let another = routes.has_usable(now);
                attempts.nobody_there = failed.unsent && !another;
                Some(if another { Duration::ZERO } else { backed_off(attempts.count) })
            }
            Next::BackOff => {
                // Another node may be on the majority's side of a partition.
                routes.avoid(node, aim);
                Some(backed_off(attempts.count))
            }
        }
    }
}

/// An attempt that did not succeed.
pub(super) struct Failed {
    /// Whether the request certainly reached no node.
    unsent: bool,
    pub(super) error: Error,
}

/// The history of one call.
#[derive(Default)]
pub(super) struct Attempts {
    pub(super) count: u32,
    /// Whether an attempt may have been applied. Then only a later answer can settle the outcome.
    pub(super) unknown: bool,
    /// No attempt of a write begins later, unless its outcome is unknown already. Without an answer it would become so.
    pub(super) latest: Option<Instant>,
    /// When the first attempt began that may have been applied or may still be.
    since: Option<Moment>,
    /// Whether no known address accepts connections.
    nobody_there: bool,
    /// The last failure of each address.
    tried: Vec<Tried>,
    /// The last error that a node answered with. It tells more than a missing answer.
    refused: Option<Error>,
}

impl Attempts {
    /// Whether the request may be sent (again). A write may only while the cluster would recognise the retry. Later it
    /// would be applied a second time, over newer writes.
    pub(super) fn may_send(&self, request: &Request, remembered: Duration) -> bool {
        !request.writes || self.since.is_none_or(|since| since.age() < remembered)
    }

    /// Decides what to do after an error. If the write may have been applied, a node that refuses its session settles
    /// nothing, but another node may.
    pub(super) fn next(&self, request: &Request, error: &Error, may_be_applied: bool) -> Next {
        match retry::next(error, request.repeatable, self.count) {
            Next::GiveUp if may_be_applied && retry::refuses_session(error) => Next::Elsewhere,
            next => next,
        }
    }

    pub(super) fn add(&mut self, node: &Endpoint, request: &Request, failed: Failed) -> Option<Error> {
        self.count = self.count.saturating_add(1);
        self.unknown |= request.writes && failed.error.outcome() == Outcome::Unknown;
        match failed.error {
            Error::NoAnswer { tried, .. } => {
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
    fn conclude(self, last: Option<Error>) -> Error {
        let error =
            last.or(self.refused).unwrap_or(Error::NoAnswer { outcome: Outcome::NotApplied, tried: self.tried });
        if self.unknown { error.after_unknown() } else { error }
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
        Arc::get_mut(&mut client.shared).unwrap().settings.remembered = Duration::ZERO;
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
