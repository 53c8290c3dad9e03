//! The directories of the state, each with an engine, and the file that names the one in use.
//!
//! ```text
//! state/current = 4     state/4/   in use
//!                       state/5/   receives a snapshot; becomes the state when `current` is replaced and says 5
//! ```
//!
//! A crash leaves the old state or the new one. The next start removes the other.

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_cluster::world;

use super::engine::Engine;
use super::key_count::KeyCount;
use super::room::WAITING_FOR_SNAPSHOT;
use super::rows::{APPLIED, DROPPED};
use super::{StateError, applied, intact};
use crate::model::ReadError;
use crate::storage::corruption::ASK_DOCTOR;
use crate::storage::log::{create_dir, sync_dir};
use crate::storage::{OpenError, Position, exists, lock};

/// An engine and its directory.
pub(in crate::storage) struct Generation {
    pub(super) number: u64,
    pub(in crate::storage) dir: PathBuf,
    engine: Option<Engine>,
    pub(super) key_count: KeyCount,
    /// It has the row [`DROPPED`], and no keys.
    pub(in crate::storage) is_dropped: bool,
    /// Its directory is deleted when it is dropped.
    doomed: AtomicBool,
    /// Held until the engine is closed. The engine itself does not notice another one in its directory.
    _lock: File,
}

impl Generation {
    /// Opens the engine in use, or creates the first. Removes all others.
    pub(in crate::storage) fn open_current(state_dir: &Path, cache_bytes: u64) -> Result<Self, OpenError> {
        create_dir(state_dir).map_err(|error| OpenError::io("create", state_dir, error))?;
        let path = state_dir.join("current");
        let number = match std::fs::read_to_string(&path) {
            Ok(text) => Some(
                text.trim()
                    .parse::<u64>()
                    .map_err(|_| OpenError::corrupt(&path, 0, "the file does not hold a number"))?,
            ),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(OpenError::io("read", &path, error)),
        };
        let Some(number) = number else {
            // A first start may have ended before it wrote `current`. Engines are empty then, and possibly incomplete.
            for (other, dir) in generations(state_dir)? {
                let old = dir.join(OLD_TABLES);
                let tables = if exists(&old)? { old } else { dir };
                if exists(&tables.join("current"))? && !is_empty(&Self::open(tables, other, cache_bytes)?)? {
                    return Err(OpenError::corrupt(&path, 0, "it is missing, but the state that it named is there"));
                }
            }
            remove_others(state_dir, None)?;
            let first = Self::open(state_dir.join("1"), 1, cache_bytes)?;
            first.make_current(state_dir).map_err(|error| OpenError::io("write", &path, error))?;
            return Ok(first);
        };
        let number = adopt_tables(state_dir, number)?;
        let dir = state_dir.join(number.to_string());
        if !exists(&dir)? {
            return Err(OpenError::corrupt(&dir, 0, "the directory is missing"));
        }
        // Others are removed only after that, since `current` may be damaged.
        let current = Self::open(dir, number, cache_bytes)?;
        remove_others(state_dir, Some(number))?;
        Ok(current)
    }

    /// Creates an empty engine beside the one in use. It is deleted when dropped, unless it was made current.
    pub(super) fn stage(state_dir: &Path, number: u64, cache_bytes: u64) -> Result<Self, OpenError> {
        let dir = state_dir.join(number.to_string());
        if dir.exists() {
            std::fs::remove_dir_all(&dir).map_err(|error| OpenError::io("remove", &dir, error))?;
        }
        let generation = Self::open(dir, number, cache_bytes)?;
        generation.doom();
        Ok(generation)
    }

    fn open(dir: PathBuf, number: u64, cache_bytes: u64) -> Result<Self, OpenError> {
        create_dir(&dir).map_err(|error| OpenError::io("create", &dir, error))?;
        let lock = lock(&dir)?;
        intact::check(&dir)?;
        // The engine panics on some damaged files.
        let engine = quietly(|| Engine::open(&dir, cache_bytes)).map_err(|error| match error {
            lsm_tree::Error::InvalidVersion(version) => OpenError::newer(&dir, version.into()),
            lsm_tree::Error::Io(error) => OpenError::io("open", &dir, error),
            other => OpenError::corrupt(&dir, 0, &format!("the state engine cannot read it ({other:?})")),
        })?;
        engine.open_values()?;
        let is_dropped = engine.get(DROPPED).map_err(|error| OpenError::Corrupt(error.0))?.is_some();
        Ok(Self {
            number,
            dir,
            engine: Some(engine),
            key_count: KeyCount::default(),
            is_dropped,
            doomed: AtomicBool::new(false),
            _lock: lock,
        })
    }

    /// Makes this the state, also after a crash.
    pub(super) fn make_current(&self, state_dir: &Path) -> std::io::Result<()> {
        // Before the file says so: the directory that `current` names must never be deleted.
        self.doomed.store(false, Ordering::SeqCst);
        // After an error, it may say so all the same. The next start removes what is left over.
        write_current(state_dir, self.number)
    }

    /// Deletes the directory when the engine is dropped.
    pub(super) fn doom(&self) {
        self.doomed.store(true, Ordering::SeqCst);
    }

    pub(in crate::storage) fn engine(&self) -> Result<&Engine, StateError> {
        self.engine.as_ref().ok_or_else(|| StateError("the state is closed".to_owned()))
    }

    /// Refuses a read of a dropped state, in which every key would seem to be absent.
    pub(in crate::storage) fn check_not_dropped(&self) -> Result<(), ReadError> {
        if self.is_dropped { Err(ReadError::NotReady(WAITING_FOR_SNAPSHOT.to_owned())) } else { Ok(()) }
    }

