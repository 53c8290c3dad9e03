//! The store that holds an archive: an S3 bucket or a directory.
//!
//! - A request to S3 fails when it stops making progress, and not because the link is slow.
//! - The archiver's requests to a directory never time out, because each abandoned request to a hung mount would keep a
//!   thread, until the node had none left.
//! - A directory whose mount has gone is unavailable, and not empty.
//! - A listing is complete, or it fails.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt, TryStreamExt};
use muster_api::quantity::Span;
use muster_cluster::world;
use muster_store::model::archive::TimelineId;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use super::cipher::MAX_OBJECT_BYTES;
use super::{ArchiveError, directory, s3};
use crate::flags::ArchiveLocation;

/// How long a request may wait for the next bytes from the store.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a restore waits for a store that is down, unless `--timeout` says otherwise.
const DEFAULT_OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The least time between two warnings about retries, of which many can be in progress at once.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// An upload is sent again if it has taken this long, plus the time that it needs at [`EXPECTED_UPLOAD_RATE`].
const RESEND_DELAY: Duration = Duration::from_millis(1_500);
/// 1 Mbit/s, in bytes per second.
const EXPECTED_UPLOAD_RATE: u64 = 125_000;
/// 64 kbit/s, in bytes per second. A store that takes the bytes and never responds looks like a slower link than this.
const MIN_UPLOAD_RATE: u64 = 8_000;

/// A store of named objects. It connects on first use, so that a node starts whatever state the store is in.
#[derive(Debug)]
pub(crate) struct Bucket {
    pub(crate) location: ArchiveLocation,
    store: OnceCell<Arc<dyn ObjectStore>>,
    /// How long requests are retried while none makes progress. `None` if the caller has its own retries.
    outage_timeout: Option<Duration>,
    last_progress: Mutex<Instant>,
    last_warning: Mutex<Option<Instant>>,
    /// The device and the inode of the directory, once it has held a timeline.
    known_root: Mutex<Option<(u64, u64)>>,
}

/// Why one attempt of a request failed.
#[derive(Debug)]
pub(super) enum Failure {
    NotFound(String),
    /// Another attempt may succeed.
    Transient(String),
    /// Retrying cannot help, as with wrong credentials.
    Permanent(String),
}

impl Bucket {
    /// Returns a bucket that reports each failure at once.
    pub(crate) fn new(location: ArchiveLocation) -> Arc<Self> {
        Self::create(location, None)
    }

    /// Returns a bucket that retries requests, until none has made progress for `timeout`.
    pub(crate) fn with_retries(location: ArchiveLocation, timeout: Option<Span>) -> Arc<Self> {
        Self::create(location, Some(timeout.map_or(DEFAULT_OUTAGE_TIMEOUT, |Span(timeout)| timeout)))
    }

    fn create(location: ArchiveLocation, outage_timeout: Option<Duration>) -> Arc<Self> {
        Arc::new(Self {
            location,
            store: OnceCell::new(),
            outage_timeout,
            last_progress: Mutex::new(Instant::now()),
            last_warning: Mutex::default(),
            known_root: Mutex::default(),
        })
    }

    /// Fails if the archive is a directory that has no room for more data. Manifests and keys skip this check, because
    /// retention needs them to free space.
    pub(super) async fn check_free_space(&self) -> Result<(), ArchiveError> {
        let Some(dir) = self.local_root().cloned() else { return Ok(()) };
        world::spawn_blocking(move || directory::check_free_space(&dir)).await.map_err(ArchiveError::local)?
    }

