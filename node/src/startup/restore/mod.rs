//! `muster-node restore`: fills a data directory from a backup, an archive or an etcd snapshot.
//!
//! ```text
//! create DIR/restoring ──> load the data ──> verify the checksum ──> make this node the only voter ──> fill the marker
//! ```
//!
//! The data then [waits for the bootstrap](crate::members::restored). While the marker file `DIR/restoring` is empty, a
//! node refuses to start and another restore starts from scratch. This makes it safe to verify a backup while loading
//! it.

mod archive;
mod bolt;
mod etcd;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod ring;

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use muster_api::backup::{FORMAT, Summary, read_format};
use muster_api::key::MAX_STORED_KEY;
use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_common::archive::{PointFlags, is_archive};
use muster_common::checksum::{CHUNK_BYTES, Verified, Verifier};
use muster_common::progress::Progress;
use muster_secret::SecretFile;
use uuid::Uuid;

use self::archive::{ArchivePlan, ArchiveSource, OnCorruption};
use self::bolt::Bolt;
use crate::archive::ArchiveError;
use crate::flags::{ArchiveLocation, Flags, Restore};
use crate::members::identity::Identity;
use crate::members::peer_keys::PeerKeys;
use crate::members::quarantine;
use crate::members::restored::{self, MARKER, RestoredData};
use crate::model::auth::users;
use crate::model::backup::{Item, RestoreId};
use crate::model::settings;
use crate::raft::offline::{self, RecoveryEntries, SKIPPED_REVISIONS};
use crate::service::backup::{self, BackupHeader};
use crate::storage::state::StateError;
use crate::storage::{self, Position, Storage, StorageOptions};

/// Explains how to migrate an etcd data directory. Only etcd can replay its write-ahead log, so etcd must run once
/// more.
pub(crate) const ETCD_ADVICE: &str = "Start etcd on its data directory, because the last writes may be only in its \
    log. Then run `etcdctl snapshot save FILE` and `muster restore FILE --data-dir EMPTY_DIR`. If etcd has lost \
    quorum, see \"From a data directory\" in docs/operations/from-etcd.md";

/// The start of 2026, in seconds since 1970.
const EPOCH: u64 = 1_767_225_600;
/// An upper bound on the average number of revisions that a cluster assigns per second.
const REVISIONS_PER_SECOND: u64 = 100_000;
/// The Raft log position at which the items loaded from the backup count as applied.
const LOADED_POSITION: Position = Position { term: 1, index: 1 };

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file cannot be read, or is not a backup. The data directory is unchanged.
    #[error("cannot use {file}: {source}; nothing was changed")]
    File {
        /// The file, or `standard input`.
        file: PathBuf,
        /// What is wrong with the file.
        source: io::Error,
    },
    /// The archive cannot be read, or does not have the requested data.
    #[error("cannot use the archive {url}: {source}")]
    Archive {
        /// The archive's URL or directory.
        url: String,
        /// What is wrong with the archive.
        source: ArchiveError,
    },
    /// The data directory already holds data, and is unchanged.
    #[error("cannot use {0}: it is not empty; nothing was changed. Move it away, or name another --data-dir")]
    NotEmpty(PathBuf),
    /// The data directory cannot be created, locked or cleared.
    #[error("cannot use {dir}: {source}")]
    DataDir {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The restore failed partway. No node starts on the data directory until a restore has succeeded.
    #[error("failed to restore {file}: {source}")]
    Load {
        /// The file, or `standard input`.
        file: PathBuf,
        /// The error of the file or of the storage.
        source: Box<dyn Error + Send + Sync>,
    },
}

impl RestoreError {
    pub(super) fn archive(url: &impl ToString, source: ArchiveError) -> Self {
        Self::Archive { url: url.to_string(), source }
    }
}

enum Source {
    Backup { file: Box<BufReader<Verifier<Box<dyn Read>>>>, has_ring: bool },
    Etcd(Bolt<File>, Verified),
    Archive(Box<ArchiveSource>),
}

