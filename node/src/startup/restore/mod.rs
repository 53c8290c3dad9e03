//! `muster-node restore`: makes the data dir of a new cluster's only voter from a backup.
//!
//! ```text
//! verify the checksum ──> DIR/restoring ──> load /kv and the ring ──> continue as after a recovery ──> remove DIR/restoring
//! ```
//!
//! A node does not start while the marker exists, and the next restore begins anew. So a stream is verified while it is
//! loaded.

mod bolt;
mod etcd;
#[cfg(test)]
pub(crate) mod fuzz;
mod ring;

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek};
use std::path::Path;

use muster_api::backup::{FORMAT, Summary, read_format};
use muster_api::key::MAX_STORED_KEY;
use muster_cluster::world;
use muster_common::checksum::Verifier;
use muster_common::progress::Progress;

use self::bolt::Bolt;
use crate::flags::Flags;
use crate::members::identity::Identity;
use crate::model::backup::Item;
use crate::model::{settings, users};
use crate::raft::offline::{self, Continuation, SKIPPED_REVISIONS};
use crate::service::backup::{self, BackupHeader};
use crate::storage::state::StateError;
use crate::storage::{self, Position, Storage, StorageOptions};

/// How the data in a data dir of etcd gets into Muster. Only etcd can replay its log, so it has to run once more.
pub(crate) const ETCD_ADVICE: &str = "Start etcd on its data dir, because the last writes may be only in its log. Then \
    run `etcdctl snapshot save FILE` and `muster restore FILE --data-dir EMPTY_DIR`. If etcd has lost its majority, see \
    \"From a data dir\" in docs/operations/from-etcd.md";

const MARKER: &str = "restoring";
/// The start of 2026, in seconds since 1970.
const EPOCH: u64 = 1_767_225_600;
/// More revisions than a cluster assigns in a second, on average.
const REVISIONS_PER_SECOND: u64 = 100_000;
/// The position in the log that is recorded for the loaded items.
const LOADED: Position = Position { term: 1, index: 1 };

/// Why nothing was restored.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RestoreError(String);

enum Source {
    Backup { file: Box<BufReader<Verifier<Box<dyn Read>>>>, has_ring: bool },
    Etcd(Bolt<File>),
}

/// Whether a restore has begun in a data dir and has not ended.
pub fn is_unfinished(dir: &Path) -> bool {
    dir.join(MARKER).exists()
}

/// Whether etcd has used a folder as its data dir. The content of `member` may be readable only by etcd's user.
pub(crate) fn is_etcd_data_dir(dir: &Path) -> bool {
    dir.join("member").is_dir()
}

/// Restores a file into the data dir of `flags`. Returns the text for the operator.
///
/// # Errors
/// When the file is damaged, the data dir is not empty, or the disk fails.
pub fn run(file: &Path, with_ring: bool, flags: &Flags) -> Result<String, RestoreError> {
    let dir = &flags.data_dir;
    let path = if file == "-" { Path::new("standard input") } else { file }.display();
    let (head, source) =
        open(file).map_err(|error| RestoreError(format!("cannot use {path}: {error}; nothing was changed")))?;
    prepare(dir).map_err(|error| RestoreError(format!("cannot use {}: {error}", dir.display())))?;
    let revision = first_revision(&head, world::wall_clock().as_secs());
    let content = load(&head, source, revision, with_ring, flags)
        .map_err(|error| RestoreError(format!("{path} was not restored: {error}")))?;
    Ok(format!(
        "Restored {path}: {content}.\n\
         The store goes on at revision {revision}.\n\
         Start one node with --data-dir {}. Then start the others with empty data directories, and with --join or the registry.\n",
        dir.display()
    ))
}

/// The revision of the restored store. It grows with the time of day, faster than writes raise it. So it is above all that
/// clients may have seen, also after earlier restores.
fn first_revision(head: &BackupHeader, now: u64) -> u64 {
    let skipped = match head.made {
        // With a minute to spare, for clocks that differ.
        made @ 1.. if made <= now => (now - made + 60) * REVISIONS_PER_SECOND,
        _ => SKIPPED_REVISIONS,
    };
    (head.revision + skipped).max(now.saturating_sub(EPOCH) * REVISIONS_PER_SECOND)
}