    /// Stores an object durably. After an error, the object may still appear later.
    ///
    /// A locked bucket refuses to overwrite an object, as when a key is renewed or a response was lost. That counts as
    /// a success if `is_equivalent` accepts the stored object.
    pub(super) async fn put(
        &self,
        name: &str,
        content: Bytes,
        is_equivalent: impl FnOnce(Bytes) -> bool,
    ) -> Result<(), ArchiveError> {
        let refusal = self.request(|store| {
            let (name, content) = (Path::from(name), content.clone());
            let is_directory = matches!(self.location, ArchiveLocation::Directory(_));
            let put = async move {
                match is_directory {
                    true => store.put(&name, content.into()).await.map(drop).map_err(Failure::from),
                    false => put_with_resends(&*store, &name, content).await,
                }
            };
            #[cfg(simulated)]
            let put = super::simulated::put_unreliably(put);
            async move {
                match put.await {
                    // A file can be readable although its fsync has failed.
                    Err(Failure::Permanent(cause)) if !is_directory => Ok(Some(cause)),
                    result => result.map(|()| None),
                }
            }
        });
        match refusal.await? {
            Some(cause) if !self.get(name).await.is_ok_and(is_equivalent) => Err(ArchiveError::Unavailable(cause)),
            Some(_) | None => Ok(()),
        }
    }

    pub(super) async fn get(&self, name: &str) -> Result<Bytes, ArchiveError> {
        let received = Mutex::default();
        self.request(|store| self.continue_download(store, name, &received)).await??;
        Ok(received.into_inner().into())
    }

    /// Returns when an object was written, in seconds since 1970 by the store's own clock.
    pub(super) async fn modification_time(&self, name: &str) -> Result<u64, ArchiveError> {
        let object = self.request(|store| async move { self.unless_stalled(store.head(&name.into())).await }).await?;
        Ok(object.last_modified.timestamp().try_into().unwrap_or(0))
    }

    /// Returns the store's time in seconds since 1970, by writing an object and deleting it again.
    pub(crate) async fn read_clock(&self) -> Result<u64, ArchiveError> {
        // A full store must not delay the deletion that makes room.
        let impatient = Self::new(self.location.clone());
        let reading = async {
            impatient.put("clock/now", Bytes::new(), |_| false).await?;
            let time = impatient.modification_time("clock/now").await;
            impatient.delete("clock", |_| true).await.and(time)
        };
        timeout(self.stall_timeout(), reading).await.map_err(ArchiveError::local)?
    }

