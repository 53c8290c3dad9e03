//! Finds the keys that a revert has to write.
//!
//! A revert goes through its differences at least twice: for the preview, and to write them. The first
//! [`MAX_BUFFERED_BYTES`] stay in memory, and each pass finds the rest again, one page at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use muster_client::api::kv::{Item, MAX_PAGE, Value};
use muster_client::api::lease::{LeaseId, lock_of};
use muster_client::api::txn::{Condition, Put};
use muster_client::api::{ErrorCode, Key};
use muster_client::{Client, Entry, Error, List, ListBuilder};
use muster_common::progress::Progress;

use crate::batch::{KeyWrite, SkipReason};
use crate::commands::backups::export::MAX_CONCURRENT;
use crate::commands::configuration::apply;

/// This is enough for about 100,000 keys with small values.
pub(super) const MAX_BUFFERED_BYTES: usize = 64 << 20;

/// The state of a key that exists.
#[derive(Clone)]
pub(super) struct Version {
    pub(super) value: Bytes,
    content_type: Option<String>,
    pub(super) lease: Option<LeaseId>,
    modify_revision: u64,
}

/// A key that differs between two revisions.
#[derive(Clone)]
pub(super) struct Difference {
    pub(super) key: Key,
    pub(super) old: Option<Version>,
    pub(super) current: Option<Version>,
    /// Why the key cannot be reverted.
    pub(super) skipped: Option<SkipReason>,
}

/// Iterates over pages of differences, in key order. A clone continues from the same position.
#[derive(Clone)]
pub(super) struct Differences {
    buffered: VecDeque<Rc<[Difference]>>,
    rest: Option<Comparison>,
}

/// Merges the listings of a prefix at two revisions.
#[derive(Clone)]
struct Comparison {
    client: Client,
    /// The request for the old keys that have not been compared yet.
    remaining_old: ListBuilder,
    old: Listing,
    current: Listing,
    only_missing: bool,
}

#[derive(Clone)]
struct Listing {
    page: VecDeque<Entry>,
    rest: List,
}

impl Difference {
    /// Returns `None` if the key needs no write.
    pub(super) fn between(key: Key, old: Option<Version>, current: Option<Version>) -> Option<Self> {
        if old.as_ref().map(Version::content) == current.as_ref().map(Version::content)
            || apply::lock::is_lock_key(&key)
        {
            return None;
        }
        // Reverting the key of a lock could give that lock two holders.
        let is_lock = old.iter().chain(&current).any(|it| lock_of(key.as_bytes(), it.lease).is_some());
        Some(Self { key, old, current, skipped: is_lock.then_some(SkipReason::Lock) })
    }

    /// Returns a write of the old state, on the condition that the key has not changed since.
    pub(super) fn to_write(&self) -> KeyWrite {
        let condition = match &self.current {
            Some(current) => Condition::modify_revision(&self.key, current.modify_revision),
            None => Condition::absent(&self.key),
        };
        let put = self.old.as_ref().map(|old| Put {
            key: self.key.clone(),
            value: Some(Value(old.value.clone())),
            content_type: old.content_type.clone(),
            lease: old.lease,
            ..Put::default()
        });
        KeyWrite { key: self.key.clone(), condition: Some(condition), put }
    }

    pub(super) fn size_in_memory(&self) -> usize {
        let values: usize = self.old.iter().chain(&self.current).map(|it| it.value.len()).sum();
        size_of::<Self>() + self.key.as_bytes().len() + values
    }

    fn old_lease(&self) -> Option<LeaseId> {
        self.old.as_ref()?.lease
    }
}

impl Differences {
    /// Takes differences that are known already.
    pub(super) async fn from_list(client: &Client, mut all: Vec<Difference>) -> Result<Self, Error> {
        all.sort_by(|one, other| one.key.cmp(&other.key));
        skip_unusable_leases(client, &mut all, None).await?;
        Ok(Self { buffered: [all.into()].into(), rest: None })
    }

    /// Begins to compare the keys under `prefix` at two revisions. Returns `None` if neither has such keys.
    pub(super) async fn compare(
        client: &Client,
        prefix: &Key,
        [old, current]: [u64; 2],
        only_missing: bool,
    ) -> Result<Option<Self>, Error> {
        let list = |revision| client.list(prefix).revision(revision).page_size(MAX_PAGE);
        let remaining_old = list(old);
        let (old, current) = tokio::try_join!(Listing::start(list(old)), Listing::start(list(current)))?;
        let has_keys = !old.page.is_empty() || !current.page.is_empty();
        let rest = Some(Comparison { client: client.clone(), remaining_old, old, current, only_missing });
        Ok(has_keys.then_some(Self { buffered: VecDeque::new(), rest }))
    }

    pub(super) fn none() -> Self {
        Self { buffered: VecDeque::new(), rest: None }
    }

    pub(super) fn buffered_keys(&self) -> impl Iterator<Item = &Key> {
        self.buffered.iter().flat_map(|page| page.iter()).map(|difference| &difference.key)
    }

