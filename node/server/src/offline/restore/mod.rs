//! `muster-node restore`: fills a data directory from a backup, an archive or an etcd snapshot.
//!
//! ```text
//! load the data ──> verify the checksum ──> make this node the only voter ──> replace what the directory held
//! ```
//!
//! The data then [waits for the bootstrap](muster_store::datadir::restored). Nothing is replaced before the last step, so it is
//! safe to verify a backup while loading it.

mod archive;
mod bolt;
mod etcd;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod predecessors;
mod ring;

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use muster_api::backup::{Summary, read_header};
use muster_api::events::Restoration;
use muster_api::key::MAX_STORED_KEY;
use muster_cluster::keyring::Keyring;
use muster_cluster::world;
use muster_common::archive::is_archive;
use muster_common::checksum::{CHUNK_BYTES, Verified, Verifier};
use muster_common::paths::shell_quote_path;
use muster_common::progress::Progress;
use muster_replication::raft::offline::{self, RecoveryEntries, SKIPPED_REVISIONS};
use muster_store::datadir::identity::Identity;
use muster_store::datadir::restored::RestoredData;
use muster_store::datadir::state::{Command, DirError, DirState};
use muster_store::error::StateError;
use muster_store::files::layout::{LOADING, LOG, REPLAY, RING};
use muster_store::files::{layout, remove_path_if_exists};
use muster_store::model::auth::users;
use muster_store::model::backup::{Item, KeyOrder, RestoreId};
use muster_store::model::{ClusterOperation, Position, records, settings};
use muster_store::options::StorageOptions;
use muster_store::storage::Storage;
use uuid::Uuid;

pub(crate) use self::archive::ArchivePlan;
use self::archive::{ArchiveSource, Tolerance};
use self::bolt::Bolt;
use self::predecessors::{choose_predecessors, describe_predecessors};
pub(super) use self::ring::adopt_ring_files;
use crate::archive::ArchiveError;
use crate::flags::{ArchiveLocation, Flags, Restore, Verify};
use crate::members::peer_filter::USERS_ADVICE;
use crate::members::peer_keys::PeerKeys;
use crate::service::backup::{self, BackupHeader};
use crate::signals;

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
    #[error("{}{source}", match source {
        ArchiveError::Unconfirmed | ArchiveError::Stale(_) | ArchiveError::StaleRing(_) | ArchiveError::Incomplete(_) => String::new(),
        _ => format!("cannot use the archive {url}: "),
    })]
    Archive {
        /// The archive's URL or directory.
        url: String,
        /// What is wrong with the archive.
        source: ArchiveError,
    },
    /// The operator has not said what the restored cluster is.
    #[error(
        "say what the restored cluster is; nothing was changed. With --replace, it takes over from the cluster that made \
         the backup: clients and registries follow it, and old nodes are fenced. With --clone, it is an independent \
         cluster, as for a drill. With --isolated, it is a single node for inspection"
    )]
    NoPurpose,
    /// The backup does not tell which cluster to replace.
    #[error(
        "this is the backup of an isolated copy, so name the cluster to replace with --replace=ID; nothing was changed. \
         The id in this file is the copy's own, and would fence no node. For the original cluster's id, run `muster \
         verify` on a backup that it made itself, `muster archive status` on its archive, or `muster status` on one of \
         its nodes"
    )]
    UnknownPredecessor,
    /// The data directory is in use or already holds data, and is unchanged.
    #[error(transparent)]
    Refused(#[from] DirError),
    /// The restore would take ring data away from the node's cluster.
    #[error(
        "{0} holds ring data that the node has not yet handed over, and that its cluster may need; nothing was \
         changed. Start the node, so that it rejoins. If that cluster is gone for good, add --abandon-data"
    )]
    RingData(PathBuf),
    /// The data directory cannot be written.
    #[error("cannot use {dir}: {source}")]
    DataDir {
        /// The data directory.
        dir: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The restore failed partway. Unless the data directory holds an earlier restore, no node starts on it until a
    /// restore has succeeded.
    #[error("failed to restore {file}: {source}")]
    Load {
        /// The file, or `standard input`.
        file: PathBuf,
        /// The error of the file or of the storage.
        source: Box<dyn Error + Send + Sync>,
    },
}