/// A summary of a backup file, available once the file has been read and verified.
struct BackupSummary {
    /// A human-readable description.
    description: String,
    checksum: u64,
    /// Whether the cluster that made the backup used `--secret` or peer keys.
    is_secured: bool,
}

/// Data that has been loaded into the staging directory. Writing its marker file completes the restore.
pub(super) struct StagedRestore {
    pub(super) data: RestoredData,
    /// A human-readable description.
    pub(super) description: String,
    /// The revision at which the store continues.
    revision: u64,
}

/// Whether `dir` is an etcd data directory. Doesn't look inside `member`, which may only be readable by etcd's user.
pub(crate) fn is_etcd_data_dir(dir: &Path) -> bool {
    dir.join("member").is_dir()
}

/// Restores a file or an archive into the data directory of `flags`. Returns the text for the operator.
///
/// # Errors
/// Fails if the file is corrupt, the data directory is not empty, or the disk fails.
pub fn run_restore_command(how: &Restore, flags: &Flags) -> Result<String, RestoreError> {
    let dir = &flags.data_dir;
    let file = if how.file == Path::new("-") { Path::new("standard input") } else { &how.file };
    // Check the source as far as possible before touching the data directory.
    let ((head, source), _lock) = if is_archive(&how.file) && !is_etcd_data_dir(&how.file) {
        let url = how.file.to_string_lossy();
        let (location, secrets) = open_archive(&url, flags)?;
        let plan =
            ArchivePlan::new(&location, &secrets, &how.point).map_err(|error| RestoreError::archive(&url, error))?;
        let had_marker = dir.join(MARKER).exists();
        let lock = claim_data_dir(dir)?;
        let replayed = plan.replay(flags, OnCorruption::FallBack);
        if replayed.is_err() {
            // Nothing has been loaded, so leave the directory as it was.
            let removed = restored::remove_path_if_exists(&archive::scratch_dir(dir));
            if removed.is_ok() && !had_marker {
                let _: Result<_, _> = fs::remove_file(dir.join(MARKER));
            }
        }
        (replayed.map_err(|error| RestoreError::archive(&url, error))?, lock)
    } else {
        let opened =
            open_restore_source(how, dir).map_err(|source| RestoreError::File { file: file.into(), source })?;
        (opened, claim_data_dir(dir)?)
    };
    clear_data_dir(dir).map_err(|source| RestoreError::DataDir { dir: dir.clone(), source })?;
    let StagedRestore { data, description, revision } = load_into_staging_dir(&head, source, how, flags)
        .map_err(|source| RestoreError::Load { file: file.into(), source })?;
    data.write_marker_file(dir).map_err(|source| RestoreError::DataDir { dir: dir.clone(), source })?;
    let next = match how.isolated {
        true => format!("Start a node with --data-dir {} and free ports. It contacts no other node.", dir.display()),
        false => "Start all nodes with their usual flags, after the old cluster has stopped. On each node, either \
                  run the same restore first or use an empty data directory."
            .to_owned(),
    };
    Ok(format!("Restored {}: {description}.\nThe store continues at revision {revision}.\n{next}\n", file.display()))
}

/// Restores an archive into a temporary directory. Returns the text for the operator.
///
/// # Errors
/// Fails if any object that the restore needs is missing or corrupt.
pub fn rehearse_restore(url: &str, point: &PointFlags, flags: &Flags) -> Result<String, RestoreError> {
    let (location, secrets) = open_archive(url, flags)?;
    let dir = create_temp_dir().map_err(|source| RestoreError::DataDir { dir: std::env::temp_dir(), source })?;
    let staged = stage_archive(&location, &secrets, point, &Flags { data_dir: dir.path().into(), ..flags.clone() })?;
    Ok(format!("The archive can be restored: {}.\n", staged.description))
}

/// Creates a temporary directory for decrypted data. From now on, SIGINT and SIGTERM delete it and end the process.
pub(super) fn create_temp_dir() -> io::Result<tempfile::TempDir> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut signals = {
        let _context = runtime.enter();
        super::install_stop_signals()?
    };
    let dir = tempfile::TempDir::with_prefix("muster-archive-")?;
    let path = dir.path().to_owned();
    world::detach(move || {
        runtime.block_on(super::wait_for_stop_signal(&mut signals));
        // The other threads may still be creating files.
        while fs::remove_dir_all(&path).is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty) {}
        std::process::exit(1);
    });
    Ok(dir)
}

