//! Pages of the history, for a key or for a prefix.

use super::read::Freshness;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::Key;
use crate::api::watch::{History, PrefixHistory};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::target::RequestTarget;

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

    /// Returns a page of at most `limit` changes of the keys with a prefix, newest first. For the next page, pass
    /// [`PrefixHistory::next`] as `before`. With `with_previous`, each change includes the key as it was before.
    ///
    /// # Errors
    /// - [`ErrorCode::BadRequest`] unless `limit` is 1 to 1,000.
    /// - [`Error::Compacted`] if the history no longer reaches back to `before`.
    /// - [`ErrorCode::NotFound`] from a node of release 5.0, which lacks this call.
    /// - The [common errors](Error#common-errors).
    pub async fn prefix_history(
        &self,
        prefix: impl Into<Key>,
        before: Option<&str>,
        limit: usize,
        with_previous: bool,
    ) -> Result<PrefixHistory, Error> {
        let target = RequestTarget::new("/history")
            .with_query_bytes("prefix", Some(prefix.into().as_bytes()))
            .with_query_bytes("before", before)
            .with_query("limit", limit)
            .with_query("previous", with_previous);
        self.read_keys(target, Freshness::default(), None).await?.into_json()
    }
}
