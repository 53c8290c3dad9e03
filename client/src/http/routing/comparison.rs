//! Asks all endpoints of a new client for their clusters, so that one list never leads to two clusters.
//!
//! ```text
//! GET /livez at each endpoint ──> they agree ─────────────────────────────────┬──> pin the client
//!                             └─> they differ ──> ask which nodes are fenced ─┴──> refuse a tie
//! ```
//!
//! Invariants:
//! - While the client has no cluster, each attempt waits until its own node has responded and the others were asked.
//! - An endpoint keeps its vote until it casts another. So a tie outlasts the failure of one side.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::discovery::MEMBERS_TIMEOUT;
use super::name::{Report, read_name};
use super::pin::read_sighting;
use super::routes::Endpoint;
use super::votes::{Verdict, Vote, Votes};
use crate::api::takeover::Sighting;
use crate::api::{Outcome, header};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::{Request, Response};

/// The least time that the other endpoints get after the first response. It is the default hedge delay. A shorter delay
/// would let a busy node of another cluster go unnoticed.
const MIN_WAIT_FOR_OTHERS: Duration = Duration::from_millis(300);

/// The state of the comparison. It is locked during a round, which concurrent calls share.
#[derive(Debug, Default)]
pub(crate) struct Comparison(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    votes: Votes,
    last_round_ended: Option<Instant>,
}

/// A response to `/livez` that an attempt has already got.
pub(super) struct FirstResponse<'a> {
    pub(super) node: &'a Endpoint,
    pub(super) response: &'a Response,
    pub(super) latency: Duration,
}

impl Client {
    /// Returns whether the client has several endpoints, and has not yet chosen a cluster.
    pub(crate) fn needs_comparison(&self) -> bool {
        self.cluster_id().is_none() && self.lock_routes().configured_endpoints().len() > 1
    }

    /// Pins the client to the cluster that wins the vote of its endpoints, if any votes. It may use half of the time
    /// until `deadline`.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a tie.
    pub(super) async fn compare_endpoints(
        &self,
        first: Option<FirstResponse<'_>>,
        deadline: Instant,
    ) -> Result<(), Error> {
        if !self.needs_comparison() {
            return Ok(());
        }
        let called = Instant::now();
        let Ok(mut state) = timeout_at(deadline, self.shared.comparison.0.lock()).await else {
            return Err(Error::NoResponse { outcome: Outcome::NotApplied, tried: Vec::new() });
        };
        if self.cluster_id().is_some() {
            return Ok(());
        }
        let mut fresh = Votes::default();
        if first.is_some() || state.last_round_ended.is_none_or(|ended| ended <= called) {
            let now = Instant::now();
            fresh = self.collect_votes(first, &state.votes, now + (deadline - now) / 2).await;
            state.votes.0.extend(fresh.0.clone());
            state.last_round_ended = Some(Instant::now());
        }
        match state.votes.count(self.wanted_name()) {
            Verdict::NoVotes => {}
            Verdict::Winner(cluster) => self.follow_winner(cluster, &state.votes, &fresh),
            Verdict::Tie(clusters) => {
                // A registry's record would settle it.
                self.rediscover_in_background();
                return Err(Error::Invalid(state.votes.describe_tie(&clusters)));
            }
        }
        Ok(())
    }

    fn wanted_name(&self) -> Option<&str> {
        self.shared.settings.checks_cluster_name.then_some(self.shared.settings.cluster.as_str())
    }

