//! Reads, writes and deletes the objects of one timeline.

use std::ops::RangeBounds;
use std::sync::Arc;

use bytes::Bytes;
use muster_cluster::keyring::{Key, Keyring};
use muster_cluster::world;
use muster_store::log::LogRecord;
use muster_store::model::archive::TimelineId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::objects::{Segment, SegmentName};
use super::{
    ArchiveError, Bucket, Chunk, LogEnd, Manifest, RestorePoint, SnapshotInfo, UploadId, cipher, entry_checksum,
};

/// The log has one directory, or *shard*, for this many entries, which bounds the size of a listing.
const SHARD_ENTRIES: u64 = if cfg!(simulated) { 500 } else { 100_000 };
/// The name of the data key in a timeline that was written without a secret.
const NO_SECRET: &str = "plain";

/// A timeline and its data key. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Timeline {
    pub(crate) id: TimelineId,
    pub(crate) is_encrypted: bool,
    pub(super) bucket: Arc<Bucket>,
    data_key: Key,
}

/// Returns the highest index that may be in the same segment as `index`.
pub(crate) fn last_index_in_shard(index: u64) -> u64 {
    (index + 1).next_multiple_of(SHARD_ENTRIES) - 1
}

impl Timeline {
    /// Lists the timelines of an archive, oldest first.
    pub(crate) async fn list(bucket: &Bucket) -> Result<Vec<TimelineId>, ArchiveError> {
        bucket.list_directories("", TimelineId::parse).await
    }

    /// Fails if one of these timelines is too old for this release, which must then leave the whole archive alone.
    pub(crate) async fn check_releases(bucket: &Bucket, ids: &[TimelineId]) -> Result<(), ArchiveError> {
        for id in ids {
            // The keys are the first objects of a timeline, and the last ones that are deleted.
            let Some(name) = list_wrapped_keys(bucket, *id).await?.pop() else { continue };
            match bucket.get(&format!("{id}/keys/{name}")).await {
                Err(error) if error.is_corruption() => {}
                object => cipher::check_release(&object?)?,
            }
        }
        Ok(())
    }

    /// Whether a timeline has nothing but keys, because its creation or deletion was interrupted.
    pub(crate) async fn is_abandoned(bucket: &Bucket, id: TimelineId) -> Result<bool, ArchiveError> {
        Ok(bucket.list_directories(&id.to_string(), |name| (name != "keys").then_some(())).await?.is_empty())
    }

    /// Returns the id of a timeline's newest manifest. This needs no key.
    pub(crate) async fn last_manifest(bucket: &Bucket, id: TimelineId) -> Result<Option<UploadId>, ArchiveError> {
        Ok(list_manifests(bucket, id).await?.pop())
    }

    /// Creates a timeline with a new data key, which [`Self::write_data_key`] must store first.
    pub(crate) fn new(bucket: Arc<Bucket>, id: TimelineId, secrets: &Keyring) -> Result<Self, ArchiveError> {
        Ok(Self { id, is_encrypted: secrets.encryption_key().is_some(), bucket, data_key: cipher::generate_key()? })
    }

    /// Opens a timeline with any of `secrets`, or without a secret if it is not encrypted.
    pub(crate) async fn open(bucket: Arc<Bucket>, id: TimelineId, secrets: &Keyring) -> Result<Self, ArchiveError> {
        let stored = list_wrapped_keys(&bucket, id).await?;
        if stored.is_empty() {
            return Err(ArchiveError::Missing(format!("{id}/keys")));
        }
        // Someone without the secret may have added the public key to an encrypted timeline.
        let mut known = named_secrets(secrets).into_iter().chain((stored == [NO_SECRET]).then(public_secret));
        let Some((name, secret)) = known.find(|(name, _)| stored.contains(name)) else {
            return Err(ArchiveError::NeedsSecret(id, stored));
        };
        let object = format!("{id}/keys/{name}");
        let data_key = Key::new(cipher::unseal(&secret, &object, bucket.get(&object).await?)?);
        Ok(Self { id, is_encrypted: name != NO_SECRET, bucket, data_key })
    }

    /// Lets each of `secrets` open the timeline.
    pub(crate) async fn write_data_key(&self, secrets: &Keyring) -> Result<(), ArchiveError> {
        for (name, secret) in self.wrapping_keys(secrets) {
            let object = self.path(&format!("keys/{name}"));
            self.put(&secret, &object, cipher::seal(&secret, &object, self.data_key.secret())?).await?;
        }
        Ok(())
    }