    /// Lists the objects in `dir` whose names sort behind `after`, in no particular order. Skips the names that `parse`
    /// rejects.
    pub(super) async fn list<T>(
        &self,
        dir: &str,
        after: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, ArchiveError> {
        self.list_objects(dir, after, |path, _| parse(path.filename()?)).await
    }

    /// Returns the size of all objects below `dir`, in bytes.
    pub(super) async fn stored_bytes(&self, dir: &str) -> Result<u64, ArchiveError> {
        Ok(self.list_objects(dir, "", |_, size| Some(size)).await?.into_iter().sum())
    }

    /// Lists the subdirectories of `dir` in ascending order. Skips the names that `parse` rejects.
    pub(super) async fn list_directories<T: Ord>(
        &self,
        dir: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, ArchiveError> {
        let listing = self.request(|store| async move {
            if let Some(root) = self.local_root() {
                let listing = self.list_local(root.join(dir), "").await?;
                return Ok(Vec::from_iter(listing.directories.iter().filter_map(|name| parse(name))));
            }
            let listing = self.unless_stalled(store.list_with_delimiter(Some(&dir.into()))).await?;
            Ok(Vec::from_iter(listing.common_prefixes.iter().filter_map(|dir| parse(dir.filename()?))))
        });
        let mut names = listing.await?;
        names.sort();
        Ok(names)
    }

    /// Deletes the objects below `dir` whose file names `is_obsolete` selects.
    pub(super) async fn delete(&self, dir: &str, is_obsolete: impl Fn(&str) -> bool) -> Result<(), ArchiveError> {
        let select = |path: Path, _| is_obsolete(path.filename()?).then_some(path);
        let obsolete = &self.list_objects(dir, "", select).await?;
        self.request(|store| async move {
            let mut results = store.delete_stream(stream::iter(obsolete.clone()).map(Ok).boxed());
            loop {
                match self.unless_stalled(results.try_next()).await {
                    Ok(Some(_)) | Err(Failure::NotFound(_)) => {}
                    Ok(None) => return Ok(()),
                    Err(failure) => return Err(failure),
                }
            }
        })
        .await
    }

    /// Removes what is left of `dir` once it has no objects. A file system lists even empty directories.
    pub(super) async fn remove_directory(&self, dir: &str) -> Result<(), ArchiveError> {
        let Some(path) = self.local_root().map(|root| root.join(dir)) else { return Ok(()) };
        match world::spawn_blocking(move || fs::remove_dir_all(path)).await.map_err(ArchiveError::local)? {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Passes the path and the size of each object below `dir` to `select`.
    async fn list_objects<T>(
        &self,
        dir: &str,
        after: &str,
        select: impl Fn(Path, u64) -> Option<T>,
    ) -> Result<Vec<T>, ArchiveError> {
        let select = &select;
        self.request(|store| async move {
            let mut selected = Vec::new();
            if let Some(root) = self.local_root() {
                let mut pending = vec![(dir.to_owned(), after)];
                while let Some((dir, after)) = pending.pop() {
                    let listing = self.list_local(root.join(&dir), after).await?;
                    pending.extend(listing.directories.iter().map(|name| (format!("{dir}/{name}"), "")));
                    for (name, size) in listing.files {
                        selected.extend(Path::parse(format!("{dir}/{name}")).ok().and_then(|path| select(path, size)));
                    }
                }
                return Ok(selected);
            }
            let mut objects = match after {
                "" => store.list(Some(&dir.into())),
                _ => store.list_with_offset(Some(&dir.into()), &format!("{dir}/{after}").into()),
            };
            while let Some(object) = self.unless_stalled(objects.try_next()).await? {
                selected.extend(select(object.location, object.size));
            }
            Ok(selected)
        })
        .await
    }

    async fn list_local(&self, dir: PathBuf, after: &str) -> Result<directory::Listing, Failure> {
        let after = after.to_owned();
        let listing = world::spawn_blocking(move || directory::list(&dir, &after));
        self.unless_stalled(async { listing.await.map_err(|error| Failure::Permanent(error.to_string()))? }).await
    }

    /// Returns the archive's directory, if its objects are real files.
    fn local_root(&self) -> Option<&PathBuf> {
        #[cfg(simulated)]
        if super::simulated::store().is_some() {
            return None;
        }
        match &self.location {
            ArchiveLocation::Directory(root) => Some(root),
            ArchiveLocation::S3 { .. } => None,
        }
    }

    /// Appends the rest of an object to `received`. The inner error says that the object is missing or corrupt.
    async fn continue_download(
        &self,
        store: Arc<dyn ObjectStore>,
        name: &str,
        received: &Mutex<Vec<u8>>,
    ) -> Result<Result<(), ArchiveError>, Failure> {
        let length = || received.lock().len() as u64;
        let offset = length();
        let options = GetOptions { range: (offset > 0).then_some(GetRange::Offset(offset)), ..GetOptions::default() };
        let object = match self.unless_stalled(store.get_opts(&name.into(), options)).await {
            Err(Failure::NotFound(_)) => return Ok(Err(ArchiveError::Missing(name.to_owned()))),
            object => object?,
        };
        let size = object.meta.size;
        if size > MAX_OBJECT_BYTES as u64 {
            return Ok(Err(ArchiveError::Corrupt(name.to_owned())));
        }
        // As a stream, a file would be read in very small pieces.
        let mut pieces = match self.location {
            ArchiveLocation::Directory(_) => stream::once(object.bytes()).boxed(),
            ArchiveLocation::S3 { .. } => object.into_stream(),
        };
        while length() < size
            && let Some(piece) = self.unless_stalled(pieces.try_next()).await?
        {
            received.lock().extend_from_slice(&piece);
            *self.last_progress.lock() = Instant::now();
        }
        Ok(Ok(()))
    }

    /// Runs `attempt`, and repeats it after transient failures if this bucket has retries.
    async fn request<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        attempt: impl Fn(Arc<dyn ObjectStore>) -> F,
    ) -> Result<T, ArchiveError> {
        let began = Instant::now();
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let attempting = async {
                self.unless_stalled(self.check_root()).await?;
                let result = attempt(self.store().await?).await;
                // If the mount has gone meanwhile, an empty listing or a missing object proves nothing.
                self.unless_stalled(self.check_root()).await.and(result)
            };
            let (cause, timeout) = match (attempting.await, self.outage_timeout) {
                (Ok(value), _) => {
                    *self.last_progress.lock() = Instant::now();
                    return Ok(value);
                }
                (Err(Failure::Transient(cause)), Some(timeout)) => (cause, timeout),
                (Err(Failure::NotFound(cause) | Failure::Transient(cause) | Failure::Permanent(cause)), _) => {
                    return Err(ArchiveError::Unavailable(cause));
                }
            };
            let remaining = timeout.saturating_sub(began.max(*self.last_progress.lock()).elapsed());
            if remaining.is_zero() {
                return Err(ArchiveError::Unavailable(format!(
                    "{cause}; gave up after {} without progress (see --timeout)",
                    Span(timeout)
                )));
            }
            self.warn_about_retry(&cause, timeout);
            sleep(delay.min(remaining)).await;
            delay = MAX_RETRY_DELAY.min(delay * 2);
        }
    }

    fn warn_about_retry(&self, cause: &str, timeout: Duration) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last = Some(Instant::now());
            log::warn!(error = cause; "{}: {cause}; retrying for up to {}", self.location, Span(timeout));
        }
    }

