//! Reads the rows that the state keeps in memory as well.

use std::collections::BTreeMap;

use bytes::Bytes;
use muster_ring::Layout;

use super::StateError;
use super::generation::Generation;
use super::rows::{self, APPLIED, Applied, CONFIGURATION, LAYOUT, LEASE, Lease};
use crate::kv::lessor::Lessor;

/// One row as it is.
pub(super) fn row(generation: &Generation, row: &[u8]) -> Result<Option<Bytes>, StateError> {
    generation.engine()?.get(row)
}

/// How far the log was applied.
pub(in crate::storage) fn applied(generation: &Generation) -> Result<Applied, StateError> {
    parse_applied(generation, row(generation, APPLIED)?)
}

/// The same from its row, if there is one.
pub(super) fn parse_applied(generation: &Generation, row: Option<Bytes>) -> Result<Applied, StateError> {
    row.map_or_else(|| Some(Applied::default()), |row| rows::parse_applied(&row))
        .ok_or_else(|| generation.unreadable(APPLIED))
}

/// The replicated configuration.
pub(super) fn configuration(generation: &Generation) -> Result<BTreeMap<String, String>, StateError> {
    let mut configuration = BTreeMap::new();
    for row in generation.engine()?.snapshot().prefix(&[CONFIGURATION]) {
        let (name, value) = row?;
        let text =
            |bytes: &[u8]| std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| generation.unreadable(&name));
        configuration.insert(text(name.get(1..).unwrap_or_default())?, text(&value)?);
    }
    Ok(configuration)
}

/// The layout of the ring.
pub(super) fn layout(generation: &Generation) -> Result<Layout, StateError> {
    match row(generation, LAYOUT)? {
        Some(value) => postcard::from_bytes(&value).map_err(|_| generation.unreadable(LAYOUT)),
        None => Ok(Layout::default()),
    }
}

/// The timers of all leases.
pub(super) fn lessor(generation: &Generation) -> Result<Lessor, StateError> {
    let mut lessor = Lessor::default();
    for row in generation.engine()?.snapshot().prefix(&[LEASE]) {
        let (name, value) = row?;
        let lease = rows::parse_lease_row(&name).zip(postcard::from_bytes::<Lease>(&value).ok());
        let (id, lease) = lease.ok_or_else(|| generation.unreadable(&name))?;
        lessor.set(id, Some(lease.timer()));
    }
    Ok(lessor)
}
