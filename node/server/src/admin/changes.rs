//! The changes that an operator can make to the cluster. Any node accepts them, and forwards them to the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_api::cluster::{Config, Leader};
use muster_replication::raft::{AdminRefusal, ClusterView, MembershipRequests};
use muster_ring_core::plan::{self, ForgetError};
use muster_store::model::{Author, ClusterVersion, Rejection, WriteError, records, settings};
use muster_store::storage::Storage;
use tokio::time::Instant;
use uuid::Uuid;

use super::status::{describe_config, describe_leader};
use crate::maintenance::archiver::Archiver;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// How often to poll while waiting for a new leader or a new ring layout to reach this node.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Performs administrative changes.
#[derive(Debug)]
pub struct Admin {
    pub(crate) keyspace: Arc<Keyspace>,
    pub(crate) ring: Arc<Ring>,
    pub(crate) archiver: Option<Arc<Archiver>>,
    pub(crate) requests: MembershipRequests,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) storage: Arc<Storage>,
}

/// Why a request failed. Unless a variant says otherwise, nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The member or the setting does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The value is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The cluster's current state does not allow the change. The message says what to do first.
    #[error("{0}")]
    Conflict(String),
    /// The cluster has no leader, or the request did not reach the leader in time.
    #[error("{0}; nothing was changed")]
    NoLeader(String),
    /// The change was started, but did not finish in time. It may still take effect.
    #[error("{0}")]
    Timeout(String),
    /// This node cannot serve the request right now, but another node may be able to.
    #[error("{0}")]
    NotReady(String),
    /// Writing the change to the Raft log failed or has an unknown outcome.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl Admin {
    /// Changes a setting of the replicated configuration, and returns the new configuration.
    pub async fn set_config(
        &self,
        name: &str,
        value: &str,
        author: &Author,
        timeout: Duration,
    ) -> Result<Config, AdminError> {
        let malformed = records::find_malformed(&self.view.configuration());
        if let Some(record) = malformed.iter().find(|record| record.kind() == name && value.is_empty()) {
            self.keyspace.set_cluster_setting(&record.name, value, author, timeout).await?;
            return Ok(describe_config(&self.view));
        }
        let Some(setting) = settings::ALL.iter().find(|setting| setting.name == name) else {
            let names = Vec::from_iter(settings::ALL.iter().map(|setting| setting.name)).join(", ");
            return Err(AdminError::NotFound(format!("unknown setting `{name}`; valid settings are {names}")));
        };
        let invalid = |reason| AdminError::Invalid(format!("cannot set {name} to `{value}`: {reason}"));
        let value = (setting.normalize)(value).map_err(invalid)?;
        self.check_voter_counts(name, &value).map_err(invalid)?;
        self.keyspace.set_cluster_setting(name, &value, author, timeout).await?;
        Ok(describe_config(&self.view))
    }

    /// Checks that a new value keeps an explicit `min_voters` at or below `voters`.
    fn check_voter_counts(&self, name: &str, value: &str) -> Result<(), String> {
        let mut stored = BTreeMap::clone(&self.view.configuration());
        stored.insert(name.to_owned(), value.to_owned());
        let (voters, min) = (settings::VOTERS.get(&stored), settings::MIN_VOTERS.get(&stored));
        let is_count = name == settings::VOTERS.name || name == settings::MIN_VOTERS.name;
        if is_count && min > voters && stored.contains_key(settings::MIN_VOTERS.name) {
            return Err(format!("min-voters ({min}) would be above voters ({voters}); change the other setting first"));
        }
        Ok(())
    }

    /// Completes an upgrade that `--hold-version` has delayed, by raising the cluster version. After that, the previous
    /// release refuses to open the data.
    pub async fn finalize_upgrade(&self, author: &Author, timeout: Duration) -> Result<(), AdminError> {
        self.keyspace.ensure_linearizable(Instant::now() + timeout).await.map_err(WriteError::from)?;
        if self.view.cluster_version() >= ClusterVersion::newest() {
            return Ok(());
        }
        if !self.view.all_nodes_support_version(ClusterVersion::newest()) {
            let why = "not all members run this release; upgrade or remove the others first. Nothing was changed";
            return Err(AdminError::Conflict(why.to_owned()));
        }
        Ok(self.keyspace.finalize_upgrade(author, timeout).await?)
    }

    /// Transfers the leadership to a voter (`None`: the best successor), and returns the new leader.
    pub async fn transfer_leadership(
        &self,
        to: Option<Uuid>,
        author: &Author,
        timeout: Duration,
    ) -> Result<Leader, AdminError> {
        let deadline = Instant::now() + timeout;
        let before = self.view.subscribe_leadership().borrow().leader;
        self.requests
            .transfer_leadership(to, author, deadline)
            .await
            .map_err(|refusal| self.refusal_to_error(refusal))?;
        // It can take up to one heartbeat interval for this node to hear from the new leader.
        let is_new = |leader| to.map_or(before != Some(leader), |to| to == leader);
        let known = async {
            while !self.view.leader().is_some_and(is_new) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _: Result<_, _> = tokio::time::timeout_at(deadline, known).await;
        describe_leader(&self.view).filter(|leader| to.is_none_or(|to| to == leader.id)).ok_or_else(|| {
            AdminError::Timeout(
                "the leadership was transferred, but this node has not heard from the new leader yet".to_owned(),
            )
        })
    }

    /// Removes member `id`. With `is_live`, the member leaves gracefully; otherwise it is removed as a dead member.
    pub async fn remove_member(
        &self,
        id: Uuid,
        is_live: bool,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), AdminError> {
        let requests = &self.requests;
        let deadline = Instant::now() + timeout;
        let removed = if is_live {
            requests.remove_live_member(id, author, deadline).await
        } else {
            requests.remove_dead_member(id, author, deadline).await
        };
        removed.map_err(|refusal| self.refusal_to_error(refusal))
    }

    /// Declares a member's ring data permanently lost, so that the ring stops waiting for that member. See
    /// [`plan::plan_forget_member`].
    pub async fn forget_ring_member(
        &self,
        id: Uuid,
        force: bool,
        author: &Author,
        timeout: Duration,
    ) -> Result<(), AdminError> {
        let deadline = Instant::now() + timeout;
        let ring = &self.ring;
        let name = ring.layout().member(id).map_or_else(|| id.to_string(), |member| member.name.clone());
        let refuse = |why: String| Err(AdminError::Conflict(format!("{why}. Nothing was changed")));
        loop {
            let change = match plan::plan_forget_member(&ring.layout(), id, force) {
                Ok(None) => return Ok(()),
                Err(ForgetError::Unknown) => {
                    return Err(AdminError::NotFound(format!("member {id} not found in the ring")));
                }
                Ok(Some(_)) | Err(_) if ring.is_node_alive(id) => {
                    return refuse(format!(
                        "{name} is still up according to gossip; wait until it is down, or let `muster cluster retire` \
                         move its data to other nodes"
                    ));
                }
                Err(ForgetError::Member) => {
                    return refuse(format!(
                        "{name} is still a member of the cluster; run `muster cluster retire` first"
                    ));
                }
                Err(ForgetError::Owner(slots)) => {
                    return refuse(format!(
                        "{name} still owns {slots} slots; wait until `muster status ring` shows that they have moved. \
                         If they cannot move because a second disk is lost, see `muster cluster retire --help`"
                    ));
                }
                Ok(Some(change)) => change,
            };
            let version = change.version;
            self.keyspace
                .change_ring_layout(change, author, deadline.saturating_duration_since(Instant::now()))
                .await?;
            // Wait for the new layout. A concurrent change may have been applied instead of ours, so the outer loop
            // then checks again whether the member is forgotten.
            while ring.layout().version < version {
                if Instant::now() >= deadline {
                    let why =
                        "the change was committed, but this node has not applied it yet; check `muster status ring`";
                    return Err(AdminError::Timeout(why.to_owned()));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Frees the garbage in this node's files, and returns when that is done.
    pub async fn defragment(&self) {
        self.storage.defragment().await;
    }

    fn refusal_to_error(&self, refusal: AdminRefusal) -> AdminError {
        match refusal {
            AdminRefusal::NotLeader(_) => AdminError::NoLeader(self.view.leader_unavailable_reason()),
            AdminRefusal::NotFound(reason) => AdminError::NotFound(reason),
            AdminRefusal::Conflict(reason) => AdminError::Conflict(reason),
            AdminRefusal::Timeout(reason) => AdminError::Timeout(reason),
            AdminRefusal::Denied(error) => WriteError::Rejected(Rejection::Denied(error)).into(),
        }
    }
}