    /// Whether the store has the data key for each of `secrets`.
    pub(crate) async fn has_data_key(&self, secrets: &Keyring) -> Result<bool, ArchiveError> {
        let stored = list_wrapped_keys(&self.bucket, self.id).await?;
        Ok(self.wrapping_keys(secrets).iter().all(|(name, _)| stored.contains(name)))
    }

    /// Whether any secret except `secrets` opens the timeline.
    pub(crate) async fn has_other_secrets(&self, secrets: &Keyring) -> Result<bool, ArchiveError> {
        let (stored, kept) = (list_wrapped_keys(&self.bucket, self.id).await?, secrets.entry_names());
        Ok(stored.iter().any(|name| name != NO_SECRET && !kept.contains(name)))
    }

    /// Stops all secrets except `secrets` from opening the timeline.
    pub(crate) async fn revoke_other_secrets(&self, secrets: &Keyring) -> Result<(), ArchiveError> {
        let kept = Vec::from_iter(named_secrets(secrets).into_iter().map(|(name, _)| name));
        self.bucket.delete(&self.path("keys"), |name| name != NO_SECRET && kept.iter().all(|it| it != name)).await
    }

    pub(crate) async fn write_manifest(&self, manifest: Manifest) -> Result<(), ArchiveError> {
        self.write(self.manifest_path(manifest.id), manifest).await
    }

    /// Returns the newest intact manifest, and the id of the newest manifest if that is corrupt.
    pub(super) async fn read_manifest(&self) -> Result<(Manifest, Option<UploadId>), ArchiveError> {
        let mut failure = None;
        let ids = list_manifests(&self.bucket, self.id).await?;
        for &id in ids.iter().rev() {
            match self.read::<Manifest>(self.manifest_path(id)).await {
                Err(error) if error.is_corruption() => failure = Some(error),
                Ok(manifest) if !manifest.has_valid_indexes() => {
                    failure = Some(ArchiveError::Corrupt(self.manifest_path(id)));
                }
                Ok(manifest) if manifest.snapshots.is_empty() && failure.is_some() => break,
                result => return Ok((result?, failure.and(ids.last().copied()))),
            }
        }
        Err(failure.unwrap_or_else(|| ArchiveError::Missing(self.path("manifests"))))
    }

    /// Returns when a manifest was written, in seconds since 1970 by the store's own clock.
    pub(super) async fn manifest_time(
        bucket: &Bucket,
        id: TimelineId,
        manifest: UploadId,
    ) -> Result<u64, ArchiveError> {
        bucket.modification_time(&format!("{id}/manifests/{manifest}")).await
    }

    /// Returns the size of all objects of a timeline, in bytes.
    pub(crate) async fn stored_bytes(bucket: &Bucket, id: TimelineId) -> Result<u64, ArchiveError> {
        bucket.stored_bytes(&id.to_string()).await
    }

    pub(crate) async fn write_chunk(&self, snapshot: UploadId, number: u64, chunk: Chunk) -> Result<(), ArchiveError> {
        self.bucket.check_free_space().await?;
        self.write(self.chunk_path(snapshot, number), chunk).await
    }

    pub(crate) async fn read_chunk(&self, snapshot: UploadId, number: u64) -> Result<Chunk, ArchiveError> {
        self.read(self.chunk_path(snapshot, number)).await
    }

    pub(crate) async fn has_all_chunks(&self, snapshot: &SnapshotInfo) -> Result<bool, ArchiveError> {
        let numbers = self.bucket.list(&self.snapshot_path(snapshot.id), "", |name| name.parse::<u64>().ok()).await?;
        Ok(numbers.iter().filter(|number| **number < snapshot.chunks).count() as u64 == snapshot.chunks)
    }