fn open(path: &Path) -> io::Result<(BackupHeader, Source)> {
    if is_etcd_data_dir(path) {
        return Err(io::Error::other(format!("it is a data dir of etcd. {ETCD_ADVICE}")));
    }
    let (head, source) = if path == "-" { open_backup(io::stdin(), None)? } else { open_file(File::open(path)?)? };
    if head.revision >= 1 << 62 {
        return Err(io::Error::other("its revision is too high"));
    }
    Ok((head, source))
}

fn open_file(mut file: File) -> io::Result<(BackupHeader, Source)> {
    if !file.metadata()?.is_file() {
        return open_backup(file, None);
    }
    let size = Some(file.metadata()?.len());
    let is_backup = read_format(&mut file)?.is_some();
    file.rewind()?;
    let verified = Verifier::new(Progress::of_bytes("verifying", size, &file)).finish();
    file.rewind()?;
    if is_backup {
        return verified.and_then(|_| open_backup(file, size));
    }
    let neither = || io::Error::other("it is neither a backup of Muster nor a snapshot of etcd");
    let mut file = Bolt::open(file)?.ok_or_else(neither)?;
    verified
        .map_err(|error| io::Error::other(format!("{error}, or it comes from a data dir of etcd. {ETCD_ADVICE}")))?;
    Ok((etcd::head(&mut file)?, Source::Etcd(file)))
}

fn open_backup(stream: impl Read + 'static, size: Option<u64>) -> io::Result<(BackupHeader, Source)> {
    let stream: Box<dyn Read> = Box::new(Progress::of_bytes("restoring", size, stream));
    let mut file = Box::new(BufReader::new(Verifier::new(stream)));
    let other = || io::Error::other("it is not a backup of Muster, and a snapshot of etcd must be a regular file");
    let has_ring = read_format(&mut file)?.ok_or_else(other)? == FORMAT;
    Ok((backup::read(&mut file)?, Source::Backup { file, has_ring }))
}

/// Leaves the data dir with only the marker, and perhaps the folder that a new file system has.
fn prepare(dir: &Path) -> io::Result<()> {
    storage::log::create_dir(dir)?;
    let contents = || -> io::Result<Vec<_>> {
        let paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()?;
        Ok(paths
            .into_iter()
            .filter(|path| !["lost+found", "lock", MARKER].iter().any(|name| path.ends_with(name)))
            .collect())
    };
    if !is_unfinished(dir) && !contents()?.is_empty() {
        return Err(io::Error::other("it is not empty; nothing was changed. Move it away, or name another --data-dir"));
    }
    let _lock = storage::lock(dir).map_err(io::Error::other)?;
    File::create(dir.join(MARKER))?;
    File::open(dir)?.sync_all()?;
    contents()?.iter().try_for_each(|path| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) })
}

