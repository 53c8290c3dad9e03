//! Checks the cluster name that the application has given, or else finds the cluster's id before a first request.
//!
//! ```text
//! GET /livez ──> the node's cluster id and name ──> every request carries that id ──> other clusters refuse it
//! ```
//!
//! A cluster never changes its name, so one check for each id is enough, and a registry's record saves even that. The id
//! also protects a request that reaches another node than the check did, as it may behind a load balancer.

use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tokio::time::Instant;
use uuid::Uuid;

use super::call::AttemptError;
use super::comparison::FirstResponse;
use super::discovery::REFRESH_INTERVAL;
use super::pin::read_sighting;
use super::routes::{Destination, Endpoint};
use crate::api::{ErrorCode, Outcome, header};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::{AttemptTimeouts, Request, Response, SendError};

/// The part of `/cluster/health` that the check needs.
#[derive(Deserialize)]
pub(super) struct Report {
    pub(super) cluster: String,
}

impl Client {
    /// Returns whether a request that names `cluster` must wait for [`Self::check_cluster_name`].
    pub(crate) fn needs_name_check(&self, cluster: Option<Uuid>) -> bool {
        self.shared.settings.checks_cluster_name && cluster.is_none_or(|id| !self.shared.pin.has_name(id))
    }

    /// Returns whether `request` must wait for [`Self::find_cluster_id`]. The endpoints may belong to different clusters,
    /// and each would apply a copy of a write that names none.
    pub(crate) fn needs_id_check(&self, request: &Request) -> bool {
        if request.cluster.is_some() {
            return false;
        }
        let routes = self.lock_routes();
        routes.configured_endpoints().len() > 1 || (request.is_write && routes.endpoints().len() > 1)
    }

    /// Returns the id of the client's cluster. A client without one chooses now, if `node` has a cluster.
    pub(crate) async fn find_cluster_id(
        &self,
        node: &Endpoint,
        request: &Request,
        deadline: Instant,
    ) -> Result<Option<Uuid>, AttemptError> {
        if self.cluster_id().is_none() {
            let liveness = Request { timeout_factor: request.timeout_factor, ..Request::get("/livez".to_owned()) };
            let started = Instant::now();
            let response = match self.send_check(node, &liveness, deadline).await {
                Ok(response) => response,
                lost => self.handle_attempt_result(node, &liveness, Destination::Any, deadline, lost).await?,
            };
            if let Some(sighting) = read_sighting(&response) {
                self.compare_with_others(node, &response, started, deadline).await?;
                self.follow(&sighting);
            }
        }
        Ok(self.cluster_id())
    }

    /// Compares the endpoints, if none had responded with a cluster when the call began.
    async fn compare_with_others(
        &self,
        node: &Endpoint,
        response: &Response,
        asked_at: Instant,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        let first = FirstResponse { node, response, latency: asked_at.elapsed() };
        self.compare_endpoints(Some(first), deadline).await.map_err(AttemptError::temporary)
    }

    /// Asks `node` for its cluster's name, and returns the cluster id that `request` must carry. Only a read can get none.
    pub(crate) async fn check_cluster_name(
        &self,
        node: &Endpoint,
        request: &Request,
        deadline: Instant,
    ) -> Result<Option<Uuid>, AttemptError> {
        let settings = &self.shared.settings;
        let refusal = |code, message| Error::Refused {
            code,
            message,
            outcome: Outcome::NotApplied,
            endpoint: node.to_string(),
            retry_after: None,
            can_read_locally: false,
            was_applied: false,
        };
        let ask = |path: &str| Request {
            cluster: request.cluster,
            timeout_factor: request.timeout_factor,
            ..Request::get(path.to_owned())
        };
        let (liveness, started) = (ask("/livez"), Instant::now());
        let mut response = self.send_name_request(node, &liveness, deadline).await?;
        let name = match read_name(&response) {
            Some(name) => name,
            // A status query must be quick, above all while nodes are down.
            None if settings.inspects_one_node && !request.is_write => return Ok(request.cluster),
            // A node of release 5.0 has its name only in this report, which takes seconds if a member is down.
            None => {
                let report = Request { ignores_attempt_timeout: true, ..ask("/cluster/health") };
                response = self.send_name_request(node, &report, deadline).await?;
                response.parse_json::<Report>(false).map_err(AttemptError::rejected)?.cluster
            }
        };
        if name != settings.cluster {
            let message = format!(
                "this node belongs to the cluster {name:?}, not to {:?}; correct the address or the cluster's name",
                settings.cluster
            );
            return Err(AttemptError::rejected(refusal(ErrorCode::WrongCluster, message)));
        }
        let Some(sighting) = read_sighting(&response) else {
            let waiting = refusal(ErrorCode::NotReady, "this node has not joined a cluster yet".to_owned());
            return if request.is_write { Err(AttemptError::temporary(waiting)) } else { Ok(None) };
        };
        if !settings.inspects_one_node {
            self.compare_with_others(node, &response, started, deadline).await?;
            self.follow_named(&sighting);
            if self.cluster_id() != Some(sighting.id) {
                return Err(self.reject_foreign_response(node, &liveness, response, deadline).await);
            }
        }
        Ok(Some(sighting.id))
    }

    /// Returns a successful response. Unlike other requests, it does not pin the client to the node's cluster.
    async fn send_name_request(
        &self,
        node: &Endpoint,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, AttemptError> {
        match self.send_check(node, request, deadline).await {
            Ok(response) if response.status.is_success() => Ok(response),
            sent => {
                // A node's 404 would count as a result of a read.
                let absent = self.handle_attempt_result(node, request, Destination::Any, deadline, sent).await?;
                let reason = "it does not tell the name of its cluster".to_owned();
                Err(AttemptError::rejected(absent.invalid_response_error(false, reason)))
            }
        }
    }

    pub(super) async fn send_check(
        &self,
        node: &Endpoint,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, SendError> {
        // The limit keeps a retry that waits for this check within the time for which the cluster deduplicates it.
        let left = deadline.saturating_duration_since(Instant::now()).min(REFRESH_INTERVAL);
        let first_byte =
            if request.ignores_attempt_timeout { left } else { left.min(self.shared.settings.attempt_timeout) };
        self.shared.transport.send(node, request, AttemptTimeouts { first_byte, last_byte: left }).await
    }
}

pub(super) fn read_name(response: &Response) -> Option<String> {
    Some(percent_decode_str(response.header_text(header::CLUSTER_NAME)?).decode_utf8_lossy().into_owned())
}
