//! Pages of the history, for a key or for a prefix.

use super::read::Freshness;
use super::write::CallFuture;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::Key;
use crate::api::time::Time;
use crate::api::watch::{History, PrefixHistory};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::target::RequestTarget;

/// A request for a page of the changes under a prefix; await it. See [`Client::prefix_history`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct HistoryBuilder {
    client: Client,
    prefix: Key,
    since: Option<Time>,
    revision: Option<u64>,
    before: Option<String>,
    limit: Option<usize>,
    previous: bool,
}

impl Client {
    /// Like [`Self::history`], with pages of at most `limit` changes instead of 100.
    ///
    /// # Errors
    /// Also [`ErrorCode::BadRequest`] unless `limit` is 1 to 1,000.
    pub async fn history_with_limit(
        &self,
        key: impl Into<Key>,
        revision: Option<u64>,
        limit: usize,
    ) -> Result<History, Error> {
        let target = RequestTarget::new(format!("/history/{}", Key::new(key)?.to_path())).with_query("limit", limit);
        self.read_keys(target, Freshness { revision, ..Freshness::default() }, None).await?.into_json()
    }

    /// Like [`Self::history_with_limit`], for the changes before `time`. The first one is the key's state at that time.
    ///
    /// # Errors
    /// Also [`ErrorCode::BadRequest`] if neither the history nor the key's kept versions reach back to `time`.
    pub async fn history_before(&self, key: impl Into<Key>, time: Time, limit: usize) -> Result<History, Error> {
        let target = RequestTarget::new(format!("/history/{}", Key::new(key)?.to_path()));
        let target = target.with_query("time", time).with_query("limit", limit);
        self.read_keys(target, Freshness::default(), None).await?.into_json()
    }

    /// Lists the changes of the keys under `prefix` that the user may read, newest first. Beyond the history, it lists the
    /// kept versions. Awaiting the result fetches one page.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut request = client.prefix_history("flags/").since("1h".parse()?);
    /// loop {
    ///     let page = request.clone().await?;
    ///     for change in page.events {
    ///         println!("{:?} changed {}: {:?}", change.author, change.item.key, change.message);
    ///     }
    ///     let Some(next) = page.next else { break };
    ///     request = request.before(next);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`ErrorCode::BadRequest`] for an invalid limit.
    /// - [`ErrorCode::Compacted`] if the changes of [`HistoryBuilder::revision`] are no longer known.
    /// - [`ErrorCode::NotFound`] from a node of release 5.0, which lacks this call.
    /// - The [common errors](Error#common-errors).
    pub fn prefix_history(&self, prefix: impl Into<Key>) -> HistoryBuilder {
        let (client, prefix) = (self.clone(), prefix.into());
        HistoryBuilder { client, prefix, since: None, revision: None, before: None, limit: None, previous: false }
    }
}

impl HistoryBuilder {
    /// Leaves out the changes before `time`.
    pub fn since(self, time: Time) -> Self {
        Self { since: Some(time), ..self }
    }

    /// Lists only the changes of this revision. The user must be allowed to read the whole prefix.
    pub fn revision(self, revision: u64) -> Self {
        Self { revision: Some(revision), ..self }
    }

    /// Continues after the page whose [`PrefixHistory::next`] this is.
    pub fn before(self, next: impl Into<String>) -> Self {
        Self { before: Some(next.into()), ..self }
    }

    /// Sets the most changes of the page, 1 to 1,000. Default: 100.
    pub fn limit(self, changes: usize) -> Self {
        Self { limit: Some(changes), ..self }
    }

    /// Includes the key as it was before each change, if that is known.
    pub fn previous(self) -> Self {
        Self { previous: true, ..self }
    }
}

impl IntoFuture for HistoryBuilder {
    type Output = Result<PrefixHistory, Error>;
    type IntoFuture = CallFuture<PrefixHistory>;

    fn into_future(self) -> Self::IntoFuture {
        let target = RequestTarget::new("/history")
            .with_query_bytes("prefix", Some(self.prefix.as_bytes()))
            .with_optional_query("since", self.since)
            .with_optional_query("revision", self.revision)
            .with_optional_query("before", self.before)
            .with_optional_query("limit", self.limit)
            .with_optional_query("previous", self.previous.then_some(true));
        Box::pin(async move { self.client.read_keys(target, Freshness::default(), None).await?.into_json() })
    }
}