    /// Returns the votes of the endpoints that respond in time.
    async fn collect_votes(&self, first: Option<FirstResponse<'_>>, earlier: &Votes, deadline: Instant) -> Votes {
        let hedge_after = self.shared.settings.hedge_after.clamp(MIN_WAIT_FOR_OTHERS, MEMBERS_TIMEOUT);
        let started = Instant::now();
        let mut endpoints = self.lock_routes().configured_endpoints();
        let mut votes = BTreeMap::new();
        // On a slow network, the other endpoints need longer too.
        let mut wait_for_others = first.as_ref().map(|first| hedge_after + 2 * first.latency);
        if let Some(first) = first {
            endpoints.retain(|endpoint| endpoint != first.node);
            votes.extend(read_vote(first.response).map(|vote| (first.node.clone(), vote)));
        }
        let mut until = started + wait_for_others.unwrap_or(MEMBERS_TIMEOUT);
        let liveness = Request::get("/livez".to_owned());
        let ask = async |endpoint: &Endpoint| (endpoint.clone(), self.ask(endpoint, &liveness, deadline).await);
        let mut pending = FuturesUnordered::from_iter(endpoints.iter().map(ask));
        while let Ok(Some((endpoint, response))) = timeout_at(until.min(deadline), pending.next()).await {
            let Some(response) = response else { continue };
            if wait_for_others.is_none() {
                until = Instant::now() + *wait_for_others.insert(hedge_after + 2 * started.elapsed());
            }
            votes.extend(read_vote(&response).map(|vote| (endpoint, vote)));
        }
        drop(pending);

        let counted = votes.values().chain(earlier.0.values()).filter(|vote| vote.counts(self.wanted_name()));
        if BTreeSet::from_iter(counted.map(|vote| vote.cluster)).len() > 1 {
            let wait = wait_for_others.unwrap_or(hedge_after);
            join_all(votes.iter_mut().map(|(endpoint, vote)| self.complete_vote(endpoint, vote, wait, deadline))).await;
        }
        Votes(votes)
    }

    /// Asks for what `/livez` leaves out, which matters only if the endpoints disagree.
    async fn complete_vote(&self, node: &Endpoint, vote: &mut Vote, wait: Duration, deadline: Instant) {
        // A fenced node names its successor only when it refuses a request.
        let for_no_cluster = Request { cluster: Some(Uuid::nil()), ..Request::get("/livez".to_owned()) };
        if let Some(refusal) = self.ask(node, &for_no_cluster, deadline.min(Instant::now() + wait)).await
            && refusal.header_text(header::SUCCESSOR).is_some()
            && let Some(successor) = read_sighting(&refusal)
        {
            vote.pass_to_successor(successor.id, &successor.replaces);
        }
        // A node of release 5.0 has its name only in this report.
        if vote.name.is_none() && self.wanted_name().is_some() {
            let request = Request { ignores_attempt_timeout: true, ..Request::get("/cluster/health".to_owned()) };
            let report = self.ask(node, &request, deadline).await.and_then(|it| it.into_json::<Report>().ok());
            vote.name = report.map(|report| report.cluster);
        }
    }

    async fn ask(&self, node: &Endpoint, request: &Request, deadline: Instant) -> Option<Response> {
        self.shared.transport.look_up(node, deadline).await.ok()?;
        self.send_check(node, request, deadline).await.ok()
    }

    /// Pins the client, and steers its first request to an endpoint that has just spoken for `cluster`.
    fn follow_winner(&self, cluster: Uuid, votes: &Votes, fresh: &Votes) {
        let replaces = votes.cast_for(cluster).flat_map(|(_, vote)| vote.replaces.iter().copied()).collect();
        let sighting = Sighting { id: cluster, replaces, is_registered: false };
        if votes.cast_for(cluster).any(|(_, vote)| vote.name.as_ref() == Some(&self.shared.settings.cluster)) {
            self.follow_named(&sighting);
        } else {
            self.follow(&sighting);
        }
        let mut routes = self.lock_routes();
        for endpoint in routes.configured_endpoints() {
            if fresh.0.get(&endpoint).is_none_or(|vote| vote.cluster != cluster) {
                routes.record_failure(&endpoint, Instant::now(), rand::random());
            }
        }
    }
}

fn read_vote(response: &Response) -> Option<Vote> {
    let Sighting { id, replaces, .. } = read_sighting(response)?;
    Some(Vote { cluster: id, replaces, name: read_name(response) })
}