/// Loads an archive into the staging directory. Unlike `muster restore`, this tolerates no corruption. Blocks.
pub(super) fn stage_archive(
    location: &ArchiveLocation,
    secrets: &Keyring,
    point: &PointFlags,
    flags: &Flags,
) -> Result<StagedRestore, RestoreError> {
    let (head, source) = ArchivePlan::new(location, secrets, point)
        .and_then(|plan| plan.replay(flags, OnCorruption::Fail))
        .map_err(|error| RestoreError::archive(location, error))?;
    load_into_staging_dir(&head, source, &Restore::default(), flags)
        .map_err(|source| RestoreError::Load { file: location.to_string().into(), source })
}

/// Deletes what [`stage_archive`] has written to `dir`.
pub(super) fn discard_unfinished(dir: &Path) -> io::Result<()> {
    restored::remove_path_if_exists(&archive::scratch_dir(dir))?;
    restored::remove_path_if_exists(&RestoredData::staging_dir(dir))
}

/// Parses the URL of an archive, and reads the secrets that may open it.
pub(super) fn open_archive(url: &str, flags: &Flags) -> Result<(ArchiveLocation, Keyring), RestoreError> {
    let location = url.parse().map_err(|why| RestoreError::archive(&"URL", ArchiveError::local(why)))?;
    let secrets = match (&flags.tls.secret, &flags.keys_file) {
        (Some(path), _) => SecretFile::open(path).map(PeerKeys::Secret),
        (None, Some(path)) => PeerKeys::open_keys_file(path),
        (None, None) => return Ok((location, Keyring::default())),
    };
    Ok((location, secrets.map_err(|error| RestoreError::archive(&url, ArchiveError::local(error)))?.current()))
}

fn claim_data_dir(dir: &Path) -> Result<File, RestoreError> {
    let lock = lock_and_mark_data_dir(dir).map_err(|source| RestoreError::DataDir { dir: dir.into(), source })?;
    lock.ok_or_else(|| RestoreError::NotEmpty(dir.into()))
}

/// Returns the first revision of the restored store, which must be higher than any revision that clients have seen,
/// even after earlier restores. To ensure that, the revision is computed from the wall-clock time, assuming more writes
/// per second than any cluster can sustain.
fn first_revision_after_restore(head: &BackupHeader, now: u64) -> u64 {
    let skipped = match head.made {
        // Add a minute to allow for clock skew.
        made @ 1.. if made <= now => (now - made + 60) * REVISIONS_PER_SECOND,
        _ => SKIPPED_REVISIONS,
    };
    (head.revision + skipped).max(now.saturating_sub(EPOCH) * REVISIONS_PER_SECOND)
}

fn open_restore_source(how: &Restore, data_dir: &Path) -> io::Result<(BackupHeader, Source)> {
    let path = how.file.as_path();
    if how.point.to.is_some() || how.point.timeline.is_some() {
        return Err(io::Error::other("--to and --timeline need an archive, which is a URL or an existing directory"));
    }
    if is_etcd_data_dir(path) {
        return Err(io::Error::other(format!("it is an etcd data directory. {ETCD_ADVICE}")));
    }
    let (head, source) = if path == "-" {
        open_pipe(io::stdin(), data_dir)?
    } else if path.is_file() {
        open_file(File::open(path)?, data_dir)?
    } else {
        open_pipe(File::open(path)?, data_dir)?
    };
    if head.revision >= 1 << 62 {
        return Err(io::Error::other("the backup's revision is too high"));
    }
    Ok((head, source))
}

