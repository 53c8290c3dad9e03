//! Reading the state.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use muster_client::api::kv::MAX_PAGE_BYTES;
use muster_ring::Layout;

use super::StateError;
use super::cache::Cache;
use super::engine::Snapshot;
use super::generation::Generation;
use super::rows::{self, APPLIED, Applied, CONFIGURATION, KEY, LAYOUT};
use crate::kv::{Page, PageQuery, Versioned};

/// One row as it is.
pub(super) fn row(generation: &Generation, row: &[u8]) -> Result<Option<Bytes>, StateError> {
    generation.engine()?.get(row)
}

/// A key's value. Asks the cache first and takes the generation after that. So no row of a replaced generation enters
/// the cache.
pub(super) fn get(
    cache: &Cache,
    generation: impl Fn() -> Arc<Generation>,
    key: &str,
) -> Result<Option<Versioned>, StateError> {
    let found = cache.get_or_read(key.as_bytes(), || row(&generation(), &rows::row(KEY, key)))?;
    found.map(|row| rows::parse_row(&row).ok_or_else(|| unreadable(&generation(), key))).transpose()
}

/// How far the log was applied.
pub(in crate::storage) fn applied(generation: &Generation) -> Result<Applied, StateError> {
    match row(generation, APPLIED)? {
        Some(value) => rows::parse_applied(&value).ok_or_else(|| unreadable(generation, "applied")),
        None => Ok(Applied::default()),
    }
}

/// The replicated configuration.
pub(super) fn configuration(generation: &Generation) -> Result<BTreeMap<String, String>, StateError> {
    let mut configuration = BTreeMap::new();
    for row in generation.engine()?.snapshot().prefix(&[CONFIGURATION]) {
        let (name, value) = row?;
        let text =
            |bytes: &[u8]| std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| unreadable(generation, "config"));
        configuration.insert(text(name.get(1..).unwrap_or_default())?, text(&value)?);
    }
    Ok(configuration)
}

/// The layout of the ring.
pub(super) fn layout(generation: &Generation) -> Result<Layout, StateError> {
    match row(generation, LAYOUT)? {
        Some(value) => postcard::from_bytes(&value).map_err(|_| unreadable(generation, "layout")),
        None => Ok(Layout::default()),
    }
}

/// A key's value and its revision, from one snapshot.
pub(super) fn get_at(generation: &Generation, key: &str) -> Result<(Option<Versioned>, u64), StateError> {
    let (snapshot, applied) = snapshot(generation)?;
    let revision = applied.revision_read();
    if applied.hides(key) {
        return Ok((None, revision));
    }
    let found = snapshot.get(&rows::row(KEY, key))?;
    let parse = |row| rows::parse_row(&row).ok_or_else(|| unreadable(generation, key));
    Ok((found.map(parse).transpose()?, revision))
}

/// A snapshot, and its position in the log.
fn snapshot(generation: &Generation) -> Result<(Snapshot, Applied), StateError> {
    let snapshot = generation.engine()?.snapshot();
    let applied = snapshot.get(APPLIED)?;
    let parse = |value: Bytes| rows::parse_applied(&value).ok_or_else(|| unreadable(generation, "applied"));
    Ok((snapshot, applied.map(parse).transpose()?.unwrap_or_default()))
}

/// A page of keys and its revision, from one snapshot.
pub(super) fn page(generation: &Generation, query: &PageQuery) -> Result<(Page, u64), StateError> {
    let (snapshot, applied) = snapshot(generation)?;
    let prefix = rows::row(KEY, &query.prefix);
    let from = match &query.start_after {
        Some(after) if *after >= query.prefix => Bound::Excluded(rows::row(KEY, after)),
        Some(_) | None => Bound::Included(prefix.clone()),
    };
    let mut page = Page::default();
    let mut bytes = 0;
    for row in snapshot.range((from.as_ref().map(Vec::as_slice), Bound::Unbounded)) {
        let (row, value) = row?;
        if !row.starts_with(&prefix) {
            break;
        }
        let key = std::str::from_utf8(&row[1..]).map_err(|_| unreadable(generation, "a key"))?;
        if applied.hides(key) {
            continue;
        }
        let versioned = rows::parse_value(&value, query.keys_only).ok_or_else(|| unreadable(generation, key))?;
        bytes += key.len() + versioned.value.len();
        if page.items.len() == query.limit || (bytes > MAX_PAGE_BYTES && !page.items.is_empty()) {
            page.more = true;
            break;
        }
        page.items.push((key.to_owned(), versioned));
    }
    Ok((page, applied.revision_read()))
}

fn unreadable(generation: &Generation, what: &str) -> StateError {
    StateError(format!("{}: the row of {what:?} cannot be read; {}", generation.dir.display(), super::REPLACE))
}