impl RestoreError {
    pub(crate) fn archive(url: &impl ToString, source: ArchiveError) -> Self {
        Self::Archive { url: url.to_string(), source }
    }
}

enum Source {
    Backup(Box<BufReader<Verifier<Box<dyn Read>>>>),
    Etcd(Bolt<File>, Verified, etcd::KeysWithoutLease),
    Archive(Box<ArchiveSource>),
}

/// A summary of a backup file, available once the file has been read and verified.
struct BackupSummary {
    /// A human-readable description.
    description: String,
    checksum: u64,
    /// The moment of the ring's data in seconds since 1970, or `None` if the source has no ring.
    ring_time: Option<u64>,
    /// Whether the cluster that made the backup used `--secret`.
    is_secured: bool,
    /// Whether an isolated copy made the backup.
    is_isolated: bool,
}

/// Data that has been loaded and verified. [`Self::stage`] completes the restore.
pub(crate) struct LoadedRestore {
    data: RestoredData,
    is_secured: bool,
    /// The cluster that made the backup, unless that was etcd or an isolated copy.
    origin: Option<Uuid>,
    /// The id of the isolated copy that made the backup, if one did.
    isolated_copy: Option<Uuid>,
    /// A human-readable description.
    pub(crate) description: String,
    /// The revision at which the store continues.
    revision: u64,
}

impl LoadedRestore {
    pub(crate) fn stage(&self, dir: &Path) -> io::Result<()> {
        if self.is_secured {
            muster_listener::mark_data_dir_secured(dir)?;
        }
        self.data.stage(dir)
    }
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
    let check_purpose = || how.purpose.to_arg().map(drop).ok_or(RestoreError::NoPurpose);
    // Check the source as far as possible before touching the data directory.
    let LoadedRestore { description, revision, data, is_secured, origin, .. } =
        if is_archive(&how.file) && !is_etcd_data_dir(&how.file) {
            check_purpose()?;
            let url = how.file.to_string_lossy();
            let failed = |error| RestoreError::archive(&url, error);
            let (location, secrets) = open_archive(&url, flags)?;
            let plan = ArchivePlan::new(&location, &secrets, how).map_err(failed)?;
            if plan.catalog.expects_encryption && !plan.branch.timeline.is_encrypted {
                return Err(failed(ArchiveError::NeedsConsent(plan.branch.name)));
            }
            let tolerance = if how.allow_older_copy { Tolerance::Corruption } else { Tolerance::MissingSlots };
            restore_into_data_dir(how, flags, file, |flags| plan.replay(flags, tolerance).map_err(failed))?
        } else {
            let opened = open_restore_source(how).map_err(|source| RestoreError::File { file: file.into(), source })?;
            if !matches!(opened.1, Source::Etcd(..)) {
                check_purpose()?;
            }
            restore_into_data_dir(how, flags, file, |_| Ok(opened))?
        };
    let mut next = if how.purpose.isolated {
        describe_isolated_start(dir)
    } else if how.purpose.clone {
        "Start this node and then the others, with a registry or a --join list of their own, and without the --archive of \
         the original. On each other node, either run the same restore first or use an empty data directory."
            .to_owned()
    } else {
        format!(
            "{}\nOnce the old cluster has stopped, start this node and then the others, with their usual flags. On each \
             other node, either run the same restore first or use an empty data directory. Keep the old directories, \
             which may have later writes.",
            describe_predecessors(&data.predecessors, origin)
        )
    };
    if data.has_users && !is_secured && flags.tls.secret.is_none() && !how.purpose.isolated {
        next += &format!(
            "\nThe data has users, so by default the node talks to no node on another machine. {USERS_ADVICE}."
        );
    }
    Ok(format!("Restored {}: {description}.\nThe store continues at revision {revision}.\n{next}\n", file.display()))
}

/// Tells the operator how to start the node of an isolated copy.
pub(super) fn describe_isolated_start(dir: &Path) -> String {
    format!("Start a node with --data-dir {} and a free --http port. It opens no peer port.", shell_quote_path(dir))
}

