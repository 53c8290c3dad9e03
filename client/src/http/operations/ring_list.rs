//! Listings of the ring, with or without values.

use std::future::IntoFuture;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};

use super::read::MAX_CONCURRENT_READS;
use super::ring::{RingClient, RingEntry};
use super::write::CallFuture;
use crate::api::kv::MAX_PAGE;
use crate::api::ring::{RingItem, RingKeys};
use crate::api::{ErrorCode, Outcome};
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::target::RequestTarget;
use crate::http::transport::{Request, Response};

/// The request for a page of keys and values; await it. See [`RingClient::list`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct RingList {
    ring: RingClient,
    prefix: String,
    start_after: Option<String>,
    has_siblings: bool,
}

/// A page of keys and values.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RingPage {
    /// The entries, in byte order of the keys. A page can be short, or even empty, although further pages follow.
    pub entries: Vec<RingEntry>,
    /// The request for the next page; `None` on the last page.
    pub next: Option<RingList>,
}

impl RingClient {
    /// Lists the keys that begin with `prefix`, each with the value that [`Self::get`] would return, and its TTL. A page
    /// has up to 1,000 keys and about 2 MiB. The keys are read independently, so a listing is not a snapshot.
    ///
    /// ```no_run
    /// # async fn example(client: muster_client::Client) -> Result<(), muster_client::Error> {
    /// let mut next = Some(client.ring().list("cart/"));
    /// while let Some(request) = next {
    ///     let page = request.await?;
    ///     println!("{:?}", page.entries);
    ///     next = page.next;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Self::keys`].
    pub fn list(&self, prefix: impl Into<String>) -> RingList {
        RingList { ring: self.clone(), prefix: prefix.into(), start_after: None, has_siblings: false }
    }

    /// Returns up to 1,000 of the keys that begin with `prefix` and have a value, after `start_after`. For the next
    /// page, pass [`RingKeys::next`].
    ///
    /// # Errors
    /// - [`ErrorCode::TooFewCopies`] if a part of the ring has no quorum. [`Self::partial_keys`] lists the rest.
    /// - [`ErrorCode::BadRequest`] if the prefix is longer than a key.
    /// - The [common errors](Error#common-errors).
    pub async fn keys(&self, prefix: impl Into<String>, start_after: Option<&str>) -> Result<RingKeys, Error> {
        let response = self.send_listing(listing_target(&prefix.into(), start_after)).await?;
        let endpoint = response.endpoint.clone();
        let page: RingKeys = response.into_json()?;
        if page.complete {
            return Ok(page);
        }
        // A node of release 5.0 returns a partial page unasked.
        Err(Error::Refused {
            code: ErrorCode::TooFewCopies,
            message: "too few owners of some of the ring's slots responded".to_owned(),
            outcome: Outcome::NotApplied,
            endpoint,
            retry_after: None,
            can_read_locally: false,
            was_applied: false,
        })
    }

    /// Like [`Self::keys`], but returns a page even if a part of the ring has no quorum. Unless the page is
    /// [complete](RingKeys::complete), it may omit keys or include deleted ones.
    ///
    /// # Errors
    /// [`ErrorCode::BadRequest`] if the prefix is longer than a key, and the [common errors](Error#common-errors).
    pub async fn partial_keys(&self, prefix: impl Into<String>, start_after: Option<&str>) -> Result<RingKeys, Error> {
        let target = listing_target(&prefix.into(), start_after);
        match self.send_listing(target.clone().with_query("partial", true)).await.and_then(Response::into_json) {
            // A node of release 5.0 rejects the parameter, and does not need it.
            Err(error) if error.code() == Some(ErrorCode::BadRequest) => self.send_listing(target).await?.into_json(),
            page => page,
        }
    }

    async fn send_listing(&self, target: RequestTarget) -> Result<Response, Error> {
        let request = Request { waits_for_quorum: false, ..Request::get(target.into_string()) };
        self.client.send_with_retries(&request, Destination::Any, None).await
    }
}

impl RingList {
    /// Starts after this key.
    pub fn start_after(mut self, key: impl Into<String>) -> Self {
        self.start_after = Some(key.into());
        self
    }

    /// Lists all concurrent values. The entry of a key is then followed by its other values and deletes, latest first, in
    /// the same page. Their context covers them all.
    pub fn siblings(mut self) -> Self {
        self.has_siblings = true;
        self
    }

