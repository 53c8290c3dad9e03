//! Administration of the cluster: members, leader, configuration.

use reqwest::Method;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::client::Client;
use super::error::Error;
use super::routes::Aim;
use super::target::Target;
use super::transport::Request;
use crate::api::cluster::{Config, ConfigValue, Leader, Members, Revision, State, Status, Transfer};
use crate::api::health::{Check, ClusterHealth, Health};

impl Client {
    /// Lists the members as the answering node sees them.
    pub async fn members(&self) -> Result<Members, Error> {
        self.look("/cluster/members").await
    }

    /// Returns gossip's internal state: two maps of stamps.
    pub async fn state(&self) -> Result<State, Error> {
        self.look("/cluster/state").await
    }

    /// Returns the leader. While there is none, it fails at once with [`ErrorCode::NoLeader`](crate::api::ErrorCode).
    pub async fn leader(&self) -> Result<Leader, Error> {
        self.look("/cluster/leader").await
    }

    /// Returns the state of the answering node. Use [`Client::at`] to choose the node.
    pub async fn status(&self) -> Result<Status, Error> {
        self.look("/cluster/status").await
    }

    /// Returns the replicated configuration.
    pub async fn config(&self) -> Result<Config, Error> {
        self.look("/cluster/config").await
    }

    /// Returns the readiness checks of the answering node. The result is `Ok` even if the node is not ready.
    pub async fn readiness(&self) -> Result<Health, Error> {
        self.once(&Request::get("/readyz".to_owned())).await?.json(false)
    }

    /// Says whether both keyspaces would keep a healthy quorum after the loss of any one node with its disk. The
    /// answering node probes all others, which takes two seconds if one is silent.
    pub async fn safe_to_stop(&self) -> Result<Check, Error> {
        let request = Request { slow: true, ..Request::get("/cluster/safe-to-stop".to_owned()) };
        self.call(&request, Aim::Any, None).await?.into_json()
    }

    /// Like [`Self::safe_to_stop`], but only for the member `id`, which may be unhealthy itself.
    ///
    /// # Errors
    /// `not_found` if there is no such member, and `bad_request` from a node before release 4.0.
    pub async fn safe_to_stop_node(&self, id: Uuid) -> Result<Check, Error> {
        let request = Request { slow: true, ..Request::get(format!("/cluster/safe-to-stop?node={id}")) };
        self.call(&request, Aim::Leader, None).await?.into_json()
    }

    /// Says what is wrong with the cluster. The answering node asks all others, which takes two seconds if one is silent.
    pub async fn cluster_health(&self) -> Result<ClusterHealth, Error> {
        let request = Request { slow: true, ..Request::get("/cluster/health".to_owned()) };
        self.call(&request, Aim::Any, None).await?.into_json()
    }

    /// Sets a value of the replicated configuration: `voters`, `min_voters`, `replace_after`, `history_keep` or
    /// `history_size`.
    pub async fn set_config(&self, name: &str, value: impl Into<String>) -> Result<(), Error> {
        let target = Target::new("/cluster/config").segment(name);
        let value = ConfigValue { value: value.into() };
        let request = Request::change(Method::PUT, target.into_string(), &value)?;
        // To set the same value twice has no further effect.
        self.call(&Request { repeatable: true, waits: true, ..request }, Aim::Leader, None).await.map(drop)
    }

    /// Hands leadership over to `to`, or to the voter that is best prepared. Returns once that node leads. Meanwhile,
    /// writes wait for a few milliseconds; none fails.
    pub async fn transfer_leader(&self, to: Option<Uuid>) -> Result<(), Error> {
        self.change("/cluster/leader/transfer".to_owned(), &Transfer { to }).await
    }

    /// Raises the revision of the store to at least `revision`. That drops the history, and ends all watches.
    pub async fn raise_revision(&self, revision: u64) -> Result<(), Error> {
        self.change("/cluster/revision".to_owned(), &Revision { revision }).await
    }

    /// Ends an upgrade that `--hold-version` holds. Afterwards the previous release refuses the data.
    ///
    /// # Errors
    /// `conflict` while a member runs an older release.
    pub async fn finalize_upgrade(&self) -> Result<(), Error> {
        self.change("/cluster/upgrade/finalize".to_owned(), &serde_json::Map::new()).await
    }

    /// Removes a running member for good. Its data stays on its disk, but the node cannot rejoin with it.
    pub async fn leave(&self, member: Uuid) -> Result<(), Error> {
        self.change(format!("/cluster/members/{member}/leave"), &serde_json::Map::new()).await
    }

    /// Removes a dead member for good.
    pub async fn remove(&self, member: Uuid) -> Result<(), Error> {
        self.change(format!("/cluster/members/{member}/remove"), &serde_json::Map::new()).await
    }

    pub(super) async fn look<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        let request = Request { patient: false, ..Request::get(path.to_owned()) };
        self.call(&request, Aim::Any, None).await?.into_json()
    }

    pub(super) async fn change(&self, target: String, body: &impl serde::Serialize) -> Result<(), Error> {
        // These changes may take long. To ask another node meanwhile would only request the same change again.
        let request = Request { slow: true, waits: true, ..Request::change(Method::POST, target, body)? };
        self.call(&request, Aim::Leader, None).await.map(drop)
    }
}
