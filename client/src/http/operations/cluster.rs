//! Administration of the cluster: members, leader, configuration.

use reqwest::Method;
use serde::de::DeserializeOwned;
use uuid::Uuid;

#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::Key;
use crate::api::archive::SnapshotRequest;
use crate::api::cluster::{Config, ConfigValue, Leader, Members, Revision, State, Status, TransferRequest};
use crate::api::events::ClusterEvents;
use crate::api::health::{Check, ClusterHealth, Health};
use crate::api::integrity::CheckReport;
use crate::api::kv::{CompactRequest, CompactResponse, PauseRetentionRequest};
use crate::api::settings;
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::Request;
use crate::http::transport::target::RequestTarget;

/// The calls that inspect and administer a cluster. See [`Client::admin`].
#[derive(Debug, Clone, Copy)]
pub struct Admin<'a> {
    pub(super) client: &'a Client,
}

impl Admin<'_> {
    /// Lists the members as the responding node sees them.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn members(self) -> Result<Members, Error> {
        self.client.get_json("/cluster/members").await
    }

    /// Returns the internal state of gossip's member list: the set of added members and the set of removed members,
    /// with their hybrid logical clock timestamps.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn state(self) -> Result<State, Error> {
        self.client.get_json("/cluster/state").await
    }

    /// Returns the leader.
    ///
    /// # Errors
    /// [`ErrorCode::NoLeader`] at once while there is no leader, and the [common errors](Error#common-errors).
    pub async fn leader(self) -> Result<Leader, Error> {
        self.client.get_json("/cluster/leader").await
    }

    /// Returns the state of the responding node. Use [`Client::at`] to choose the node.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn status(self) -> Result<Status, Error> {
        self.client.get_json("/cluster/status").await
    }

    /// Returns the replicated configuration.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn config(self) -> Result<Config, Error> {
        self.client.get_json("/cluster/config").await
    }

    /// Returns the readiness checks of the responding node. The result is `Ok` even if the node is not ready.
    ///
    /// # Errors
    /// [`Error::NoResponse`] or [`Error::InvalidResponse`]. The call is not retried.
    pub async fn readiness(self) -> Result<Health, Error> {
        self.client.send_once(&Request::get("/readyz".to_owned())).await?.parse_json(false)
    }

    /// Returns the liveness checks of the responding node. They pass while its process responds, even without a quorum.
    ///
    /// # Errors
    /// [`Error::NoResponse`] or [`Error::InvalidResponse`]. The call is not retried.
    pub async fn liveness(self) -> Result<Health, Error> {
        self.client.send_once(&Request::get("/livez".to_owned())).await?.parse_json(false)
    }

    /// Checks whether both keyspaces would keep a healthy quorum after losing any one node and its disk. The responding
    /// node probes all others and their links. That takes two seconds if a node is unresponsive, and up to 15 s if
    /// links are slow as well, which is more than the client's default timeout.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors). If stopping a node is not safe, the result is a failed [`Check`].
    pub async fn safe_to_stop(self) -> Result<Check, Error> {
        let request = Request { ignores_attempt_timeout: true, ..Request::get("/cluster/safe-to-stop".to_owned()) };
        self.client.send_with_retries(&request, Destination::Any, None).await?.into_json()
    }

    /// Like [`Self::safe_to_stop`], but only for the member `id`, which may be unhealthy itself.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] if there is no such member, and the [common errors](Error#common-errors).
    pub async fn safe_to_stop_node(self, id: Uuid) -> Result<Check, Error> {
        let request =
            Request { ignores_attempt_timeout: true, ..Request::get(format!("/cluster/safe-to-stop?node={id}")) };
        self.client.send_with_retries(&request, Destination::Leader, None).await?.into_json()
    }

    /// Diagnoses the cluster. The responding node queries all others, which takes two seconds if any of them is
    /// unresponsive.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn cluster_health(self) -> Result<ClusterHealth, Error> {
        let request = Request { ignores_attempt_timeout: true, ..Request::get("/cluster/health".to_owned()) };
        self.client.send_with_retries(&request, Destination::Any, None).await?.into_json()
    }

    /// Returns the events of the cluster. The responding node queries all others, which takes two seconds if any of
    /// them is unresponsive.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn events(self) -> Result<ClusterEvents, Error> {
        let request = Request { ignores_attempt_timeout: true, ..Request::get("/cluster/events".to_owned()) };
        self.client.send_with_retries(&request, Destination::Any, None).await?.into_json()
    }

    /// Sets a value of the replicated configuration: `voters`, `min_voters`, `replace_after`, `history_keep` or
    /// `history_size`.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] for an unknown name.
    /// - [`ErrorCode::BadRequest`] for an invalid value, or if `min_voters` would exceed `voters`.
    /// - [`ErrorCode::Conflict`] if the setting needs a newer cluster version.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn set_config(self, name: &str, value: impl Into<String>) -> Result<(), Error> {
        let target = RequestTarget::new("/cluster/config").with_path_segment(name);
        // Nodes of earlier releases read only the stored spelling, such as `90m` for `1h30m`. Invalid values are theirs
        // to refuse.
        let value = value.into();
        let stored = settings::ALL.iter().find(|it| it.name == name).and_then(|it| (it.normalize)(&value).ok());
        let value = ConfigValue::new(stored.unwrap_or(value));
        let request = Request::new_json_write(Method::PUT, target.into_string(), &value)?;
        // Setting a value is idempotent, so the request can be retried.
        self.client
            .send_with_retries(
                &Request { is_idempotent: true, may_wait_on_node: true, ..request },
                Destination::Leader,
                None,
            )
            .await
            .map(drop)
    }

    /// Transfers leadership to `to`, or else to the best-prepared voter, and returns once that node is the leader.
    /// Writes are delayed by a few milliseconds, but do not fail.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if `to` is not a member.
    /// - [`ErrorCode::Conflict`] if that member cannot lead now, or no other voter can.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn transfer_leader(self, to: Option<Uuid>) -> Result<(), Error> {
        self.client.post_admin_request("/cluster/leader/transfer".to_owned(), &TransferRequest::new(to)).await
    }

    /// Raises the revision of the store to at least `revision`. This compacts the whole history, and ends all watches.
    ///
    /// # Errors
    /// - [`ErrorCode::BadRequest`] if the revision exceeds the maximum.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn raise_revision(self, revision: u64) -> Result<(), Error> {
        self.client.post_admin_request("/cluster/revision".to_owned(), &Revision::new(revision)).await
    }

    /// Starts a check in which every node scrubs its disk, compares its data with the voters', and repairs what it can.
    /// Poll [`Self::check_report`] until no node has an activity.
    ///
    /// # Errors
    /// [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn start_check(self) -> Result<CheckReport, Error> {
        let request = Request::new_json_write(Method::POST, "/cluster/check".to_owned(), &serde_json::Map::new())?;
        let request = Request { ignores_attempt_timeout: true, may_wait_on_node: true, ..request };
        self.client.send_with_retries(&request, Destination::Leader, None).await?.into_json()
    }

    /// Returns the checks, repairs and remaining problems of all nodes. An unresponsive node delays it by 3 s.
    ///
    /// # Errors
    /// [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn check_report(self) -> Result<CheckReport, Error> {
        let request = Request { ignores_attempt_timeout: true, ..Request::get("/cluster/check".to_owned()) };
        self.client.send_with_retries(&request, Destination::Leader, None).await?.into_json()
    }

    /// Finalizes an upgrade of nodes that run with `--hold-version`. Afterwards, the previous release can no longer
    /// open the data.
    ///
    /// # Errors
    /// - [`ErrorCode::Conflict`] while a member has not been upgraded.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn finalize_upgrade(self) -> Result<(), Error> {
        self.client.post_admin_request("/cluster/upgrade/finalize".to_owned(), &serde_json::Map::new()).await
    }

    /// Asks the leader to upload a snapshot of both keyspaces to the archive. It is complete once the leader's
    /// [`ArchiveStatus::snapshot_index`](crate::api::archive::ArchiveStatus::snapshot_index) is higher than the index in
    /// the result.
    ///
    /// # Errors
    /// - [`ErrorCode::Conflict`] if the cluster does not archive.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn request_archive_snapshot(self) -> Result<SnapshotRequest, Error> {
        let target = "/cluster/archive/snapshot".to_owned();
        let request = Request::new_json_write(Method::POST, target, &serde_json::Map::new())?;
        let request = Request { ignores_attempt_timeout: true, may_wait_on_node: true, ..request };
        self.client.send_with_retries(&request, Destination::Leader, None).await?.into_json()
    }

    /// Lets a restored or recovered cluster write to the archive of the cluster before it. If that cluster is still
    /// running, the archive forks.
    ///
    /// # Errors
    /// - [`ErrorCode::Conflict`] if the cluster is not waiting for that.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn resume_archiving(self) -> Result<(), Error> {
        self.client.post_admin_request("/cluster/archive/resume".to_owned(), &serde_json::Map::new()).await
    }

    /// Records that the cluster has no archive any more, which ends the warnings about that.
    ///
    /// # Errors
    /// - [`ErrorCode::Conflict`] if the leader runs with `--archive`.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn forget_archive(self) -> Result<(), Error> {
        self.client.post_admin_request("/cluster/archive/forget".to_owned(), &serde_json::Map::new()).await
    }

    /// Removes a running member permanently. Its data stays on its disk, but the node cannot rejoin with it.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if there is no such member.
    /// - [`ErrorCode::Conflict`] if the member is down, or the cluster needs it.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn leave(self, member: Uuid) -> Result<(), Error> {
        self.client.post_admin_request(format!("/cluster/members/{member}/leave"), &serde_json::Map::new()).await
    }

    /// Removes a dead member permanently.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if there is no such member.
    /// - [`ErrorCode::Conflict`] if the member is alive, or the cluster needs it.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn remove(self, member: Uuid) -> Result<(), Error> {
        self.client.post_admin_request(format!("/cluster/members/{member}/remove"), &serde_json::Map::new()).await
    }

    /// Drops the history before a revision, and returns the oldest revision that is left.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] for a future revision, [`ErrorCode::Forbidden`] without the role `root`, and the
    /// [common errors](Error#common-errors).
    pub async fn compact(self, revision: u64) -> Result<u64, Error> {
        let request = Request::new_json_write(Method::POST, "/compact".to_owned(), &CompactRequest::new(revision))?;
        let response = self
            .client
            .send_with_retries(
                &Request { is_idempotent: true, may_wait_on_node: true, ..request },
                Destination::Leader,
                None,
            )
            .await?;
        response.parse_json(true).map(|CompactResponse { oldest_revision, .. }| oldest_revision)
    }

    /// Pauses automatic compaction for the next hour, during which the history may grow to four times its size limit.
    /// The client needs permission to read and write the keys with `prefix`.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn pause_retention(self, prefix: impl Into<Key>) -> Result<(), Error> {
        self.client.post_admin_request("/retention/pause".to_owned(), &PauseRetentionRequest::new(prefix)).await
    }
}

impl Client {
    /// Returns the calls for operators: members, settings, users, backups and overviews.
    pub fn admin(&self) -> Admin<'_> {
        Admin { client: self }
    }

    pub(crate) async fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        let request = Request { waits_for_quorum: false, ..Request::get(path.to_owned()) };
        self.send_with_retries(&request, Destination::Any, None).await?.into_json()
    }

    pub(crate) async fn post_admin_request(&self, target: String, body: &impl serde::Serialize) -> Result<(), Error> {
        // Ignore the attempt timeout, so that the client keeps waiting for the first node. Administrative changes are
        // not deduplicated, so trying another node in the meantime could apply the change twice.
        let request = Request {
            ignores_attempt_timeout: true,
            may_wait_on_node: true,
            ..Request::new_json_write(Method::POST, target, body)?
        };
        self.send_with_retries(&request, Destination::Leader, None).await.map(drop)
    }
}
