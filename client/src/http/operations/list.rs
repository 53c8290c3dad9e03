//! Listings, which the client fetches page by page.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::Stream;
use futures_util::stream::try_unfold;

use super::read::{Entry, Freshness, ReadInfo, read_options};
use crate::api::kv::{Item, Page};
use crate::api::{Key, header};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::Request;
use crate::http::transport::target::Target;

/// A listing in byte order of the keys. All pages show the revision of the first, so the listing is one consistent
/// snapshot. The client keeps one page in memory.
///
/// Until a new or restored cluster has begun its history, later pages may show a later state.
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until a page is asked for"]
pub struct List {
    client: Client,
    prefix: Key,
    revision: Option<u64>,
    keys_only: bool,
    freshness: Freshness,
    page_size: Option<usize>,
    timeout: Option<Duration>,
    next: Next,
    /// The entries of the last fetched page that have not been returned yet.
    rest: VecDeque<Entry>,
}

#[derive(Debug, Clone)]
enum Next {
    First,
    After(Key),
    Done,
}

read_options!(List);

impl Client {
    /// Lists the keys that start with `prefix`, or all keys if it is empty.
    pub fn list(&self, prefix: impl Into<Key>) -> List {
        List {
            client: self.clone(),
            prefix: prefix.into(),
            revision: None,
            keys_only: false,
            freshness: Freshness::default(),
            page_size: None,
            timeout: None,
            next: Next::First,
            rest: VecDeque::new(),
        }
    }
}

impl List {
    /// Omits the values.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Starts after this key.
    pub fn start_after(mut self, key: impl Into<Key>) -> Self {
        self.next = Next::After(key.into());
        self
    }

    /// Sets the number of keys for each page, 1 to 1,000. Default: 100.
    pub fn page_size(mut self, keys: usize) -> Self {
        self.page_size = Some(keys);
        self
    }

    /// Returns the next page, or `None` after the last. After an error, the call may be repeated.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        if !self.rest.is_empty() {
            return Ok(Some(self.rest.drain(..).collect()));
        }
        let after = match &self.next {
            Next::First => None,
            Next::After(key) => Some(key),
            Next::Done => return Ok(None),
        };
        let target = Target::new("/kv")
            .query_bytes("prefix", Some(self.prefix.as_bytes()).filter(|prefix| !prefix.is_empty()))
            .query_bytes("start_after", after)
            .query_if("revision", self.revision)
            .query_if("keys_only", self.keys_only.then_some(true))
            .query_if("limit", self.page_size);
        let target = self.freshness.add_to_query(target, &self.client);
        let request = Request { waits: true, ..Request::get(target.into_string()) };
        let response = self.client.call(&request, self.freshness.destination(), self.timeout).await?;
        let read = ReadInfo::from_response(&response);
        let has_history = response.header_text(header::OLDEST_REVISION).is_some();
        let page: Page = response.into_json()?;
        self.client.observe_revision(Some(page.revision));
        if has_history {
            // Read the remaining pages at this page's revision. Every node has the same keys at that revision, so those
            // reads need no freshness check.
            self.revision = Some(page.revision);
            self.freshness = Freshness::default();
        }
        self.next = page.next.map_or(Next::Done, Next::After);
        Ok(Some(
            page.items
                .into_iter()
                .map(|item| entry_from_item(item, ReadInfo { revision: page.revision, ..read }))
                .collect(),
        ))
    }

    /// Returns the next entry, or `None` after the last.
    #[allow(clippy::should_implement_trait, reason = "an asynchronous method cannot implement it")]
    pub async fn next(&mut self) -> Result<Option<Entry>, Error> {
        while self.rest.is_empty() {
            match self.next_page().await? {
                Some(page) => self.rest = page.into(),
                None => return Ok(None),
            }
        }
        Ok(self.rest.pop_front())
    }

    /// Turns the listing into a stream, which ends with the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Entry, Error>> + Send {
        try_unfold(self, async |mut list| Ok(list.next().await?.map(|entry| (entry, list))))
    }
}

fn entry_from_item(item: Item, read: ReadInfo) -> Entry {
    let Item { key, value, content_type, create_revision, modify_revision, version, lease } = item;
    Entry {
        key,
        value: value.unwrap_or_default().0,
        content_type,
        create_revision,
        modify_revision,
        version,
        lease,
        read,
    }
}
