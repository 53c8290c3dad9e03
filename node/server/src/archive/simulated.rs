//! An unreliable in-memory bucket that all nodes of a simulation share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryStreamExt};
use muster_api::backup::{RingRecord, read_frame};
use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_common::archive::PointFlags;
use muster_store::model::backup::Item;
use object_store::ObjectStore;
use object_store::memory::InMemory;

use super::bucket::Failure;
use super::{ArchiveError, Bucket, Catalog, DropPlan, Replay, ReplayOptions, Target};
use crate::flags::ArchiveLocation;

thread_local! {
    static STORE: RefCell<Option<Arc<dyn ObjectStore>>> = const { RefCell::new(None) };
    /// The uploads that have not arrived yet. They outlive the process that sent them.
    static LATE_UPLOADS: RefCell<Vec<BoxFuture<'static, Result<(), Failure>>>> = RefCell::default();
    /// The percentage of uploads that fail. A failed upload is lost, arrives late, or has arrived anyway.
    pub static FAILURE_PERCENT: Cell<u64> = const { Cell::new(0) };
}

/// Replaces the bucket with an empty, reliable one.
pub fn reset() {
    STORE.set(Some(Arc::new(InMemory::new())));
    LATE_UPLOADS.take();
    FAILURE_PERCENT.set(0);
}

/// Returns the names of all objects in the bucket.
pub fn object_names() -> BTreeSet<String> {
    let names = store().map(|store| store.list(None).map_ok(|object| object.location.to_string()).try_collect());
    names.and_then(FutureExt::now_or_never).and_then(Result::ok).unwrap_or_default()
}

/// Lets the late uploads arrive, newest first, and returns their number.
pub fn deliver_late_uploads() -> usize {
    LATE_UPLOADS.take().into_iter().rev().filter_map(FutureExt::now_or_never).count()
}

/// Replays the newest timeline up to `index`, in `dir`, and returns the index and the digest of the resulting state.
/// Starts from the oldest snapshot, or else from the one that a restore would use.
///
/// Ignores the snapshots that another one has replaced by the second `retention_start`. Retention deletes them even if
/// it cannot upload a manifest that no longer lists them.
pub async fn replay_digest(
    dir: PathBuf,
    keys: Keyring,
    index: u64,
    from_oldest: bool,
    retention_start: u64,
) -> Result<(u64, String), ArchiveError> {
    let bucket = Bucket::new(ArchiveLocation::Directory(dir.clone()));
    let target = Target::Index(index);
    let mut branch = Catalog::read(&bucket, &keys).await?.choose(target, &PointFlags::default())?;
    let expired = branch.manifest.snapshots.iter().rposition(|snapshot| snapshot.point.time <= retention_start);
    branch.manifest.snapshots.drain(..expired.unwrap_or(0));
    let snapshots = if from_oldest { &branch.manifest.snapshots[..1] } else { branch.snapshots_before(target) };
    let options = ReplayOptions { dir, cache_bytes: 1 << 20, shows_progress: false };
    let save = branch.manifest.ring_saves_before(target, snapshots).pop();
    let mut replay = Replay::start(&branch, snapshots, save, &options).await?;
    // An observer makes the replay apply the writes one by one, as it does for a restore to a revision.
    let mut observer = |_: &Replay, _: &muster_store::model::Write| Ok(());
    replay.run_to(&branch, target, if from_oldest { None } else { Some(&mut observer) }).await?;
    Ok(replay.state.current_digest()?)
}

/// The keys of a restored cluster.
#[derive(Debug, Clone, Default)]
pub struct RestoredKeys {
    /// The keys of `/kv`.
    pub kv: BTreeSet<String>,
    /// The keys of the ring.
    pub ring: BTreeSet<String>,
    /// Whether the ring comes from a save, and not from the snapshot.
    pub has_used_save: bool,
}

/// Returns the keys that a restore returns, at the start of the second `time` or else at the end.
pub async fn restore_keys(
    dir: PathBuf,
    keys: Keyring,
    timeline: Option<String>,
    time: Option<u64>,
) -> Result<RestoredKeys, ArchiveError> {
    let catalog = Catalog::read(&Bucket::new(ArchiveLocation::Directory(dir.clone())), &keys).await?;
    let target = time.map_or(Target::LATEST, Target::Time);
    let branch = catalog.choose_and_check_time(target, &PointFlags { timeline, ..PointFlags::default() }).await?;
    let options = ReplayOptions { dir, cache_bytes: 1 << 20, shows_progress: false };
    let snapshots = branch.snapshots_before(target);
    let save = branch.manifest.ring_saves_before(target, snapshots).pop();
    let mut replay = Replay::start(&branch, snapshots, save, &options).await?;
    replay.run_to(&branch, target, None).await?;
    let mut found = RestoredKeys { has_used_save: save.is_some(), ..RestoredKeys::default() };
    while let Some(record) =
        postcard::from_bytes::<Option<RingRecord>>(&read_frame(&mut replay.ring)?).map_err(ArchiveError::local)?
    {
        found.ring.insert(String::from_utf8_lossy(&record.key).into_owned());
    }
    replay.state.reader()?.export_backup_items(|item| {
        if let Item::Key(key, Some(_)) = item {
            found.kv.insert(String::from_utf8_lossy(&key).into_owned());
        }
        ControlFlow::Continue(())
    })?;
    Ok(found)
}

/// Returns the name and the cluster of each branch.
pub async fn list_branches(keys: Keyring) -> Result<Vec<(String, uuid::Uuid)>, ArchiveError> {
    let catalog = Catalog::read(&Bucket::new(ArchiveLocation::Directory(PathBuf::new())), &keys).await?;
    Ok(catalog.branches.into_iter().map(|branch| (branch.name, branch.timeline.id.cluster)).collect())
}

/// Deletes branches as `muster archive drop --yes` does. The store has the real time, so all of them count as silent.
pub async fn drop_branches(keys: Keyring, names: Vec<String>) -> Result<(), ArchiveError> {
    let bucket = Bucket::new(ArchiveLocation::Directory(PathBuf::new()));
    DropPlan::new(bucket, &keys, &names, u64::MAX).await?.execute().await
}

pub(super) fn store() -> Option<Arc<dyn ObjectStore>> {
    STORE.with_borrow(Clone::clone)
}

pub(super) async fn put_unreliably(
    put: impl Future<Output = Result<(), Failure>> + Send + 'static,
) -> Result<(), Failure> {
    tokio::time::sleep(Duration::from_millis(world::random() % 100)).await;
    if world::random() % 100 >= FAILURE_PERCENT.get() {
        return put.await;
    }
    match world::random() % 3 {
        0 => drop(put),
        1 => LATE_UPLOADS.with_borrow_mut(|late| late.push(put.boxed())),
        _ => put.await?,
    }
    Err(Failure::Transient("the upload timed out".to_owned()))
}