    async fn send(self) -> Result<RingPage, Error> {
        let target = listing_target(&self.prefix, self.start_after.as_deref())
            .with_query("with_values", true)
            .with_optional_query("siblings", self.has_siblings.then_some("all"));
        let response = match self.ring.send_listing(target).await {
            // A node of release 5.0 rejects the parameters.
            Err(error) if error.code() == Some(ErrorCode::BadRequest) => return self.read_keys_one_by_one().await,
            response => response?,
        };
        let RingKeys { items: Some(items), next, .. } = response.parse_json(false)? else {
            return Err(response.invalid_response_error(false, "the values are missing".to_owned()));
        };
        let mut entries = Vec::with_capacity(items.len());
        for RingItem { key, value, content_type, ttl_ms, context, siblings, others, .. } in items {
            let (value, ttl) = (value.map(|value| value.0), ttl_ms.map(Duration::from_millis));
            let latest = RingEntry { key, value, content_type, ttl, siblings, context: context.parse()? };
            let others = Vec::from_iter(others.into_iter().map(|sibling| latest.with_sibling(sibling)));
            entries.push(latest);
            entries.extend(others);
        }
        Ok(RingPage { entries, next: next.map(|key| self.start_after(key)) })
    }

    /// Builds the page from a page of keys and a read of each key.
    async fn read_keys_one_by_one(self) -> Result<RingPage, Error> {
        /// A page ends with the key that takes its values to this size.
        const PAGE_BYTES: usize = 2 << 20;
        let RingKeys { keys, mut next, .. } = self.ring.keys(&self.prefix, self.start_after.as_deref()).await?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let mut reads = stream::iter(keys).map(|key| self.read_key(key)).buffered(MAX_CONCURRENT_READS);
        while let Some(of_key) = reads.try_next().await? {
            bytes += of_key.iter().flat_map(|entry| &entry.value).map(|value| value.len()).sum::<usize>();
            entries.extend(of_key);
            if bytes >= PAGE_BYTES {
                next = entries.last().map(|entry| entry.key.clone());
                break;
            }
        }
        Ok(RingPage { entries, next: next.map(|key| self.clone().start_after(key)) })
    }

    /// Returns the entries of one key, or none if it has been deleted since it was listed.
    async fn read_key(&self, key: String) -> Result<Vec<RingEntry>, Error> {
        let mut all = self.ring.get(&key).siblings().await?;
        let Some(latest) = all.iter().position(|entry| entry.value.is_some()) else { return Ok(Vec::new()) };
        all[..=latest].rotate_right(1);
        if self.has_siblings || all.len() == 1 {
            return Ok(all);
        }
        // The context must not cover the values that the caller does not get.
        let shown = RingEntry { ttl: all[0].ttl, ..self.ring.get(key).await? };
        Ok(Vec::from_iter(shown.value.is_some().then_some(shown)))
    }
}

impl IntoFuture for RingList {
    type Output = Result<RingPage, Error>;
    type IntoFuture = CallFuture<RingPage>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

fn listing_target(prefix: &str, start_after: Option<&str>) -> RequestTarget {
    RequestTarget::new("/d")
        .with_query("prefix", prefix)
        .with_optional_query("start_after", start_after)
        .with_query("limit", MAX_PAGE)
}

#[cfg(test)]
mod tests {
    use muster_test_support::stand_in::{StandIn, error, ring};

    use super::*;
    use crate::Client;

    fn client(node: &StandIn) -> RingClient {
        Client::builder().discovery(false).endpoint(&node.address).build().unwrap().ring()
    }

    #[tokio::test]
    async fn a_node_that_lacks_the_parameter_gives_a_partial_page_only_on_request() {
        let node = StandIn::start(|request| match request.target.contains("partial") {
            true => error(400, "bad_request", "null"),
            false => ring(200, 1, r#"{"keys":["a"],"next":null,"complete":false,"missing_slots":[7]}"#),
        })
        .await;
        let client = client(&node);
        assert_eq!(client.keys("", None).await.unwrap_err().code(), Some(ErrorCode::TooFewCopies));
        assert_eq!(client.partial_keys("", None).await.unwrap().keys, ["a"]);
    }

    #[tokio::test]
    async fn a_node_that_lists_no_values_is_asked_for_each_key() {
        let versions = r#"{"deleted":true,"content_type":null},{"text":"red","content_type":null,"ttl_ms":5000}"#;
        let node = StandIn::start(move |request| match &request.target {
            target if target.contains("with_values") => error(400, "bad_request", "null"),
            target if target.starts_with("/d/a?") => {
                ring(200, 2, &format!(r#"{{"context":"seen","siblings":[{versions}]}}"#))
            }
            target if target.starts_with("/d/deleted?") => ring(404, 1, "{}"),
            _ => ring(200, 1, r#"{"keys":["a","deleted"],"next":null,"complete":true,"missing_slots":[]}"#),
        })
        .await;
        let page = client(&node).list("").siblings().await.unwrap();
        let listed = Vec::from_iter(page.entries.iter().map(|entry| (&*entry.key, entry.value.as_deref(), entry.ttl)));
        assert_eq!(listed, [("a", Some(&b"red"[..]), Some(Duration::from_secs(5))), ("a", None, None)]);
        assert!(page.next.is_none());
    }
}
