//! `muster-node restore`: makes the data dir of a new cluster's only voter from a backup.
//!
//! ```text
//! verify the checksum ──> DIR/restoring ──> load the items ──> continue as after a recovery ──> remove DIR/restoring
//! ```
//!
//! A node does not start while the marker exists, and the next restore begins anew.

mod bolt;
mod etcd;
#[cfg(test)]
pub(crate) mod fuzz;

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::Path;

use muster_api::key::MAX_STORED_KEY;
use muster_cluster::world;
use muster_common::checksum;

use self::bolt::Bolt;
use crate::flags::Flags;
use crate::members::identity::Identity;
use crate::model::backup::Item;
use crate::model::settings;
use crate::raft::offline::{self, Continuation, SKIPPED_REVISIONS};
use crate::service::backup::BackupHeader;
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
    Backup(BufReader<File>),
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
pub fn run(file: &Path, flags: &Flags) -> Result<String, RestoreError> {
    let dir = &flags.data_dir;
    let path = file.display();
    let (head, source) =
        open(file).map_err(|error| RestoreError(format!("cannot use {path}: {error}; nothing was changed")))?;
    prepare(dir).map_err(|error| RestoreError(format!("cannot use {}: {error}", dir.display())))?;
    let revision = first_revision(&head, world::wall_clock().as_secs());
    load(&head, source, revision, flags).map_err(|error| RestoreError(format!("{path} was not restored: {error}")))?;
    Ok(format!(
        "Restored {path}, which was made at revision {}. The store goes on at revision {revision}.\n\
         Start one node with --data-dir {}. Then start the others with empty data directories, and with --join or the registry.\n",
        head.revision,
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
    let mut file = BufReader::new(File::open(path)?);
    let opened = match crate::service::backup::read_head(&mut file)? {
        Some(head) => Some((Ok(head), Source::Backup(file))),
        None => Bolt::open(file.into_inner())?.map(|mut file| (etcd::head(&mut file), Source::Etcd(file))),
    };
    let (head, source) =
        opened.ok_or_else(|| io::Error::other("it is neither a backup of Muster nor a snapshot of etcd"))?;
    if !checksum::is_intact(path)? {
        let hint = match source {
            Source::Etcd(_) => format!(", or it comes from a data dir of etcd. {ETCD_ADVICE}"),
            Source::Backup(_) => String::new(),
        };
        return Err(io::Error::other(format!("its checksum is wrong, so it is incomplete or damaged{hint}")));
    }
    match head? {
        head if head.revision < 1 << 62 => Ok((head, source)),
        _ => Err(io::Error::other("its revision is too high")),
    }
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

fn load(head: &BackupHeader, source: Source, revision: u64, flags: &Flags) -> Result<(), Box<dyn std::error::Error>> {
    let dir = &flags.data_dir;
    let now = world::wall_clock();
    let storage = Storage::open(dir, &StorageOptions::default())?;
    let node = Identity::open(dir, false)?.id();
    storage.state().load(LOADED, head.revision, now.as_millis() as u64, |add| {
        let mut add = |item| match item {
            Item::Setting(name, _) if !settings::outlives_members(&name) => Ok(()),
            Item::Key(key, _) if !(1..=MAX_STORED_KEY).contains(&key.len()) => Err(io::Error::other(format!(
                "it has a key of {} bytes; Muster takes 1 to {MAX_STORED_KEY}",
                key.len()
            ))),
            item => add(item).map_err(io::Error::other),
        };
        match source {
            Source::Etcd(mut file) => etcd::items(&mut file, &mut add),
            Source::Backup(mut file) => loop {
                match crate::service::backup::read(&mut file) {
                    Ok(Item::End) => break Ok(()),
                    item => item.and_then(&mut add).map_err(|error| StateError(error.to_string()))?,
                }
            },
        }
        .map_err(|error| StateError(error.to_string()))
    })?;
    let at = Position { term: LOADED.term + 1, index: LOADED.index + 1 };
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
    storage.set_cluster_id(world::uuid())?;
    fs::remove_file(dir.join(MARKER))?;
    Ok(File::open(dir)?.sync_all()?)
}