    /// The error for a row that cannot be parsed.
    pub(super) fn unreadable(&self, row: &[u8]) -> StateError {
        StateError(format!("{}: the row `{}` cannot be read; {ASK_DOCTOR}", self.dir.display(), row.escape_ascii()))
    }

    /// Syncs the names of all files. Some file systems free the space of deleted files only with this.
    pub(in crate::storage) fn sync_names(&self) -> Result<(), StateError> {
        let engine = self.engine()?;
        let synced = sync_dir(&self.dir.join("tables")).and_then(|()| sync_dir(&self.dir));
        synced.and_then(|()| engine.values().sync_names()).map_err(|error| engine.error(error))
    }
}

thread_local! {
    /// A panic on this thread becomes an error, and prints nothing.
    static EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Turns a panic of the engine into an error, without the text and the backtrace that a panic prints.
fn quietly<T>(open: impl FnOnce() -> lsm_tree::Result<T>) -> lsm_tree::Result<T> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let others = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if !EXPECTED.get() {
                others(panic);
            }
        }));
    });
    EXPECTED.set(true);
    let opened = catch_unwind(AssertUnwindSafe(open));
    EXPECTED.set(false);
    opened.unwrap_or(Err(lsm_tree::Error::Unrecoverable))
}

/// Replaces the file that names the engine in use. A crash leaves the old file or the new one.
fn write_current(state_dir: &Path, number: u64) -> std::io::Result<()> {
    sync_dir(state_dir)?;
    let aside = state_dir.join("current.new");
    let mut file = File::create(&aside)?;
    writeln!(file, "{number}")?;
    file.sync_all()?;
    std::fs::rename(&aside, state_dir.join("current"))?;
    sync_dir(state_dir)
}

/// Where 2.5.0 kept the tables of an engine, beside a journal.
const OLD_TABLES: &str = "keyspaces/1";

/// Checks that the tables of 2.5.0 have all entries that were purged from the log. 2.4.0 kept some in the journal only.
/// Changes nothing.
pub(in crate::storage) fn check_old_tables(state_dir: &Path, purged: Option<Position>) -> Result<(), OpenError> {
    let Ok(number) = std::fs::read_to_string(state_dir.join("current")) else { return Ok(()) };
    let tables = state_dir.join(number.trim()).join(OLD_TABLES);
    if !exists(&tables)? {
        return Ok(());
    }
    let generation = Generation::open(tables, 0, 0)?;
    match applied(&generation) {
        Ok(applied) if applied.position >= purged => Ok(()),
        Ok(_) => Err(OpenError::Io(format!(
            "{}: it has entries that only 2.5.0 can read; start 2.5.0 on this data dir, stop it with SIGTERM, and then \
             start this release",
            state_dir.display()
        ))),
        Err(error) => Err(OpenError::Corrupt(error.0)),
    }
}

/// Brings a state of 2.5.0 into today's layout. The log has all entries that are not in tables. Returns the number of
/// the engine in use.
fn adopt_tables(state_dir: &Path, number: u64) -> Result<u64, OpenError> {
    let old = state_dir.join(number.to_string());
    if !exists(&old.join("keyspaces"))? {
        return Ok(number);
    }
    let tables = old.join(OLD_TABLES);
    let next = state_dir.join((number + 1).to_string());
    let adopt = || {
        // If they are gone, an earlier start was interrupted after the rename.
        if tables.try_exists()? {
            if next.try_exists()? {
                std::fs::remove_dir_all(&next)?;
            }
            std::fs::rename(&tables, &next)?;
        }
        write_current(state_dir, number + 1)
    };
    adopt().map_err(|error| OpenError::io("move", &tables, error))?;
    Ok(number + 1)
}

/// Whether no entry was ever applied to an engine.
fn is_empty(generation: &Generation) -> Result<bool, OpenError> {
    let applied = generation.engine().and_then(|engine| engine.get(APPLIED));
    applied.map(|applied| applied.is_none()).map_err(|error| OpenError::Io(error.0))
}

fn remove_others(state_dir: &Path, number: Option<u64>) -> Result<(), OpenError> {
    for (other, dir) in generations(state_dir)? {
        if Some(other) != number {
            remove_engine(&dir).map_err(|error| OpenError::io("remove", &dir, error))?;
        }
    }
    Ok(())
}

/// Deletes the directory of an engine. Some file systems free its space only after an fsync of the parent, and a snapshot
/// may be waiting for that space.
fn remove_engine(dir: &Path) -> std::io::Result<()> {
    std::fs::remove_dir_all(dir)?;
    dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// The engines in a directory.
fn generations(state_dir: &Path) -> Result<Vec<(u64, PathBuf)>, OpenError> {
    let listed = std::fs::read_dir(state_dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let entries = listed.map_err(|error| OpenError::io("list", state_dir, error))?;
    let numbered = |entry: std::fs::DirEntry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()));
    Ok(entries.into_iter().filter_map(numbered).collect())
}

impl Drop for Generation {
    fn drop(&mut self) {
        let engine = self.engine.take();
        if self.doomed.load(Ordering::SeqCst) {
            let dir = self.dir.clone();
            // A reader may hold the last reference, and closing and deleting take a while.
            world::detach(move || {
                drop(engine);
                if let Err(error) = remove_engine(&dir) {
                    log::warn!("{}: cannot remove: {error}; the next start tries again", dir.display());
                }
            });
        }
    }
}

impl fmt::Debug for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Generation({})", self.number)
    }
}
