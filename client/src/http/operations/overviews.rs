//! Overviews for operators: sizes, requests, leases and locks. Each covers only the keys that the user may read.

use serde::de::DeserializeOwned;

use super::cluster::Admin;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::Key;
use crate::api::kv::MAX_PAGE;
use crate::api::lease::{LeaseId, LeasePage, LockPage};
use crate::api::usage::{Traffic, Usage};
use crate::api::users::KeyspaceKind;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::Request;
use crate::http::transport::target::RequestTarget;

impl Admin<'_> {
    /// Counts keys and bytes by directory, 1 to 32 levels below a prefix. The node scans the keys, so allow a long
    /// timeout.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] for an invalid depth or prefix, and the [common errors](Error#common-errors).
    pub async fn usage(self, keyspace: KeyspaceKind, prefix: &Key, depth: usize) -> Result<Usage, Error> {
        let target = RequestTarget::new("/usage").with_query_bytes("prefix", Some(prefix)).with_query("depth", depth);
        self.fetch_overview(target.with_optional_query("keyspace", (keyspace == KeyspaceKind::Ring).then_some("ring")))
            .await
    }

    /// Like [`Self::usage`] for `/kv`, and also counts the kept versions and the history. The node scans those too.
    ///
    /// # Errors
    /// Also [`ErrorCode::BadRequest`] from a node of release 5.0.
    pub async fn usage_with_history(self, prefix: &Key, depth: usize) -> Result<Usage, Error> {
        let target = RequestTarget::new("/usage").with_query_bytes("prefix", Some(prefix)).with_query("depth", depth);
        self.fetch_overview(target.with_query("history", true)).await
    }

    /// Counts the requests of the last ten seconds on all nodes, by client and by prefix. `depth` is 1 to 3 directory
    /// levels.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] for an invalid depth, and the [common errors](Error#common-errors).
    pub async fn traffic(self, depth: usize) -> Result<Traffic, Error> {
        self.fetch_overview(RequestTarget::new("/cluster/traffic").with_query("depth", depth)).await
    }

    /// Lists up to 1,000 leases. To continue a listing, pass the previous page's `next` as `start_after`.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn leases(self, start_after: Option<LeaseId>) -> Result<LeasePage, Error> {
        self.list_leases(RequestTarget::new("/leases"), start_after).await
    }

    /// Like [`Self::leases`], but leaves out the leases of keys with a TTL.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn granted_leases(self, start_after: Option<LeaseId>) -> Result<LeasePage, Error> {
        self.list_leases(RequestTarget::new("/leases").with_query("granted_only", true), start_after).await
    }

    async fn list_leases(self, target: RequestTarget, start_after: Option<LeaseId>) -> Result<LeasePage, Error> {
        let target = target.with_query("limit", MAX_PAGE).with_optional_query("start_after", start_after);
        let request =
            Request { ignores_attempt_timeout: true, may_wait_on_node: true, ..Request::get(target.into_string()) };
        self.client.send_with_retries(&request, Destination::Leader, None).await?.into_json()
    }

    /// Lists up to 1,000 locks and elections from any node's local copy. To continue a listing, pass the previous
    /// page's `next` as `start_after`.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn locks(self, start_after: Option<&Key>) -> Result<LockPage, Error> {
        self.fetch_overview(
            RequestTarget::new("/locks").with_query("limit", MAX_PAGE).with_query_bytes("start_after", start_after),
        )
        .await
    }

    async fn fetch_overview<T: DeserializeOwned>(self, target: RequestTarget) -> Result<T, Error> {
        let request =
            Request { ignores_attempt_timeout: true, waits_for_quorum: false, ..Request::get(target.into_string()) };
        self.client.send_with_retries(&request, Destination::Any, None).await?.into_json()
    }
}