/// Locks the data directory, loads the source that `open` returns, and stages the data for a new node.
fn restore_into_data_dir(
    how: &Restore,
    flags: &Flags,
    file: &Path,
    open: impl FnOnce(&Flags) -> Result<(BackupHeader, Source), RestoreError>,
) -> Result<LoadedRestore, RestoreError> {
    let (locked, state, _) = Command::Restore.lock(&flags.data_dir)?;
    let dir = locked.path();
    let flags = &Flags { data_dir: dir.to_owned(), ..flags.clone() };
    let failed = |source| RestoreError::DataDir { dir: dir.to_owned(), source };
    if layout::is_reserved_path(dir, &how.file) {
        let source = io::Error::other("the restore would delete it, so move it out of the data directory");
        return Err(RestoreError::File { file: file.into(), source });
    }
    if state == DirState::Rejoining && !how.abandon_data && dir.join(RING).join(LOG).try_exists().map_err(failed)? {
        return Err(RestoreError::RingData(dir.to_owned()));
    }
    RestoredData::begin_restore(dir).map_err(failed)?;

    let node = world::uuid();
    let loaded = open(flags).and_then(|(head, source)| {
        load_source(&head, source, node, how, flags).map_err(|source| RestoreError::Load { file: file.into(), source })
    });
    // The mark of an isolated copy is at the end of the backup.
    let loaded = loaded.and_then(|loaded| match how.purpose.replace.as_deref().zip(loaded.isolated_copy) {
        Some((named, copy)) if named.is_empty() || named.contains(&copy) => Err(RestoreError::UnknownPredecessor),
        Some(_) | None => Ok(loaded),
    });
    let loaded = loaded.inspect_err(|error| {
        let had_restore = matches!(state, DirState::Restoring | DirState::Staged);
        // If the source was refused, leave the directory as it was.
        let _: Result<_, _> = match error {
            RestoreError::Archive { .. } | RestoreError::UnknownPredecessor if !had_restore => {
                RestoredData::discard(dir)
            }
            _ => RestoredData::remove_work_files(dir),
        };
    })?;

    RestoredData::remove_previous_node(dir).map_err(failed)?;
    let created =
        Identity::create(dir, node).and_then(|mut it| if how.purpose.isolated { it.set_isolated() } else { Ok(()) });
    created.map_err(io::Error::other).and_then(|()| loaded.stage(dir)).map_err(failed)?;
    Ok(loaded)
}

/// Restores an archive or an etcd snapshot into a temporary directory. Returns the text for the operator.
///
/// # Errors
/// Fails if any object that the restore needs is missing or corrupt.
pub fn rehearse_restore(how: &Verify, flags: &Flags) -> Result<String, RestoreError> {
    let restore =
        Restore { file: how.url.0.clone().into(), point: how.point.clone(), store: how.store, ..Restore::default() };
    let dir = create_temp_dir().map_err(|source| RestoreError::DataDir { dir: std::env::temp_dir(), source })?;
    let flags = Flags { data_dir: dir.path().into(), ..flags.clone() };
    if restore.file.is_file() {
        let file = || restore.file.clone();
        let (head, source) =
            open_restore_source(&restore).map_err(|source| RestoreError::File { file: file(), source })?;
        let loaded = load_source(&head, source, Uuid::new_v4(), &restore, &flags);
        let loaded = loaded.map_err(|source| RestoreError::Load { file: file(), source })?;
        return Ok(format!("The file can be restored: {}.\n", loaded.description));
    }
    let (location, secrets) = open_archive(&how.url, &flags)?;
    let failed = |error| RestoreError::archive(&location, error);
    let plan = ArchivePlan::new(&location, &secrets, &restore).map_err(failed)?;
    let meant = if how.point.timeline.is_some() { std::slice::from_ref(&plan.branch) } else { &plan.catalog.branches };
    super::archive::check_age(meant, how.age).map_err(failed)?;
    let loaded = load_archive(&location, plan, Uuid::new_v4(), &flags)?;
    Ok(format!("The archive can be restored: {}.\n", loaded.description))
}

/// Creates a temporary directory for decrypted data. From now on, SIGINT and SIGTERM delete it and end the process.
pub(super) fn create_temp_dir() -> io::Result<tempfile::TempDir> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut signals = {
        let _context = runtime.enter();
        signals::install_stop_signals()?
    };
    let dir = tempfile::TempDir::with_prefix("muster-archive-")?;
    let path = dir.path().to_owned();
    world::detach(move || {
        runtime.block_on(signals::wait_for_stop_signal(&mut signals));
        // The other threads may still be creating files.
        while fs::remove_dir_all(&path).is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty) {}
        std::process::exit(1);
    });
    Ok(dir)
}

