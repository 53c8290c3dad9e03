//! Listings, which the client fetches page by page.

use std::collections::VecDeque;
use std::future::{IntoFuture, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use uuid::Uuid;

use super::read::{Entry, Freshness, ReadInfo, read_options, unless_default};
use super::write::CallFuture;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::Key;
use crate::api::kv::{Consistency, Item, MAX_PAGE, Page};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::target::RequestTarget;

/// The options of a listing; await it to fetch the first page. See [`Client::list`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct ListBuilder {
    client: Client,
    prefix: Key,
    delimiter: Option<Key>,
    start_after: Option<Key>,
    keys_only: bool,
    with_ttl: bool,
    freshness: Freshness,
    page_size: usize,
    /// The cluster of the earlier pages. Their revision means another state in its successor.
    cluster: Option<Uuid>,
    timeout: Option<Duration>,
}

/// A [`Stream`] of entries in byte order of the keys. All pages are read at the revision of the first page, so the listing is
/// one consistent snapshot. The client keeps one page in memory. After an error, polling it again repeats the request.
pub struct List {
    revision: u64,
    /// The entries of the last fetched page that have not been returned yet.
    rest: VecDeque<Entry>,
    /// True until the caller first reads from the listing. It makes `next_page` return the first page even if that page
    /// is empty.
    is_at_start: bool,
    /// The request for the following page; `None` after the last page.
    next_request: Option<ListBuilder>,
    /// That request, while it is in flight.
    pending: Option<CallFuture<List>>,
}

read_options!(ListBuilder);

impl Client {
    /// Lists the keys that start with `prefix`, or all keys if it is empty. Awaiting the result fetches the first page,
    /// and returns a [`List`].
    ///
    /// # Errors
    /// - [`Error::Compacted`] if the history no longer has [`ListBuilder::revision`].
    /// - [`ErrorCode::BadRequest`] for a future revision, an invalid page size, or a prefix that is longer than a key.
    /// - The [common errors](Error#common-errors).
    pub fn list(&self, prefix: impl Into<Key>) -> ListBuilder {
        ListBuilder {
            client: self.clone(),
            prefix: prefix.into(),
            delimiter: None,
            start_after: None,
            keys_only: false,
            with_ttl: false,
            freshness: Freshness::default(),
            page_size: MAX_PAGE,
            cluster: None,
            timeout: None,
        }
    }
}

impl ListBuilder {
    /// Omits the values.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Lists one level, like a directory. Keys that contain `delimiter` after the prefix are replaced by one entry for
    /// their common prefix, which ends with the delimiter and has [`Entry::is_prefix`] set.
    pub fn delimiter(mut self, delimiter: impl Into<Key>) -> Self {
        self.delimiter = Some(delimiter.into());
        self
    }

    /// Starts after this key.
    pub fn start_after(mut self, key: impl Into<Key>) -> Self {
        self.start_after = Some(key.into());
        self
    }

    /// Sets the number of keys for each page, 1 to 1,000. Default: 1,000. A page also ends once it has 4 MiB.
    pub fn page_size(mut self, keys: usize) -> Self {
        self.page_size = keys;
        self
    }

    /// Fetches one page, and returns a listing that begins with it.
    async fn fetch_page(mut self) -> Result<List, Error> {
        let target = RequestTarget::new("/kv")
            .with_query_bytes("prefix", Some(self.prefix.as_bytes()).filter(|prefix| !prefix.is_empty()))
            .with_query_bytes("delimiter", self.delimiter.as_ref())
            .with_query_bytes("start_after", self.start_after.as_ref())
            .with_optional_query("keys_only", self.keys_only.then_some(true))
            .with_query("limit", self.page_size);
        self.client.check_cluster_not_replaced(&mut self.cluster)?;
        let (response, lacks_ttls) =
            self.client.read_keys_and_ttls(target, self.with_ttl, self.freshness, self.timeout).await?;
        self.client.check_cluster_not_replaced(&mut self.cluster)?;
        let read = ReadInfo::from_response(&response);
        let Page { revision, items, prefixes, next, .. } = response.into_json()?;
        self.client.observe_revision(Some(revision));
        // Read the remaining pages at this page's revision. Every node has the same keys there, so that needs no quorum.
        self.freshness = Freshness { revision: Some(revision), ..Freshness::LOCAL };
        let to_entry = |item| entry_from_item(item, ReadInfo { revision, ..read });
        let mut rest: VecDeque<Entry> = items.into_iter().map(to_entry).collect();
        if lacks_ttls {
            self.client.look_up_ttls(rest.make_contiguous()).await?;
        }
        if let Some(prefixes) = prefixes {
            rest.extend(prefixes.into_iter().map(|key| Entry { key, is_prefix: true, ..to_entry(Item::default()) }));
            rest.make_contiguous().sort_by(|left, right| left.key.as_bytes().cmp(right.key.as_bytes()));
        }
        Ok(List {
            revision,
            rest,
            is_at_start: true,
            pending: None,
            next_request: next.map(|key| self.start_after(key)),
        })
    }
}

impl IntoFuture for ListBuilder {
    type Output = Result<List, Error>;
    type IntoFuture = CallFuture<List>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.fetch_page())
    }
}

impl List {
    /// Returns the revision of the snapshot. To follow the keys without a gap, watch them from the next revision.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the next page, or `None` after the last. After an error, the call may be repeated.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the history has dropped the revision of the snapshot meanwhile, and the
    /// [common errors](Error#common-errors).
    pub async fn next_page(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        if self.rest.is_empty() && !self.is_at_start && !poll_fn(|cx| self.poll_next_page(cx)).await? {
            return Ok(None);
        }
        self.is_at_start = false;
        Ok(Some(self.rest.drain(..).collect()))
    }

    /// Fetches the next page into `rest`. Returns false if there is none.
    fn poll_next_page(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, Error>> {
        let Some(request) = &self.next_request else { return Poll::Ready(Ok(false)) };
        let fetched = ready!(self.pending.get_or_insert_with(|| request.clone().into_future()).as_mut().poll(cx));
        self.pending = None;
        List { rest: self.rest, next_request: self.next_request, .. } = fetched?;
        Poll::Ready(Ok(true))
    }
}

impl Stream for List {
    type Item = Result<Entry, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.is_at_start = false;
        while self.rest.is_empty() && ready!(self.poll_next_page(cx))? {}
        Poll::Ready(self.rest.pop_front().map(Ok))
    }
}

impl Clone for List {
    fn clone(&self) -> Self {
        Self { rest: self.rest.clone(), next_request: self.next_request.clone(), pending: None, ..*self }
    }
}

impl std::fmt::Debug for List {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("List").field("revision", &self.revision).finish_non_exhaustive()
    }
}

pub(super) fn entry_from_item(item: Item, read: ReadInfo) -> Entry {
    let Item { key, value, content_type, create_revision, modify_revision, version, lease, ttl_ms, .. } = item;
    Entry {
        key,
        value: value.unwrap_or_default().0,
        content_type: unless_default(content_type),
        create_revision,
        modify_revision,
        version,
        lease,
        ttl: ttl_ms.map(Duration::from_millis),
        is_prefix: false,
        read,
    }
}
