//! Reads a page of a listing, either of all keys or of one level.
//!
//! ```text
//! keys        a/1   a/b/1   a/b/2 ... a/b/9   a/c
//! level a/    a/1   a/b/ ──────── seek ─────> a/c
//! ```

use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use muster_api::kv::MAX_PAGE_BYTES;

use super::versions::VersionReader;
use super::{KeyRow, Reader, RevisionView};
use crate::model::kv::keys::Span;
use crate::model::{Keys, Page, PageQuery, ReadError};
use crate::rows;
use crate::rows::KEY;

/// For a [`ScanBudget`](super::ScanBudget), a seek counts as this many bytes, which is about one block of a table.
const SEEK_BYTES: usize = 4 << 10;

impl Reader {
    /// Reads a page of keys.
    pub fn read_page(&self, query: &PageQuery) -> Result<Page, ReadError> {
        self.view_at_revision(query.revision)?.read_page(query)
    }

    /// Reads a page of one level, as S3 does. Keys that contain `delimiter` after the query's prefix are replaced by
    /// their *common prefix*, which ends with the first such delimiter. For `limit` and `start_after`, a common prefix
    /// counts as a key. An empty delimiter matches nothing.
    pub fn read_level(&self, query: &PageQuery, delimiter: &[u8]) -> Result<Page, ReadError> {
        let view = self.view_at_revision(query.revision)?;
        let prefix_len = query.keys.common_prefix().len();
        let after = query.start_after.as_deref();
        let mut page = PageBuilder::new(query, view.newest);
        let mut versions = VersionReader::new(self, Some(&query.keys), view.newest);
        let mut rest = Span::from_keys(&query.keys);
        // This walks the key counters of the whole range, so don't repeat it for each seek.
        let mut ranges = self.find_row_ranges_to_scan(&query.keys, after)?;
        while !rest.is_empty() {
            // Add keys until one of them has a common prefix.
            let mut found = None;
            view.scan_candidates_in(&ranges, &rest.clone().into(), after, |key, latest| {
                let Some(prefix) = find_common_prefix(key, prefix_len, delimiter) else {
                    let added = versions.visit_version(key, latest, view.newest, |row| page.add_key(row))?;
                    return Ok(added.unwrap_or(Continue(())));
                };
                if !versions.existed(key, latest, view.newest)? {
                    return Ok(Continue(()));
                }
                found = Some(Bytes::copy_from_slice(prefix));
                Ok(Break(()))
            })?;
            let Some(prefix) = found else { break };
            if Some(&prefix[..]) > after && page.add_prefix(prefix.clone()).is_break() {
                break;
            }
            self.held.add(prefix.len())?;

            // Skip the other keys with that prefix.
            let Some(next) = Span::from_keys(&Keys::Prefix(prefix)).end else { break };
            self.budget.consume_bytes(SEEK_BYTES)?;
            let next_row = rows::row_name(KEY, &next);
            ranges.retain(|range| range.end > next_row);
            if let Some(first) = ranges.first_mut().filter(|first| first.start < next_row) {
                first.start = next_row;
            }
            rest.start = next;
        }
        Ok(page.page)
    }
}

impl RevisionView<'_> {
    pub(super) fn read_page(&self, query: &PageQuery) -> Result<Page, ReadError> {
        let mut page = PageBuilder::new(query, self.newest);
        self.scan(&query.keys, query.start_after.as_deref(), |row| page.add_key(row))?;
        Ok(page.page)
    }
}

/// Fills a page up to its limits. Its methods return `Break` for the first entry that does not fit.
struct PageBuilder<'a> {
    query: &'a PageQuery,
    page: Page,
    bytes: usize,
}

impl<'a> PageBuilder<'a> {
    fn new(query: &'a PageQuery, revision: u64) -> Self {
        Self { query, page: Page { revision, ..Page::default() }, bytes: 0 }
    }

    fn add_key(&mut self, row: KeyRow<'_>) -> Result<ControlFlow<()>, ReadError> {
        let keys_only = self.query.keys_only;
        let flow = self.reserve(row.key.len() + if keys_only { 0 } else { row.value_len() });
        if flow.is_continue() {
            let found = row.read_result(!keys_only)?;
            self.page.items.push((Bytes::copy_from_slice(row.key), found));
        }
        Ok(flow)
    }

    fn add_prefix(&mut self, prefix: Bytes) -> ControlFlow<()> {
        self.reserve(prefix.len())?;
        self.page.prefixes.push(prefix);
        Continue(())
    }

    fn reserve(&mut self, bytes: usize) -> ControlFlow<()> {
        let entries = self.page.items.len() + self.page.prefixes.len();
        self.bytes += bytes;
        self.page.more = entries == self.query.limit || (self.bytes > MAX_PAGE_BYTES && entries > 0);
        if self.page.more { Break(()) } else { Continue(()) }
    }
}

/// Returns `key` up to and including the first `delimiter` that follows its first `prefix_len` bytes.
fn find_common_prefix<'a>(key: &'a [u8], prefix_len: usize, delimiter: &[u8]) -> Option<&'a [u8]> {
    if delimiter.is_empty() {
        return None;
    }
    let at = key.get(prefix_len..)?.windows(delimiter.len()).position(|window| window == delimiter)?;
    Some(&key[..prefix_len + at + delimiter.len()])
}
