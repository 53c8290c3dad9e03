//! Creates a new ring with a single member, from the values of a backup or from quarantined ring files.

use std::error::Error;
use std::io;
use std::sync::Arc;

use muster_api::backup::{RingRecord, RingSibling};
use muster_cluster::world;
use muster_common::data_dir::LockedDir;
use muster_replication::raft::offline::{self, RecoveryEntries};
use muster_ring_core::plan::{self, PlannerInput};
use muster_ring_core::record::timestamp_from_millis;
use muster_ring_core::{Actor, CausalContext, Layout, Metadata, Record, Write};
use muster_store::datadir::identity::Identity;
use muster_store::files::layout::RING;
use muster_store::model::backup::KeyOrder;
use muster_store::model::{ClusterOperation, Position};
use muster_store::options::StorageOptions;
use muster_store::ring::{RingKey, RingMember};
use muster_store::state::{StateChange, StateEntry};
use muster_store::storage::Storage;
use tokio::time::Instant;
use uuid::Uuid;

use super::LOADED_POSITION;
use crate::offline::archive::create_runtime;
use crate::service::ring::REPLICATION_FACTOR;

/// How many bytes of records the restore writes before it waits for the disk. Each record counts as at least
/// [`MIN_RECORD_BYTES`].
const BATCH_BYTES: usize = 1 << 20;
const MIN_RECORD_BYTES: usize = 1 << 10;

/// Adds the ring to a storage that already holds the `/kv` items. The values are timestamped `made`, in seconds since
/// 1970.
pub(super) fn restore_ring_records(
    storage: &Storage,
    node: Uuid,
    name: &str,
    made: u64,
    records: impl Iterator<Item = io::Result<RingRecord>>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (layout, member) = create_layout(storage, world::uuid(), node, name)?;
    create_runtime()?.block_on(async {
        let store = storage.open_ring(member, Instant::now(), Arc::default()).await?;
        let mut merges = Vec::new();
        let mut bytes = 0;
        for record in records {
            let RingRecord { key, siblings } = record?;
            let record = record_from_siblings(siblings, timestamp_from_millis(made.saturating_mul(1_000)));
            bytes += MIN_RECORD_BYTES.max(record.size());
            merges.push(store.merge(RingKey::new(layout.hash_key(&key), &key), &record)?);
            if bytes >= BATCH_BYTES {
                futures_util::future::try_join_all(merges.drain(..)).await?;
                bytes = 0;
            }
        }
        futures_util::future::try_join_all(merges).await?;
        store.close().await;
        Ok(())
    })
}

/// Turns a directory that has nothing but the files of the ring `ring` into an isolated copy with an empty `/kv`.
pub(in crate::offline) fn adopt_ring_files(dir: &LockedDir, ring: Uuid) -> Result<(), Box<dyn Error + Send + Sync>> {
    let (node, name) = (world::uuid(), String::new());
    Identity::create(dir.path(), node)?.set_isolated()?;
    let storage = Storage::open_locked(dir, &StorageOptions::default())?;
    let now_ms = world::wall_clock().as_millis() as u64;
    storage.state().load_backup(LOADED_POSITION, 1, now_ms, KeyOrder::Sorted, |_| Ok(()))?;
    let (_, member) = create_layout(&storage, ring, node, &name)?;
    member.write(&dir.path().join(RING))?;
    let at = Position { term: LOADED_POSITION.term + 1, index: LOADED_POSITION.index + 2 };
    offline::force_single_voter(&storage, &RecoveryEntries { node, name, at, skipped: 0, settings: Vec::new() })?;
    Ok(storage.set_cluster_id(world::uuid())?)
}

/// Creates the ring `ring`, whose only member is `node`. Returns its layout, and the metadata for that node's files.
fn create_layout(
    storage: &Storage,
    ring: Uuid,
    node: Uuid,
    name: &str,
) -> Result<(Arc<Layout>, RingMember), Box<dyn Error + Send + Sync>> {
    let planner_input = PlannerInput {
        // Use a nil cluster id, because the cluster has none yet. Its first leader writes the real id into the ring's
        // layout, as it does after a recovery.
        cluster: Uuid::nil(),
        leader: node,
        copies: REPLICATION_FACTOR,
        wanted: [(node, String::new())].into(),
        names: [(node, name.to_owned())].into(),
        ..PlannerInput::default()
    };
    let empty = Layout { ring, ..Layout::default() };
    let change = plan::plan_next_layout_change(&empty, &planner_input).ok_or("failed to create the ring layout")?;
    let writes = [ClusterOperation::ChangeLayout { change }.into()].into();
    let position = Position { index: LOADED_POSITION.index + 1, ..LOADED_POSITION };
    storage.state().apply(&[StateEntry { position, change: StateChange::Writes { log_time_ms: 0, writes } }])?;
    storage.state().persist()?;
    let layout = storage.state().subscribe_layout().borrow().clone();
    let number = layout.node_number(node).ok_or("this node is missing from the new ring layout")?;
    let member = RingMember::new(&layout, number);
    Ok((layout, member))
}

/// Builds a record from the concurrent values in a backup. Each value gets a version-vector actor id that no node uses.
/// The values are combined by merging, because a merge, unlike a write, does not limit the number of siblings.
fn record_from_siblings(siblings: Vec<RingSibling>, now: u64) -> Record {
    let mut all = Record::default();
    for (index, RingSibling { value, content_type, expires_ms }) in (0..).zip(siblings) {
        let mut one = Record::default();
        // A write to an empty record cannot exceed the sibling limit.
        let _: Result<_, _> = one.apply_write(Write {
            id: world::uuid().as_u64_pair().1,
            is_repeated: false,
            actor: Actor::new(u32::MAX, index),
            now,
            seen: CausalContext::Through(Default::default()),
            value,
            metadata: Metadata { content_type, expires: expires_ms.map(timestamp_from_millis) },
        });
        all.merge(&one);
    }
    all
}
