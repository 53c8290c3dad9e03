//! The compare-and-swap loop.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use super::list::entry_from_item;
use super::read::{Entry, ReadInfo};
use crate::api::kv::PutResponse;
use crate::api::txn::{Operation, OperationResult};
use crate::api::{ErrorCode, Key, Outcome};
use crate::http::client::{Client, FOREVER};
use crate::http::error::Error;
use crate::http::routing::retry::backoff_delay;

/// The shortest TTL that a node accepts.
const MIN_TTL: Duration = Duration::from_secs(1);

impl Client {
    /// Replaces a key's value with the result of `function`, atomically. The key keeps its lease and its content type.
    ///
    /// `function` takes the current entry, or `None` if the key is absent. If another client writes the key first, the
    /// update starts over after a pause, so `function` should have no side effects. A write whose outcome is unknown
    /// ends the update.
    ///
    /// A key with a TTL keeps the rest of it, plus the duration of a request. In its last second, the update waits for
    /// the key to expire, and then creates it again without a TTL.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// client.update("tags", |entry| match entry {
    ///     Some(entry) => Ok(format!("{},new", entry.text()?)),
    ///     None => Ok("new".to_owned()),
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - An error of `function`, such as [`Error::InvalidValue`]. Nothing was written.
    /// - [`Error::ConditionFailed`] if other clients kept changing the key for the client's whole timeout.
    /// - The errors of [`Self::put`].
    pub async fn update<V: Into<Vec<u8>>>(
        &self,
        key: impl Into<Key>,
        mut function: impl FnMut(Option<&Entry>) -> Result<V, Error>,
    ) -> Result<PutResponse, Error> {
        let key = Key::new(key)?;
        let timeout = self.shared.settings.timeout.min(FOREVER);
        let deadline = Instant::now() + timeout;
        // A round with too little time would turn a clean failure into an unknown outcome.
        let last_start = deadline - (timeout / 4).min(Duration::from_secs(1));
        let mut failures = 0;
        loop {
            let entry = self.read_for_update(&key, deadline).await?;
            let value = function(entry.as_ref())?.into();
            let error = match self.write_if_unchanged(&key, entry, value, deadline).await {
                Ok(written) => return Ok(written),
                Err(error) => error,
            };
            // `NotFound` means that the key's lease has just ended.
            let has_changed = matches!(error.code(), Some(ErrorCode::ConditionFailed | ErrorCode::NotFound));
            let pause = backoff_delay(failures, rand::random(), None, Duration::ZERO);
            if !has_changed || error.outcome() == Outcome::Unknown || Instant::now() + pause >= last_start {
                return Err(error);
            }
            sleep(pause).await;
            failures += 1;
        }
    }

    /// Adds `by` to the decimal integer in a key, and returns the sum. An absent key counts as 0.
    ///
    /// # Errors
    /// As for [`Self::update`], and [`Error::InvalidValue`] if the value or the sum is not a signed 64-bit integer.
    pub async fn increment(&self, key: impl Into<Key>, by: i64) -> Result<i64, Error> {
        let key = key.into();
        let mut sum = 0;
        let add = |entry: Option<&Entry>| {
            let current = entry.map_or(Some(0), |entry| entry.text().ok()?.trim().parse::<i64>().ok());
            let invalid = || Error::InvalidValue(format!("the value of `{key}` plus {by} is not a 64-bit integer"));
            sum = current.and_then(|current| current.checked_add(by)).ok_or_else(invalid)?;
            Ok(sum.to_string())
        };
        self.update(&key, add).await?;
        Ok(sum)
    }

    /// Reads through a transaction, which unlike `get` tells a key without a content type from one with the default.
    async fn read_for_update(&self, key: &Key, deadline: Instant) -> Result<Option<Entry>, Error> {
        let mut read = self.txn().then(Operation::get(key)).timeout(time_until(deadline)).await?;
        let Some(OperationResult::Get(Some(item))) = read.results.pop() else { return Ok(None) };
        Ok(Some(entry_from_item(item, ReadInfo { revision: read.revision, ..ReadInfo::default() })))
    }

    async fn write_if_unchanged(
        &self,
        key: &Key,
        entry: Option<Entry>,
        value: Vec<u8>,
        deadline: Instant,
    ) -> Result<PutResponse, Error> {
        let mut put = self.put(key, value).timeout(time_until(deadline));
        let Some(entry) = entry else { return put.if_absent().await };
        put = put.if_revision(entry.modify_revision);
        if let Some(content_type) = entry.content_type {
            put = put.content_type(content_type);
        }
        let Some(lease) = entry.lease else { return put.await };
        // A key that was written with a TTL has a private lease, and a put that names it gets a conflict. Without an
        // idempotency key, the client would take that conflict for a rejected session.
        match put.clone().lease(lease).idempotency_key(Uuid::new_v4()).await {
            Err(error) if error.code() == Some(ErrorCode::Conflict) && error.outcome() == Outcome::NotApplied => {}
            result => return result,
        }
        let lookup_deadline = Instant::now() + time_until(deadline) / 2;
        let info = timeout_at(lookup_deadline, self.lease_info(lease, None)).await.unwrap_or(Ok(None))?;
        match info.map(|info| Duration::from_millis(info.remaining_ms)) {
            Some(ttl) if ttl >= MIN_TTL => put.ttl(ttl).timeout(time_until(deadline)).await,
            Some(_) | None => Err(Error::ConditionFailed { current: Some(entry.modify_revision) }),
        }
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