fn open_pipe(mut pipe: impl Read + 'static, data_dir: &Path) -> io::Result<(BackupHeader, Source)> {
    if !has_complete_restore(data_dir) {
        return open_backup_stream(pipe, None);
    }
    // The backup must be verified before it replaces the earlier restore, but a pipe can be read only once.
    let mut copy = tempfile::tempfile_in(data_dir)?;
    io::copy(&mut pipe, &mut copy)?;
    copy.rewind()?;
    open_file(copy, data_dir)
}

fn has_complete_restore(data_dir: &Path) -> bool {
    data_dir.join(MARKER).exists() && !RestoredData::is_restore_unfinished(data_dir)
}

fn open_file(mut file: File, data_dir: &Path) -> io::Result<(BackupHeader, Source)> {
    let size = Some(file.metadata()?.len());
    let is_backup = read_format(&mut file)?.is_some();
    file.rewind()?;
    // Hashing is the slowest step of a restore, so verify a backup in advance only if it could replace an earlier one.
    if is_backup && !has_complete_restore(data_dir) {
        return open_backup_stream(file, size);
    }
    let verified = Verifier::new(Progress::wrap_stream("verifying", size, &file)).finish();
    file.rewind()?;
    if is_backup {
        return verified.and_then(|_| open_backup_stream(file, size));
    }
    let neither = || io::Error::other("it is neither a Muster backup nor an etcd snapshot");
    let mut file = Bolt::open(file)?.ok_or_else(neither)?;
    let verified = verified.map_err(|error| {
        io::Error::other(format!("{error}, or it comes from an etcd data directory. {ETCD_ADVICE}"))
    })?;
    Ok((etcd::read_header(&mut file)?, Source::Etcd(file, verified)))
}

fn open_backup_stream(stream: impl Read + 'static, size: Option<u64>) -> io::Result<(BackupHeader, Source)> {
    let stream: Box<dyn Read> = Box::new(Progress::wrap_stream("restoring", size, stream));
    let mut file = Box::new(BufReader::with_capacity(CHUNK_BYTES, Verifier::new(stream)));
    let other = || io::Error::other("it is not a Muster backup, and an etcd snapshot must be a regular file");
    let has_ring = read_format(&mut file)?.ok_or_else(other)? == FORMAT;
    match backup::decode_next_frame(&mut file) {
        Ok(header) => Ok((header, Source::Backup { file, has_ring })),
        // A wrong checksum explains any other error.
        Err(error) => Err(file.into_inner().finish().err().unwrap_or(error)),
    }
}

/// Locks the data directory, and creates an empty `restoring` marker file if there is none. Returns `None` and
/// changes nothing if the directory holds data. The files of a node that has never had a cluster do not count, even if
/// they include an earlier restore.
fn lock_and_mark_data_dir(dir: &Path) -> io::Result<Option<File>> {
    storage::log::create_dir_durably(dir)?;
    let mut contents = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        // Every new file system has `lost+found`.
        if !["lost+found", "lock", MARKER].iter().any(|name| path.ends_with(name)) {
            contents.push(path);
        }
    }
    let is_waiting = (dir.join(MARKER).exists() || has_never_joined(dir, &contents))
        && matches!(storage::read_cluster_id(dir), Ok(None));
    if !contents.is_empty() && !is_waiting && !RestoredData::is_restore_unfinished(dir) {
        return Ok(None);
    }
    let lock = storage::lock_dir(dir).map_err(io::Error::other)?;
    File::options().append(true).create(true).open(dir.join(MARKER))?.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(Some(lock))
}

/// Deletes an earlier restore and the files of the node. Keeps the operator's files, which may include the backup.
fn clear_data_dir(dir: &Path) -> io::Result<()> {
    File::create(dir.join(MARKER))?.sync_all()?;
    for name in quarantine::NODE_ENTRIES.iter().chain(&["integrity.json", "secured", "restored", "ring"]) {
        restored::remove_path_if_exists(&dir.join(name))?;
    }
    Ok(())
}

/// Whether `contents` are only the files that a node creates while it waits for its first cluster.
fn has_never_joined(dir: &Path, contents: &[PathBuf]) -> bool {
    let names = quarantine::NODE_ENTRIES.iter().chain(&["integrity.json", "secured", "replay", "restored"]);
    dir.join("format").exists() && contents.iter().all(|path| names.clone().any(|name| path.ends_with(name)))
}

