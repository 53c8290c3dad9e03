//! The rules that keep versions of keys beyond the history. [`Client::history`] reads those versions.

use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::cluster::Admin;
use super::read::Freshness;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::Key;
use crate::api::versions::{PurgeRequest, PurgeResponse, RuleRequest, Rules};
#[cfg(doc)]
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::Request;
use crate::http::transport::target::RequestTarget;

impl Admin<'_> {
    /// Returns the rules that keep versions. Without the role `root`, it returns those that concern the user's keys.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] from a node of release 5.0, and the [common errors](Error#common-errors).
    pub async fn version_rules(self) -> Result<Rules, Error> {
        self.client.read_keys(RequestTarget::new("/versions/rules"), Freshness::default(), None).await?.into_json()
    }

    /// Sets or removes a rule, and returns all rules. Versions that no rule keeps any more are forgotten at once.
    ///
    /// # Errors
    /// - [`ErrorCode::BadRequest`] for more than 100 versions, or an empty prefix without `all`.
    /// - [`ErrorCode::NotFound`] if the rule to remove does not exist, and [`ErrorCode::Conflict`] for a 65th rule.
    /// - [`ErrorCode::UpgradePending`] before cluster version 9.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn set_version_rule(self, rule: &RuleRequest) -> Result<Rules, Error> {
        self.change_versions(Method::PUT, "/versions/rules", rule).await
    }

    /// Forgets the kept changes of a key, except the latest. The history has them until [`Self::compact`].
    ///
    /// # Errors
    /// [`ErrorCode::UpgradePending`] before cluster version 9, [`ErrorCode::Forbidden`] without the role `root`, and the
    /// [common errors](Error#common-errors).
    pub async fn purge_versions(self, key: impl Into<Key>) -> Result<PurgeResponse, Error> {
        self.change_versions(Method::POST, "/versions/purge", &PurgeRequest::new(key)).await
    }

    /// These changes are not deduplicated, and a late repetition could forget newer versions. So the client waits for
    /// the first node that may have the request.
    async fn change_versions<T: DeserializeOwned>(
        self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Error> {
        let request = Request::new_json_write(method, path.to_owned(), body)?;
        let request = Request { ignores_attempt_timeout: true, may_wait_on_node: true, ..request };
        self.client.send_with_retries(&request, Destination::Leader, None).await?.parse_json(true)
    }
}
