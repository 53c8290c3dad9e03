//! Atomic updates: increments, and the compare-and-swap loop.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use reqwest::Method;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::read::Entry;
use super::write::{CallFuture, Put, WriteBuilder};
use crate::api::kv::{Consistency, IncrementResponse, PutResponse};
use crate::api::quantity::Span;
use crate::api::{FailureKind, Key, Outcome};
use crate::http::client::{Client, FOREVER};
use crate::http::error::{Error, FailedAttempt};
use crate::http::routing::retry::backoff_delay;

/// A lock for each key that the client is updating, so that its own updates do not make each other start over.
#[derive(Debug, Default)]
pub(crate) struct UpdateGates(Mutex<HashMap<Key, Weak<AsyncMutex<()>>>>);

impl UpdateGates {
    fn gate(&self, key: &Key) -> Arc<AsyncMutex<()>> {
        let mut gates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Forget the finished updates before the table grows.
        if gates.len() == gates.capacity() {
            gates.retain(|_, gate| gate.strong_count() > 0);
        }
        let gate = gates.get(key).and_then(Weak::upgrade).unwrap_or_default();
        gates.insert(key.clone(), Arc::downgrade(&gate));
        gate
    }
}

/// An atomic update of a key; await it. See [`Client::update`].
#[derive(Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Update<'a, F> {
    client: &'a Client,
    key: Key,
    ttl: Option<Duration>,
    function: F,
}

/// An increment; await it for the sum. See [`Client::increment`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Increment {
    pub(super) write: WriteBuilder,
}

impl<F> Update<'_, F> {
    /// Creates the key with this TTL if it is absent, or expires during the call. An existing key keeps its expiry.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }
}

impl<'a, V, F> IntoFuture for Update<'a, F>
where
    V: Into<Vec<u8>> + Send + 'a,
    F: FnMut(Option<&Entry>) -> Result<V, Error> + Send + 'a,
{
    type Output = Result<PutResponse, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.client.compare_and_swap(self.key, self.ttl, self.function))
    }
}

impl Increment {
    /// Gives the key this TTL unless it already has a TTL or a lease, as for one window of a rate limiter.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.write.add_query_param("ttl", Span(ttl));
        self
    }
}

impl IntoFuture for Increment {
    type Output = Result<i64, Error>;
    type IntoFuture = CallFuture<i64>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { self.write.send().await?.parse_json(true).map(|IncrementResponse { sum, .. }| sum) })
    }
}

impl Client {
    /// Replaces a key's value with the result of `function`, atomically. The key keeps its expiry and its content type.
    ///
    /// `function` takes the current entry, or `None` if the key is absent. If another client writes the key first, the
    /// update starts over after a pause, so `function` should have no side effects. A write whose outcome is unknown
    /// ends the update. The updates of a key by this client and its clones run one at a time.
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
    /// - [`Error::ConditionFailed`] if other clients kept changing the key for the client's whole timeout, or
    ///   if the key had a TTL or a lease and vanished during the call. See [`Update::ttl`].
    /// - The errors of [`Self::put`].
    pub fn update<V, F>(&self, key: impl Into<Key>, function: F) -> Update<'_, F>
    where
        V: Into<Vec<u8>>,
        F: FnMut(Option<&Entry>) -> Result<V, Error>,
    {
        Update { client: self, key: key.into(), ttl: None, function }
    }

    /// Adds `by` to the decimal integer in a key, and returns the sum. An absent key counts as 0, and an existing key
    /// keeps its expiry and its content type.
    ///
    /// The cluster does the addition, so concurrent increments do not conflict.
    ///
    /// # Errors
    /// As for [`Self::put`], and [`Error::InvalidValue`] if the value or the sum is not a signed 64-bit integer.
    pub fn increment(&self, key: impl Into<Key>, by: i64) -> Increment {
        let mut write = WriteBuilder::for_key(self, Method::POST, "increment", key.into(), Bytes::new());
        write.add_query_param("by", by);
        Increment { write }
    }

    async fn compare_and_swap<V: Into<Vec<u8>>>(
        &self,
        key: Key,
        ttl: Option<Duration>,
        mut function: impl FnMut(Option<&Entry>) -> Result<V, Error>,
    ) -> Result<PutResponse, Error> {
        let key = Key::new(key)?;
        let timeout = self.shared.settings.timeout.min(FOREVER);
        let deadline = Instant::now() + timeout;
        // A round with too little time would turn a clean failure into an unknown outcome.
        let last_start = deadline - (timeout / 4).min(Duration::from_secs(1));
        let gate = self.shared.update_gates.gate(&key);
        let Ok(_permit) = timeout_at(last_start, gate.lock()).await else {
            let reason = format!("timed out waiting for this client's other updates of `{key}`");
            let attempt = FailedAttempt::new(self.endpoints().join(", "), reason, FailureKind::Timeout);
            return Err(Error::NoResponse { outcome: Outcome::NotApplied, tried: vec![attempt] });
        };
        let mut failures = 0;
        let mut expires = false;
        loop {
            let entry = self.get(&key).consistency(Consistency::Linearizable).timeout(time_until(deadline)).await?;
            if entry.is_none() && expires && ttl.is_none() {
                return Err(Error::ConditionFailed { current: None });
            }
            expires = entry.as_ref().is_some_and(|entry| entry.lease.is_some());
            let put = self.put(&key, function(entry.as_ref())?).timeout(time_until(deadline));
            let pause = backoff_delay(failures, rand::random(), None, Duration::ZERO);
            match if_unchanged(put, entry, ttl).await {
                Err(Error::ConditionFailed { .. }) if Instant::now() + pause < last_start => sleep(pause).await,
                result => return result,
            }
            failures += 1;
        }
    }
}

/// Makes `put` replace only the value of `entry`, or create the key with `ttl` if there is no entry.
fn if_unchanged(mut put: Put, entry: Option<Entry>, ttl: Option<Duration>) -> Put {
    let entry = match (entry, ttl) {
        (None, None) => return put.if_absent(),
        (None, Some(ttl)) => return put.if_absent().ttl(ttl),
        (Some(entry), _) => entry,
    };
    if let Some(content_type) = entry.content_type {
        put = put.content_type(content_type);
    }
    if entry.lease.is_some() {
        put = put.keep_ttl();
    }
    put.if_revision(entry.modify_revision)
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