/// Loads the backup into the staging directory.
fn load_into_staging_dir(
    head: &BackupHeader,
    mut source: Source,
    how: &Restore,
    flags: &Flags,
) -> Result<StagedRestore, Box<dyn Error + Send + Sync>> {
    let dir = &flags.data_dir;
    let now = world::wall_clock();
    let options = StorageOptions { cache_bytes: flags.cache_size.0, ..StorageOptions::default() };
    let storage = Storage::open(&RestoredData::staging_dir(dir), &options)?;
    let mut identity = Identity::open(dir, false)?;
    let node = identity.id();

    // Clients may have seen an archive's later revisions, and its other clusters.
    let mut revision = first_revision_after_restore(head, now.as_secs());
    let mut predecessors = Vec::from_iter(head.cluster);
    if let Source::Archive(archive) = &source {
        revision = revision.max(first_revision_after_restore(&archive.plan.highest, now.as_secs()));
        predecessors.extend(archive.plan.clusters.iter().filter(|id| Some(**id) != head.cluster));
    }

    // Load both keyspaces, and verify the checksum.
    let loaded = load_keyspaces(&storage, node, head, &mut source, how, flags);
    // A wrong checksum explains any other error.
    let BackupSummary { description, checksum, is_secured } = source.verify_and_summarize(head, how.without_ring)?;
    let has_ring = loaded?;
    restored::remove_path_if_exists(&archive::scratch_dir(dir))?;
    let id = RestoreId { checksum, has_ring, time: now.as_secs() };

    // Make this node the only voter of the new cluster, and record which cluster the new one replaces.
    let loaded = storage.state().applied().unwrap_or(LOADED_POSITION);
    let at = Position { term: loaded.term + 1, index: loaded.index + 1 };
    let mut notes = vec![(settings::RESTORED_FROM.to_owned(), serde_json::to_string(&id)?)];
    if !how.isolated {
        let note = format!("{} {} {}", now.as_secs(), head.revision, at.index);
        notes.extend(predecessors.iter().map(|id| (settings::replaced_cluster_setting_name(*id), note.clone())));
    }
    let skipped = revision - head.revision;
    offline::force_single_voter(
        &storage,
        &RecoveryEntries { node, name: flags.name.clone(), at, skipped, settings: notes },
    )?;

    predecessors.extend(settings::replaced_clusters(&storage.state().subscribe_configuration().borrow()));
    if how.isolated {
        identity.set_isolated()?;
    }
    if is_secured {
        muster_listener::mark_data_dir_secured(dir)?;
    }
    // With `--isolated` there is no later bootstrap, so the cluster id is chosen now.
    let data = RestoredData { id, predecessors, cluster_id: how.isolated.then(world::uuid) };
    Ok(StagedRestore { data, description, revision })
}

/// Loads `/kv` and the ring, and returns whether the ring had any records.
fn load_keyspaces(
    storage: &Storage,
    node: Uuid,
    head: &BackupHeader,
    source: &mut Source,
    how: &Restore,
    flags: &Flags,
) -> Result<bool, Box<dyn Error + Send + Sync>> {
    let now = world::wall_clock();
    storage.state().load_backup(LOADED_POSITION, head.revision, now.as_millis() as u64, |add| {
        let loaded = source.for_each_item(&mut |item| match item {
            Item::Setting(name, _) if !settings::is_kept_by_restore(&name) => Ok(()),
            item => add(validate_backup_item(item, head)?).map_err(io::Error::other),
        });
        loaded.map_err(StateError::io)
    })?;
    let mut has_ring = false;
    if !how.without_ring
        && let Some(mut file) = source.ring_records()
    {
        let mut records = std::iter::from_fn(|| backup::decode_next_frame(&mut file).transpose()).peekable();
        has_ring = records.peek().is_some();
        if has_ring {
            // Timestamp the records with the time of the backup, capped at the current time. If the backup was made
            // with a clock that ran ahead, its future timestamp would otherwise stay in the data.
            ring::restore_ring_records(storage, node, &flags.name, head.made.min(now.as_secs()), records)?;
        }
    }
    Ok(has_ring)
}