    /// Writes the entries that follow `end` as one segment, which reaches `point`. Returns the new end of the log.
    pub(crate) async fn append_segment(
        &self,
        epoch: u64,
        end: LogEnd,
        records: Vec<LogRecord>,
        point: RestorePoint,
    ) -> Result<LogEnd, ArchiveError> {
        let Some(last) = records.last() else { return Ok(end) };
        self.bucket.check_free_space().await?;
        let cost: usize = records.iter().map(|record| record.payload.len()).sum();
        let new_end = LogEnd {
            index: last.position.index,
            checksum: entry_checksum(last.position.term, &last.payload),
            point,
            replay_cost: end.replay_cost + cost as u64,
        };
        let name = SegmentName { last: new_end.index, first: end.index + 1, epoch, point };
        let entries = records.into_iter().map(|record| (record.position.term, record.payload)).collect();
        self.write(self.segment_path(name), Segment { previous: end.checksum, entries }).await?;
        Ok(new_end)
    }

    pub(super) async fn read_segment(&self, name: SegmentName) -> Result<Segment, ArchiveError> {
        let segment: Segment = self.read(self.segment_path(name)).await?;
        if segment.entries.len() as u64 != name.last - name.first + 1 {
            return Err(ArchiveError::Corrupt(self.segment_path(name)));
        }
        Ok(segment)
    }

    /// Lists the segments that end after `index`, but only in the shard of the next entry.
    pub(super) async fn list_segments_after(&self, index: u64) -> Result<Vec<SegmentName>, ArchiveError> {
        let shard = self.shard_path((index + 1) / SHARD_ENTRIES);
        let mut segments = self.bucket.list(&shard, &format!("{:020}", index + 1), SegmentName::parse).await?;
        segments.retain(|segment| (index + 1..=last_index_in_shard(index + 1)).contains(&segment.last));
        Ok(segments)
    }

    /// Lists the segments that end after `index`, in all shards up to the entry `known_end` and up to the last segment.
    pub(super) async fn list_log(&self, mut index: u64, known_end: u64) -> Result<Vec<SegmentName>, ArchiveError> {
        let mut segments = Vec::new();
        loop {
            segments.extend(self.list_segments_after(index).await?);
            index = last_index_in_shard(index + 1);
            if segments.iter().any(|segment| segment.last == index) {
                continue;
            }
            // After a gap, skip the shards that do not exist. A forged manifest can name any end.
            let shards = if index < known_end { self.list_shards().await? } else { Vec::new() };
            let mut starts = shards.into_iter().filter_map(|shard| shard.checked_mul(SHARD_ENTRIES));
            let Some(next) = starts.find(|start| (index + 1..=known_end).contains(start)) else { return Ok(segments) };
            index = next - 1;
        }
    }

    /// Deletes what `manifest` no longer needs: earlier manifests, dropped and unfinished snapshots and saves, and the log
    /// before its first snapshot. No snapshot or save of the same epoch may be in progress.
    pub(crate) async fn delete_unused_objects(&self, manifest: &Manifest) -> Result<(), ArchiveError> {
        let is_listed = |id| manifest.snapshots.iter().chain(&manifest.details.ring.saves).any(|it| it.id == id);
        self.delete_snapshots(|id| id < manifest.id && !is_listed(id)).await?;
        let start = manifest.snapshots.first().map_or(0, |snapshot| snapshot.index);
        self.delete_from_shards(..=start / SHARD_ENTRIES, |segment| segment.last < start).await?;
        // Keep the newest manifest, and one spare.
        let [.., _, spare, _] = list_manifests(&self.bucket, self.id).await?[..] else { return Ok(()) };
        self.delete_manifests(|id| id < spare.min(manifest.id)).await
    }

    /// Deletes a snapshot or a save. In a file system, its empty directory would slow down all later listings.
    pub(crate) async fn delete_snapshot(&self, id: UploadId) -> Result<(), ArchiveError> {
        self.bucket.delete(&self.snapshot_path(id), |_| true).await?;
        self.bucket.remove_directory(&self.snapshot_path(id)).await
    }

