//! Loads the rows that the state also keeps in memory.

use std::collections::BTreeMap;

use bytes::Bytes;
use muster_ring_core::Layout;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::generation::Generation;
use crate::engine::Snapshot;
use crate::error::StateError;
use crate::model::LeaseId;
use crate::model::auth::users::Users;
use crate::model::lessor::Lessor;
use crate::rows;
use crate::rows::{APPLIED, AppliedState, CONFIGURATION, GRANTED, LAYOUT, LEASE, Lease, USERS};

/// Reads one row without decoding it.
pub(super) fn read_row(generation: &Generation, row: &[u8]) -> Result<Option<Bytes>, StateError> {
    generation.engine()?.get(row)
}

/// Reads how far the log has been applied.
pub(crate) fn read_applied_state(generation: &Generation) -> Result<AppliedState, StateError> {
    parse_applied_or_default(generation, read_row(generation, APPLIED)?)
}

/// Parses the row that says how far the log was applied. An empty state has no such row.
pub(super) fn parse_applied_or_default(
    generation: &Generation,
    row: Option<Bytes>,
) -> Result<AppliedState, StateError> {
    let Some(row) = row else { return Ok(AppliedState::default()) };
    rows::parse_applied_state(&row).ok_or_else(|| generation.corrupt_row_error(APPLIED))
}

/// The replicated cluster-wide data: the configuration, the ring layout and the users.
pub(super) struct ClusterRows {
    pub(super) configuration: BTreeMap<String, String>,
    pub(super) layout: Layout,
    pub(super) users: Users,
}

impl ClusterRows {
    pub(super) fn read(generation: &Generation, snapshot: &Snapshot) -> Result<Self, StateError> {
        let mut configuration = BTreeMap::new();
        for row in snapshot.scan_prefix(&[CONFIGURATION]) {
            let (name, value) = row?;
            let text = |bytes: &[u8]| {
                str::from_utf8(bytes).map(str::to_owned).map_err(|_| generation.corrupt_row_error(&name))
            };
            configuration.insert(text(name.get(1..).unwrap_or_default())?, text(&value)?);
        }
        Ok(Self {
            configuration,
            layout: decode_row_or_default(generation, snapshot, LAYOUT)?,
            users: decode_row_or_default(generation, snapshot, USERS)?,
        })
    }

    pub(super) fn read_latest(generation: &Generation) -> Result<Self, StateError> {
        Self::read(generation, &generation.engine()?.snapshot())
    }
}

pub(super) fn decode_row_or_default<T: DeserializeOwned + Default>(
    generation: &Generation,
    snapshot: &Snapshot,
    row: &[u8],
) -> Result<T, StateError> {
    let Some(value) = snapshot.get(row)? else { return Ok(T::default()) };
    postcard::from_bytes(&value).map_err(|_| generation.corrupt_row_error(row))
}

/// Iterates over all leases.
pub(super) fn read_leases(
    generation: &Generation,
    snapshot: &Snapshot,
) -> impl Iterator<Item = Result<(LeaseId, Lease), StateError>> {
    snapshot.scan_prefix(&[LEASE]).map(|row| {
        let (name, value) = row?;
        rows::parse_lease_row_name(&name)
            .zip(postcard::from_bytes(&value).ok())
            .ok_or_else(|| generation.corrupt_row_error(&name))
    })
}

/// Reads one lease.
pub(super) fn read_lease(
    generation: &Generation,
    snapshot: &Snapshot,
    id: LeaseId,
) -> Result<Option<Lease>, StateError> {
    let name = rows::lease_row_name(id);
    snapshot
        .get(&name)?
        .map(|row| postcard::from_bytes(&row).map_err(|_| generation.corrupt_row_error(&name)))
        .transpose()
}

/// Builds a lessor with a timer for every granted lease.
pub(super) fn load_lessor(generation: &Generation) -> Result<Lessor, StateError> {
    let mut lessor = Lessor::default();
    // The time until this node first reaches a quorum is an outage too, because no client can renew its lease.
    lessor.record_quorum_contact(Instant::now());
    let snapshot = generation.engine()?.snapshot();
    for row in snapshot.scan_prefix(&[GRANTED]) {
        let (name, _) = row?;
        let corrupt = || generation.corrupt_row_error(&name);
        let id = rows::parse_lease_row_name(&name).ok_or_else(corrupt)?;
        let lease = read_lease(generation, &snapshot, id)?.ok_or_else(corrupt)?;
        lessor.set_timer(id, Some(lease.timer_start(None)), Instant::now());
        lessor.quota.resize(&lease.owner, 0, 1);
    }
    Ok(lessor)
}