    /// Reads ahead, so that later passes need not compare these keys again.
    pub(super) async fn fill_buffer(&mut self) -> Result<(), Error> {
        let mut progress = Progress::for_keys("comparing", None);
        let mut bytes = 0;
        while bytes < MAX_BUFFERED_BYTES
            && let Some(page) = self.compare_next_page().await?
        {
            progress.advance(page.len());
            bytes += page.iter().map(Difference::size_in_memory).sum::<usize>();
            self.buffered.push_back(page);
        }
        Ok(())
    }

    /// Returns the next page, which may be empty, or `None` after the last page.
    pub(super) async fn next_page(&mut self) -> Result<Option<Rc<[Difference]>>, Error> {
        match self.buffered.pop_front() {
            Some(page) => Ok(Some(page)),
            None => self.compare_next_page().await,
        }
    }

    async fn compare_next_page(&mut self) -> Result<Option<Rc<[Difference]>>, Error> {
        let Some(comparison) = &mut self.rest else { return Ok(None) };
        let page = comparison.next_page().await?;
        if page.is_none() {
            self.rest = None;
        }
        Ok(page.map(Rc::from))
    }
}

impl Comparison {
    async fn next_page(&mut self) -> Result<Option<Vec<Difference>>, Error> {
        tokio::try_join!(self.old.refill(), self.current.refill())?;
        // Both listings are complete up to the end of the page that ends first.
        let ends = [self.old.page.back(), self.current.page.back()];
        let Some(end) = ends.into_iter().flatten().map(|entry| &entry.key).min().cloned() else { return Ok(None) };
        let mut page = Vec::new();
        while let Some(key) = self.first_key().filter(|key| **key <= end).cloned() {
            let (old, current) = (self.old.take_if_next(&key), self.current.take_if_next(&key));
            if current.is_none() || !self.only_missing {
                page.extend(Difference::between(key, old, current));
            }
        }
        skip_unusable_leases(&self.client, &mut page, Some(&self.remaining_old)).await?;
        self.remaining_old = self.remaining_old.clone().start_after(end);
        Ok(Some(page))
    }

    fn first_key(&self) -> Option<&Key> {
        [self.old.page.front(), self.current.page.front()].into_iter().flatten().map(|entry| &entry.key).min()
    }
}

impl Listing {
    async fn start(request: ListBuilder) -> Result<Self, Error> {
        let mut listing = Self { page: VecDeque::new(), rest: request.await? };
        listing.refill().await?;
        Ok(listing)
    }

    /// Leaves the page empty only at the end of the listing.
    async fn refill(&mut self) -> Result<(), Error> {
        while self.page.is_empty()
            && let Some(page) = self.rest.next_page().await?
        {
            self.page = page.into();
        }
        Ok(())
    }

    fn take_if_next(&mut self, key: &Key) -> Option<Version> {
        self.page.pop_front_if(|entry| entry.key == *key).map(Version::from)
    }
}

/// Marks the keys that cannot get their old lease back. `old_keys` lists the old state from the first of these keys on.
async fn skip_unusable_leases(
    client: &Client,
    page: &mut [Difference],
    old_keys: Option<&ListBuilder>,
) -> Result<(), Error> {
    let mut leases = BTreeSet::from_iter(page.iter().filter_map(Difference::old_lease));
    let mut unusable = BTreeMap::new();
    // Each key with a TTL has a lease of its own, which has usually ended. One listing finds that out for all of them.
    // If it fails, the lookups below give the answer or the error.
    if leases.len() > MAX_CONCURRENT
        && let Some(old_keys) = old_keys
        && let Ok(mut listing) = old_keys.clone().keys_only().with_ttl().await
    {
        let entries = listing.next_page().await?.unwrap_or_default();
        let ended = entries.iter().filter(|it| it.ttl.is_some_and(|ttl| ttl.is_zero())).filter_map(|it| it.lease);
        unusable.extend(ended.filter(|lease| leases.remove(lease)).map(|lease| (lease, SkipReason::LeaseEnded)));
    }
    let if_unusable = async |lease| match client.lease_info(lease, None).await {
        Ok(Some(_)) => Ok(None),
        Ok(None) => Ok(Some((lease, SkipReason::LeaseEnded))),
        Err(Error::Refused { code: ErrorCode::Forbidden, .. }) => Ok(Some((lease, SkipReason::LeaseForbidden))),
        Err(error) => Err(error),
    };
    let answers: Vec<_> = stream::iter(leases).map(if_unusable).buffer_unordered(MAX_CONCURRENT).try_collect().await?;
    unusable.extend(answers.into_iter().flatten());
    for difference in page {
        difference.skipped = difference.skipped.or_else(|| unusable.get(&difference.old_lease()?).copied());
    }
    Ok(())
}

impl Version {
    fn content(&self) -> (&Bytes, Option<&str>, Option<LeaseId>) {
        // A read of one key cannot tell the default content type from none.
        (&self.value, self.content_type.as_deref().filter(|it| *it != "application/octet-stream"), self.lease)
    }
}

impl From<Entry> for Version {
    fn from(Entry { value, content_type, lease, modify_revision, .. }: Entry) -> Self {
        Self { value, content_type, lease, modify_revision }
    }
}

impl From<Item> for Version {
    fn from(Item { value, content_type, lease, modify_revision, .. }: Item) -> Self {
        Self { value: value.unwrap_or_default().0, content_type, lease, modify_revision }
    }
}