    /// Waits for the next step of a request.
    async fn unless_stalled<T, E: Into<Failure>>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Failure> {
        let limit = self.stall_timeout();
        match timeout(limit, step).await {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(Failure::Transient(format!("the store has sent nothing for {}", Span(limit)))),
        }
    }

    fn stall_timeout(&self) -> Duration {
        let longest = self.outage_timeout.unwrap_or(Duration::MAX);
        if matches!(self.location, ArchiveLocation::Directory(_)) { longest } else { longest.min(STALL_TIMEOUT) }
    }

    /// Fails if the archive is a directory that is missing, or that an empty directory has replaced. The directory is
    /// never created, because an empty archive would let empty nodes bootstrap.
    async fn check_root(&self) -> Result<(), Failure> {
        let Some(dir) = self.local_root().cloned() else { return Ok(()) };
        let known = *self.known_root.lock();
        let inspect = move || {
            let root = fs::metadata(&dir).ok().filter(fs::Metadata::is_dir).map(|it| (it.dev(), it.ino()))?;
            let is_timeline = |entry: fs::DirEntry| entry.file_name().to_str().and_then(TimelineId::parse).is_some();
            Some((root, Some(root) == known || fs::read_dir(&dir).into_iter().flatten().flatten().any(is_timeline)))
        };
        let missing = || "the directory does not exist; create or mount it".to_owned();
        match (world::spawn_blocking(inspect).await.ok().flatten(), known) {
            (Some((root, true)), _) => *self.known_root.lock() = Some(root),
            (Some((_, false)), None) => {}
            (Some((_, false)), Some(_)) => {
                let cause = "an empty directory has taken its place; mount it again, or restart the node to start over";
                return Err(Failure::Transient(cause.to_owned()));
            }
            (None, Some(_)) => return Err(Failure::Transient(missing())),
            (None, None) => return Err(Failure::Permanent(missing())),
        }
        Ok(())
    }

    async fn store(&self) -> Result<Arc<dyn ObjectStore>, Failure> {
        let opening = async {
            let location = self.location.clone();
            let opened = world::spawn_blocking(move || open_store(&location)).await;
            opened.map_err(|error| Failure::Permanent(error.to_string()))?
        };
        self.store.get_or_try_init(|| opening).await.cloned()
    }
}