    pub(super) async fn delete_snapshots(&self, is_obsolete: impl Fn(UploadId) -> bool) -> Result<(), ArchiveError> {
        for id in self.bucket.list_directories(&self.path("snapshots"), UploadId::parse).await? {
            if is_obsolete(id) {
                self.delete_snapshot(id).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete_manifests(&self, is_obsolete: impl Fn(UploadId) -> bool) -> Result<(), ArchiveError> {
        self.bucket.delete(&self.path("manifests"), |name| UploadId::parse(name).is_some_and(&is_obsolete)).await
    }

    /// Deletes the segments that `is_obsolete` selects, in the shard of the entry `first` and all later shards.
    pub(super) async fn delete_segments(
        &self,
        first: u64,
        is_obsolete: impl Fn(SegmentName) -> bool,
    ) -> Result<(), ArchiveError> {
        self.delete_from_shards(first / SHARD_ENTRIES.., is_obsolete).await
    }

    /// Deletes the whole timeline. The keys go last, so that an interrupted deletion can be repeated.
    pub(crate) async fn delete(bucket: &Bucket, id: TimelineId) -> Result<(), ArchiveError> {
        for dir in ["log", "snapshots", "manifests", "keys"].map(|dir| format!("{id}/{dir}")) {
            // One listing of the whole log could take too much memory.
            for part in bucket.list_directories(&dir, |name| Some(name.to_owned())).await? {
                bucket.delete(&format!("{dir}/{part}"), |_| true).await?;
            }
            bucket.delete(&dir, |_| true).await?;
        }
        bucket.delete(&id.to_string(), |_| true).await?;
        bucket.remove_directory(&id.to_string()).await
    }

    async fn list_shards(&self) -> Result<Vec<u64>, ArchiveError> {
        self.bucket.list_directories(&self.path("log"), |name| name.parse().ok()).await
    }

    async fn delete_from_shards(
        &self,
        shards: impl RangeBounds<u64>,
        is_obsolete: impl Fn(SegmentName) -> bool,
    ) -> Result<(), ArchiveError> {
        for shard in self.list_shards().await? {
            if shards.contains(&shard) {
                let is_obsolete = |name: &str| SegmentName::parse(name).is_some_and(&is_obsolete);
                self.bucket.delete(&self.shard_path(shard), is_obsolete).await?;
            }
        }
        Ok(())
    }

    fn wrapping_keys(&self, secrets: &Keyring) -> Vec<(String, Key)> {
        if self.is_encrypted { named_secrets(secrets) } else { vec![public_secret()] }
    }

    async fn write(&self, name: String, content: impl Serialize + Send + 'static) -> Result<(), ArchiveError> {
        let (key, own_name) = (self.data_key.clone(), name.clone());
        let object = world::spawn_blocking(move || cipher::seal(&key, &own_name, &content));
        self.put(&self.data_key, &name, object.await.map_err(ArchiveError::local)??).await
    }

    /// Stores an object that was sealed with `key`.
    async fn put(&self, key: &Key, name: &str, object: Bytes) -> Result<(), ArchiveError> {
        self.bucket.put(name, object.clone(), |stored| cipher::have_same_content(key, name, [stored, object])).await
    }

    async fn read<T: DeserializeOwned + Send + 'static>(&self, name: String) -> Result<T, ArchiveError> {
        let (key, object) = (self.data_key.clone(), self.bucket.get(&name).await?);
        world::spawn_blocking(move || cipher::unseal(&key, &name, object)).await.map_err(ArchiveError::local)?
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.id)
    }

    pub(super) fn manifest_path(&self, id: UploadId) -> String {
        format!("{}/manifests/{id}", self.id)
    }

    fn snapshot_path(&self, id: UploadId) -> String {
        format!("{}/snapshots/{id}", self.id)
    }

    fn chunk_path(&self, snapshot: UploadId, number: u64) -> String {
        format!("{}/{number:06}", self.snapshot_path(snapshot))
    }

    fn shard_path(&self, shard: u64) -> String {
        format!("{}/log/{shard:06}", self.id)
    }

    pub(super) fn segment_path(&self, name: SegmentName) -> String {
        format!("{}/{name}", self.shard_path(name.first / SHARD_ENTRIES))
    }
}

async fn list_manifests(bucket: &Bucket, id: TimelineId) -> Result<Vec<UploadId>, ArchiveError> {
    let mut ids = bucket.list(&format!("{id}/manifests"), "", UploadId::parse).await?;
    ids.sort();
    Ok(ids)
}

/// Returns the names of the secrets that open a timeline.
async fn list_wrapped_keys(bucket: &Bucket, id: TimelineId) -> Result<Vec<String>, ArchiveError> {
    bucket.list(&format!("{id}/keys"), "", |name| Some(name.to_owned())).await
}

fn named_secrets(secrets: &Keyring) -> Vec<(String, Key)> {
    secrets.keys().map(|secret| (secret.name().to_string(), secret.clone())).collect()
}

fn public_secret() -> (String, Key) {
    (NO_SECRET.to_owned(), Key::new([0; 32]))
}