/// Returns what it has restored, for people.
fn load(
    head: &BackupHeader,
    mut source: Source,
    revision: u64,
    with_ring: bool,
    flags: &Flags,
) -> Result<String, Box<dyn std::error::Error>> {
    let dir = &flags.data_dir;
    let now = world::wall_clock();
    let storage = Storage::open(dir, &StorageOptions { cache_bytes: flags.cache_size.0, ..StorageOptions::default() })?;
    let mut identity = Identity::open(dir, false)?;
    let node = identity.id();
    let cluster = world::uuid();
    storage.state().load(LOADED, head.revision, now.as_millis() as u64, |add| {
        let loaded = source.items(&mut |item| match item {
            Item::Setting(name, _) if !settings::outlives_members(&name) => Ok(()),
            item => add(checked(item, head)?).map_err(io::Error::other),
        });
        loaded.map_err(|error| StateError(error.to_string()))
    })?;
    if with_ring && let Source::Backup { file, has_ring: true } = &mut source {
        let mut records = std::iter::from_fn(|| backup::read(file).transpose()).peekable();
        if records.peek().is_some() {
            // The earlier time, because a timestamp from the future would outlast a correction of the clock.
            ring::load(&storage, cluster, node, &flags.name, head.made.min(now.as_secs()), records)?;
            identity.set_has_ring(true)?;
        }
    }
    let content = source.finish(head, with_ring)?;
    let loaded = storage.state().applied().unwrap_or(LOADED);
    let at = Position { term: loaded.term + 1, index: loaded.index + 1 };
    let note = format!("{} {} {}", now.as_secs(), head.revision, at.index);
    offline::continue_alone(
        &storage,
        &Continuation {
            node,
            name: flags.name.clone(),
            at,
            replaced: head.cluster,
            skipped: revision - head.revision,
            note,
        },
    )?;
    storage.set_cluster_id(cluster)?;
    fs::remove_file(dir.join(MARKER))?;
    File::open(dir)?.sync_all()?;
    Ok(content)
}

/// Refuses an item that no request could have written.
fn checked(item: Item, head: &BackupHeader) -> io::Result<Item> {
    let is_unusable = |user: &users::User| user.secrets.hash.as_deref().is_some_and(users::is_too_costly);
    let why = match &item {
        Item::Key(key, _) if !(1..=MAX_STORED_KEY).contains(&key.len()) => {
            format!("it has a key of {} bytes; Muster takes 1 to {MAX_STORED_KEY}", key.len())
        }
        Item::Key(_, Some(found)) if found.modify_revision.max(found.create_revision) > head.revision => {
            format!("it has a key that is newer than its revision {}", head.revision)
        }
        Item::Users(all) if all.users.values().any(is_unusable) => {
            format!("it has a password with a bcrypt cost above {}; set that password again", users::MAX_COST)
        }
        _ => return Ok(item),
    };
    Err(io::Error::other(why))
}

impl Source {
    /// Visits the items of `/kv`.
    fn items(&mut self, visit: &mut impl FnMut(Item) -> io::Result<()>) -> io::Result<()> {
        match self {
            Self::Etcd(file) => etcd::items(file, visit),
            Self::Backup { file, .. } => loop {
                match backup::read(file)? {
                    Item::End => return Ok(()),
                    item => visit(item)?,
                }
            },
        }
    }

    /// Verifies the bytes that were loaded, and describes them for people.
    fn finish(self, head: &BackupHeader, with_ring: bool) -> io::Result<String> {
        let Self::Backup { file, has_ring } = self else { return Ok(format!("revision {} of etcd", head.revision)) };
        let last_block = file.into_inner().finish()?;
        if !has_ring {
            return Ok(format!("revision {}; releases before 3.8 LEFT OUT the ring", head.revision));
        }
        let summary: Summary = serde_json::from_slice(&last_block)?;
        Ok(Summary { ring_keys: summary.ring_keys.filter(|_| with_ring), ..summary }.to_string())
    }
}

#[cfg(test)]
mod tests {
    use muster_etcd_wire::messages::KeyValue;

    use super::*;
    use crate::model::users::{Secrets, UserChange, Users};

    #[test]
    fn future_keys_and_costly_hashes_are_refused() {
        let is_taken = |item| checked(item, &BackupHeader { cluster: None, revision: 7, made: 0 }).is_ok();
        let key = |mod_revision| {
            Item::Key("a".into(), Some(crate::api::etcd::versioned(KeyValue { mod_revision, ..KeyValue::default() })))
        };
        assert!(is_taken(key(7)) && !is_taken(key(8)));
        let user = |cost| {
            let secrets = Secrets::new(Some(bcrypt::hash("", 4).unwrap().replace("$04$", cost)));
            Item::Users(Users::default().changed(&[UserChange::AddUser("ann".to_owned(), secrets)]).unwrap())
        };
        assert!(is_taken(user("$14$")) && !is_taken(user("$31$")));
    }
}