/// Returns `item`, or an error if it violates a limit that every write to a running cluster must satisfy.
fn validate_backup_item(item: Item, head: &BackupHeader) -> io::Result<Item> {
    let is_unusable = |user: &users::User| user.secrets.hash.as_deref().is_some_and(users::exceeds_max_bcrypt_cost);
    let why = match &item {
        Item::Key(key, _) if !(1..=MAX_STORED_KEY).contains(&key.len()) => {
            format!("invalid key length of {} bytes; Muster allows 1 to {MAX_STORED_KEY}", key.len())
        }
        Item::Key(_, Some(found)) if found.modify_revision.max(found.create_revision) > head.revision => {
            format!("found a key that is newer than the backup's revision {}", head.revision)
        }
        Item::Users(all) if all.users.values().any(is_unusable) => {
            format!("found a password with a bcrypt cost above {}; set that password again", users::MAX_COST)
        }
        _ => return Ok(item),
    };
    Err(io::Error::other(why))
}

impl Source {
    /// Visits the items of `/kv`.
    fn for_each_item(&mut self, visit: &mut impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        match self {
            Self::Archive(archive) => archive.for_each_item(visit),
            Self::Etcd(file, _) => etcd::for_each_item(file, visit),
            Self::Backup { file, .. } => loop {
                match backup::decode_next_frame(file)? {
                    Item::End => return Ok(()),
                    item => visit(item)?,
                }
            },
        }
    }

    /// Returns the frames of the ring. Call this after [`Self::for_each_item`].
    fn ring_records(&mut self) -> Option<Box<dyn Read + '_>> {
        match self {
            Self::Backup { file, has_ring: true } => Some(Box::new(file)),
            Self::Archive(archive) => Some(Box::new(BufReader::new(&archive.replay.ring))),
            Self::Backup { has_ring: false, .. } | Self::Etcd(..) => None,
        }
    }

    /// Verifies the checksum of the file that was loaded, and returns a summary of its content.
    fn verify_and_summarize(self, head: &BackupHeader, without_ring: bool) -> io::Result<BackupSummary> {
        let (description, is_secured, verified) = match self {
            Self::Archive(archive) => return Ok(archive.summarize(without_ring)),
            Self::Etcd(_, verified) => (format!("revision {} of etcd", head.revision), false, verified),
            Self::Backup { file, has_ring: false } => {
                let description = format!("revision {}; releases before 3.8 LEFT OUT the ring", head.revision);
                (description, false, file.into_inner().finish()?)
            }
            Self::Backup { file, has_ring: true } => {
                let verified = file.into_inner().finish()?;
                let mut summary: Summary = serde_json::from_slice(&verified.last_block)?;
                if without_ring {
                    summary.ring_keys = None;
                }
                (summary.to_string(), summary.secured, verified)
            }
        };
        Ok(BackupSummary { description, checksum: verified.short_checksum, is_secured })
    }
}

#[cfg(test)]
mod tests {
    use muster_etcd_wire::messages::KeyValue;

    use super::*;
    use crate::model::auth::users::{Secrets, UserChange, Users};

    #[test]
    fn future_keys_and_costly_hashes_are_refused() {
        let is_taken = |item| validate_backup_item(item, &BackupHeader { cluster: None, revision: 7, made: 0 }).is_ok();
        let key = |mod_revision| {
            Item::Key(
                "a".into(),
                Some(crate::api::etcd::from_etcd_key_value(KeyValue { mod_revision, ..KeyValue::default() })),
            )
        };
        assert!(is_taken(key(7)) && !is_taken(key(8)));
        let user = |cost| {
            let secrets = Secrets::new(Some(bcrypt::hash("", 4).unwrap().replace("$04$", cost)));
            Item::Users(Users::default().apply_changes(&[UserChange::AddUser("ann".to_owned(), secrets)]).unwrap())
        };
        assert!(is_taken(user("$14$")) && !is_taken(user("$31$")));
    }
}