/// Loads an archive for the node `node`. Unlike `muster restore`, this needs the whole ring. Blocks.
pub(crate) fn load_archive(
    location: &ArchiveLocation,
    plan: ArchivePlan,
    node: Uuid,
    flags: &Flags,
) -> Result<LoadedRestore, RestoreError> {
    let (head, source) =
        plan.replay(flags, Tolerance::Nothing).map_err(|error| RestoreError::archive(location, error))?;
    load_source(&head, source, node, &Restore::default(), flags)
        .map_err(|source| RestoreError::Load { file: location.to_string().into(), source })
}

/// Parses the URL of an archive, and reads the secrets that may open it.
pub(super) fn open_archive(url: &str, flags: &Flags) -> Result<(ArchiveLocation, Keyring), RestoreError> {
    let location = url.parse().map_err(|why| RestoreError::archive(&"URL", ArchiveError::local(why)))?;
    let secrets =
        PeerKeys::read_once(flags).map_err(|error| RestoreError::archive(&url, ArchiveError::local(error)))?;
    Ok((location, secrets))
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

fn open_restore_source(how: &Restore) -> io::Result<(BackupHeader, Source)> {
    let path = how.file.as_path();
    if how.point.to.is_some() || how.point.timeline.is_some() {
        return Err(io::Error::other("--to and --timeline need an archive, which is a URL or an existing directory"));
    }
    if is_etcd_data_dir(path) {
        return Err(io::Error::other(format!("it is an etcd data directory. {ETCD_ADVICE}")));
    }
    let (head, source) = if path == "-" {
        open_backup_stream(io::stdin(), None)?
    } else if path.is_file() {
        open_file(File::open(path)?)?
    } else {
        open_backup_stream(File::open(path)?, None)?
    };
    if head.revision >= 1 << 62 {
        return Err(io::Error::other("the backup's revision is too high"));
    }
    Ok((head, source))
}

fn open_file(mut file: File) -> io::Result<(BackupHeader, Source)> {
    let size = Some(file.metadata()?.len());
    let is_backup = read_header(&mut file)?;
    file.rewind()?;
    if is_backup {
        return open_backup_stream(file, size);
    }
    let verified = Verifier::new(Progress::wrap_stream("verifying", size, &file)).finish();
    file.rewind()?;
    let neither = || io::Error::other("it is neither a Muster backup nor an etcd snapshot");
    let mut file = Bolt::open(file)?.ok_or_else(neither)?;
    let verified = verified.map_err(|error| {
        io::Error::other(format!("{error}, or it comes from an etcd data directory. {ETCD_ADVICE}"))
    })?;
    Ok((etcd::read_header(&mut file)?, Source::Etcd(file, verified, etcd::KeysWithoutLease::default())))
}

fn open_backup_stream(stream: impl Read + 'static, size: Option<u64>) -> io::Result<(BackupHeader, Source)> {
    let stream: Box<dyn Read> = Box::new(Progress::wrap_stream("restoring", size, stream));
    let mut file = Box::new(BufReader::with_capacity(CHUNK_BYTES, Verifier::new(stream)));
    if !read_header(&mut file)? {
        return Err(io::Error::other("it is not a Muster backup, and an etcd snapshot must be a regular file"));
    }
    match backup::decode_next_frame(&mut file) {
        Ok(header) => Ok((header, Source::Backup(file))),
        // A wrong checksum explains any other error.
        Err(error) => Err(file.into_inner().finish().err().unwrap_or(error)),
    }
}

/// Loads the source into [`LOADING`], as the data of the node `node`.
fn load_source(
    head: &BackupHeader,
    mut source: Source,
    node: Uuid,
    how: &Restore,
    flags: &Flags,
) -> Result<LoadedRestore, Box<dyn Error + Send + Sync>> {
    let dir = &flags.data_dir;
    let now = world::wall_clock();
    // The data bypasses the log, so two segments of the usual size would take longer to zero than a small restore takes.
    let options =
        StorageOptions { cache_bytes: flags.cache_size().0, segment_bytes: 2 << 20, ..StorageOptions::default() };
    remove_path_if_exists(&dir.join(LOADING))?;
    let storage = Storage::open(&dir.join(LOADING), &options)?;

    // Clients may have seen an archive's later revisions, and its other clusters.
    let mut revision = first_revision_after_restore(head, now.as_secs());
    let mut origins = Vec::from_iter(head.cluster);
    let is_from_etcd = matches!(source, Source::Etcd(..));
    let mut succession = None;
    let mut is_unauthenticated = false;
    if let Source::Archive(archive) = &source {
        succession = Some(records::ARCHIVE_SUCCESSION.set(archive.plan.succession.clone()));
        is_unauthenticated = !archive.plan.branch.timeline.is_encrypted && !how.allow_unauthenticated;
        revision = revision.max(first_revision_after_restore(&archive.plan.highest, now.as_secs()));
        origins.extend(&archive.plan.clusters);
    }

    // Load both keyspaces, and verify the checksum.
    let loaded = load_keyspaces(&storage, node, head, revision, &mut source, how, flags);
    // A wrong checksum explains any other error.
    let BackupSummary { description, checksum, ring_time, is_secured, is_isolated } =
        source.verify_and_summarize(head, how.without_ring)?;
    let (has_ring, mut inherited) = loaded?;
    remove_path_if_exists(&dir.join(REPLAY))?;
    let id = RestoreId { checksum, has_ring, is_clone: how.purpose.clone, time: now.as_secs() };

    // Make this node the only voter of the new cluster, and record which cluster the new one replaces.
    let loaded = storage.state().applied().unwrap_or(LOADED_POSITION);
    let at = Position { term: loaded.term + 1, index: loaded.index + 1 };
    // The time lets `muster revert` select the restored state, before the first write.
    let mut notes = vec![records::RESTORED_FROM.set(id), ClusterOperation::NoteTime(now.as_secs())];
    let restoration = Restoration {
        is_recovery: false,
        time_ms: now.as_millis() as u64,
        kv_time_ms: (head.made > 0).then(|| head.made.saturating_mul(1_000)),
        ring_time_ms: ring_time.filter(|_| !how.without_ring).map(|time| time.saturating_mul(1_000)),
    };
    notes.push(records::RESTORATION.set(restoration));
    // A migration from etcd loses no write, and its clients keep their sessions.
    if !is_from_etcd {
        notes.push(records::LEASES_RENEWABLE_FROM.set(at.index));
    }
    if !how.purpose.isolated {
        notes.push(records::ASSEMBLING.set(true));
    }
    let named = how.purpose.replace.as_deref().unwrap_or_default();
    let mut predecessors = choose_predecessors(&origins, named);
    // An inherited claim may come from `--restore-if-empty`, and fence nothing. Naming its cluster states the takeover.
    inherited.retain(|id| !named.contains(id));
    predecessors.retain(|id| is_successor(how) && !inherited.contains(id));
    if is_successor(how) {
        let note = records::Replacement {
            time: now.as_secs(),
            revision: head.revision,
            index: at.index,
            is_stated: how.purpose.replace.is_some(),
        };
        notes.extend(predecessors.iter().map(|id| records::REPLACED.of(id).set(note)));
        notes.extend(succession.filter(|_| origins.iter().any(|id| predecessors.contains(id))));
    }
    offline::force_single_voter(
        &storage,
        &RecoveryEntries { node, name: flags.name.clone(), at, skipped: 0, settings: notes },
    )?;

    predecessors.extend(inherited);
    // With `--isolated` there is no later bootstrap, so the cluster id is chosen now.
    let cluster_id = how.purpose.isolated.then(world::uuid);
    let has_users = storage.state().subscribe_users().borrow().enabled;
    let data = RestoredData { id, predecessors, cluster_id, is_unauthenticated, has_users };
    let origin = head.cluster.filter(|_| !is_isolated);
    let isolated_copy = head.cluster.filter(|_| is_isolated);
    Ok(LoadedRestore { data, is_secured, origin, isolated_copy, description, revision })
}

/// Whether the restored cluster follows the one that made the backup. `--restore-if-empty` gives no flag, and does.
fn is_successor(how: &Restore) -> bool {
    !how.purpose.clone && !how.purpose.isolated
}

/// Loads `/kv`, which continues at `revision`, and the ring. Returns whether the ring had any records, and the clusters
/// that the source had replaced.
fn load_keyspaces(
    storage: &Storage,
    node: Uuid,
    head: &BackupHeader,
    revision: u64,
    source: &mut Source,
    how: &Restore,
    flags: &Flags,
) -> Result<(bool, Vec<Uuid>), Box<dyn Error + Send + Sync>> {
    let now = world::wall_clock();
    let mut inherited = Vec::new();
    let order = if matches!(source, Source::Etcd(..)) { KeyOrder::History } else { KeyOrder::Sorted };
    storage.state().load_backup(LOADED_POSITION, revision, now.as_millis() as u64, order, |add| {
        let loaded = source.for_each_item(&mut |item| match item {
            Item::Setting(name, _) if !settings::is_kept_by_restore(&name, is_successor(how)) => Ok(()),
            item => {
                if let Item::Setting(name, _) = &item {
                    inherited.extend(settings::parse_replaced_cluster(name));
                }
                add(validate_backup_item(item, head)?).map_err(io::Error::other)
            }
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
    Ok((has_ring, inherited))
}

/// Returns `item`, or an error if it violates a limit that every write to a running cluster must satisfy.
fn validate_backup_item(item: Item, head: &BackupHeader) -> io::Result<Item> {
    let is_unusable = |user: &users::User| user.secrets.hash.as_deref().is_some_and(users::exceeds_max_bcrypt_cost);
    let why = match &item {
        Item::Key(key, _) | Item::KeptList(key, _) | Item::KeptVersion { key, .. }
            if !(1..=MAX_STORED_KEY).contains(&key.len()) =>
        {
            format!("invalid key length of {} bytes; Muster allows 1 to {MAX_STORED_KEY}", key.len())
        }
        Item::Key(_, Some(found)) if found.modify_revision.max(found.create_revision) > head.revision => {
            format!("found a key that is newer than the backup's revision {}", head.revision)
        }
        Item::KeptVersion { revision, .. } if *revision > head.revision => {
            format!("found a kept version that is newer than the backup's revision {}", head.revision)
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
            Self::Etcd(file, _, without_lease) => etcd::for_each_item(file, visit).map(|keys| *without_lease = keys),
            Self::Backup(file) => loop {
                match backup::decode_next_frame(file)? {
                    Item::End => return Ok(()),
                    item => visit(item)?,
                }
            },
        }
    }

    /// Returns the frames of the ring. Call this after [`Self::for_each_item`].
    fn ring_records(&mut self) -> Option<Box<dyn BufRead + '_>> {
        match self {
            Self::Backup(file) => Some(Box::new(file)),
            Self::Archive(archive) => Some(Box::new(BufReader::new(&archive.replay.ring))),
            Self::Etcd(..) => None,
        }
    }

    /// Verifies the checksum of the file that was loaded, and returns a summary of its content.
    fn verify_and_summarize(self, head: &BackupHeader, without_ring: bool) -> io::Result<BackupSummary> {
        let (mut ring_time, mut is_isolated) = (None, false);
        let (description, is_secured, verified) = match self {
            Self::Archive(archive) => return Ok(archive.summarize(without_ring)),
            Self::Etcd(_, verified, without_lease) => {
                (format!("revision {} of etcd{without_lease}", head.revision), false, verified)
            }
            Self::Backup(file) => {
                let verified = file.into_inner().finish()?;
                let mut summary: Summary = serde_json::from_slice(&verified.last_block)?;
                if without_ring {
                    summary.ring_keys = None;
                }
                ring_time = summary.ring_keys.is_some().then_some(head.made);
                is_isolated = summary.isolated;
                (summary.to_string(), summary.secured, verified)
            }
        };
        Ok(BackupSummary { description, checksum: verified.short_checksum, ring_time, is_secured, is_isolated })
    }
}

#[cfg(test)]
mod tests {
    use muster_etcd_wire::messages::KeyValue;
    use muster_store::model::auth::users::{Secrets, UserChange, Users};

    use super::*;

    #[test]
    fn future_keys_and_costly_hashes_are_refused() {
        let is_taken = |item| validate_backup_item(item, &BackupHeader { cluster: None, revision: 7, made: 0 }).is_ok();
        let key = |mod_revision| {
            Item::Key(
                "a".into(),
                Some(
                    crate::service::etcd::from_etcd_key_value(KeyValue { mod_revision, ..KeyValue::default() }).into(),
                ),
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