fn open_store(location: &ArchiveLocation) -> Result<Arc<dyn ObjectStore>, Failure> {
    #[cfg(simulated)]
    if let Some(store) = super::simulated::store() {
        return Ok(store);
    }
    match location {
        ArchiveLocation::Directory(dir) => {
            Ok(Arc::new(LocalFileSystem::new_with_prefix(dir)?.with_fsync(true).with_automatic_cleanup(true)))
        }
        ArchiveLocation::S3 { bucket, path } => s3::connect(bucket, path),
    }
}

/// Uploads an object, and sends it again whenever the response is overdue. The first success counts.
///
/// Socket buffers and proxies hide how far an upload has got, so a slow attempt is never cancelled in favor of a new
/// one. The kernel closes a connection on which no byte has been accepted for 30 s.
async fn put_with_resends(store: &dyn ObjectStore, name: &Path, content: Bytes) -> Result<(), Failure> {
    let time_at = |rate: u64| Duration::from_millis(content.len() as u64 * 1_000 / rate);
    let mut delay = RESEND_DELAY + time_at(EXPECTED_UPLOAD_RATE);
    let uploading = async {
        let mut attempts = FuturesUnordered::from_iter([store.put(name, content.clone().into())]);
        loop {
            match timeout(delay, attempts.next()).await {
                Ok(Some(Err(error))) if attempts.is_empty() => return Err(error.into()),
                Ok(Some(Err(_))) => {}
                Ok(Some(Ok(_))) => return Ok(()),
                Ok(None) | Err(_) => {
                    attempts.push(store.put(name, content.clone().into()));
                    delay *= 2;
                }
            }
        }
    };
    let uploaded = timeout(STALL_TIMEOUT + time_at(MIN_UPLOAD_RATE), uploading).await;
    uploaded.unwrap_or_else(|_| Err(Failure::Transient("the store has not responded to an upload".to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listing_of_a_directory_is_complete_or_fails() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Bucket::new(ArchiveLocation::Directory(dir.path().into()));
        for name in ["log/1/a", "log/1/b", "log/2/c"] {
            bucket.put(name, "data".into(), |_| false).await.unwrap();
        }
        fs::write(dir.path().join("log/1/d#1"), "an unfinished upload").unwrap();
        let name = |name: &str| Some(name.to_owned());
        assert_eq!(bucket.list("log/1", "a", name).await.unwrap(), ["b"]);
        assert_eq!(bucket.list_directories("log", name).await.unwrap(), ["1", "2"]);
        assert_eq!(bucket.stored_bytes("log").await.unwrap(), 12);
        assert!(bucket.list("log/3", "", name).await.unwrap().is_empty());

        // A link to itself is an entry that even root cannot `stat`.
        std::os::unix::fs::symlink("3", dir.path().join("log/3")).unwrap();
        assert!(bucket.list_directories("log", name).await.is_err());
        assert!(bucket.delete("log", |_| true).await.is_err());
        assert_eq!(bucket.get("log/2/c").await.unwrap(), "data");
    }

    #[tokio::test]
    async fn a_directory_that_has_gone_is_not_empty() {
        let parent = tempfile::tempdir().unwrap();
        let [dir, moved] = ["archive", "moved"].map(|name| parent.path().join(name));
        fs::create_dir(&dir).unwrap();
        let bucket = Bucket::new(ArchiveLocation::Directory(dir.clone()));
        let name = format!("{}/keys/plain", TimelineId { number: 1, cluster: uuid::Uuid::nil(), nonce: 0 });
        bucket.put(&name, "key".into(), |_| false).await.unwrap();

        fs::rename(&dir, &moved).unwrap();
        for has_mount_point in [false, true] {
            if has_mount_point {
                fs::create_dir(&dir).unwrap();
            }
            assert!(matches!(bucket.put(&name, "key".into(), |_| true).await, Err(ArchiveError::Unavailable(_))));
            assert!(matches!(bucket.get(&name).await, Err(ArchiveError::Unavailable(_))));
            assert!(bucket.list_directories("", TimelineId::parse).await.is_err());
        }
        fs::rename(&moved, &dir).unwrap();
        assert_eq!(bucket.get(&name).await.unwrap(), "key");
    }
}
