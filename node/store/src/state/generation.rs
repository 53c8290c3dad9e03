//! A generation is one copy of the state engine's directory. The file `current` names the generation in use.
//!
//! ```text
//! state/current = 4     state/4/   in use
//!                       state/5/   receives a snapshot; becomes the state when `current` is replaced and says 5
//! ```
//!
//! After a crash, either the old or the new generation is current, and the next start removes the other.

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::io::ErrorKind;
use std::panic::{self, AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_common::data_dir::LockedFile;

use super::key_count::KeyCounters;
use crate::corruption::CorruptionMarks;
use crate::engine::{Engine, foreign, precheck};
use crate::error::StateError;
use crate::files::{Access, OpenError, create_dir_durably, lock_dir, media, path_exists, replace_atomically, sync_dir};
use crate::options::{Reservation, StorageOptions};
use crate::rows::{APPLIED, AppliedState, parse_applied_state};
use crate::threads::detach;

/// One copy of the state: a storage engine and its numbered directory.
pub(crate) struct Generation {
    pub(super) number: u64,
    pub(crate) dir: PathBuf,
    engine: Option<Engine>,
    pub(super) key_counters: KeyCounters,
    /// Whether to delete the directory when this value is dropped.
    delete_on_drop: AtomicBool,
    /// Held until the engine is closed, because `lsm-tree` does not lock its directory itself.
    _lock: LockedFile,
    reservation: Reservation,
}

impl Generation {
    /// Opens the current generation, or creates the first one. Removes all other generations.
    pub(crate) fn open_current(state_dir: &Path, options: &StorageOptions) -> Result<Self, OpenError> {
        create_dir_durably(state_dir).map_err(|error| OpenError::io("create", state_dir, error))?;
        let path = state_dir.join("current");
        let Some(number) = read_current_file(state_dir)? else {
            // The file `current` is missing. That is harmless if the node's first start crashed before writing it,
            // because all generations are then empty. If any generation has data, the file was lost, which is
            // corruption.
            for (other, dir) in list_generations(state_dir)? {
                if path_exists(&dir.join("current"))? && !has_no_applied_entries(&Self::open(dir, other, options)?)? {
                    return Err(OpenError::corrupt(
                        &path,
                        0,
                        "the file is missing, but a state directory contains data",
                    ));
                }
            }
            remove_generations_except(state_dir, None)?;
            let first = Self::open(state_dir.join("1"), 1, options)?;
            first.make_current(state_dir).map_err(|error| OpenError::io("write", &path, error))?;
            return Ok(first);
        };
        let dir = state_dir.join(number.to_string());
        if !path_exists(&dir)? {
            return Err(OpenError::corrupt(&dir, 0, "the directory is missing"));
        }
        // Remove the other generations only after the current generation has opened successfully. If the file `current`
        // is corrupt, one of the others may hold the real data.
        let current = Self::open(dir, number, options)?;
        remove_generations_except(state_dir, Some(number))?;
        Ok(current)
    }

    /// Creates an empty generation, which is deleted when dropped unless it has been made current.
    pub(super) fn create_staged(state_dir: &Path, number: u64, options: &StorageOptions) -> Result<Self, OpenError> {
        let dir = state_dir.join(number.to_string());
        foreign::remove_engine_files(&dir)?;
        let generation = Self::open(dir, number, options)?;
        generation.delete_on_drop();
        Ok(generation)
    }

    fn open(dir: PathBuf, number: u64, options: &StorageOptions) -> Result<Self, OpenError> {
        create_dir_durably(&dir).map_err(|error| OpenError::io("create", &dir, error))?;
        let lock = lock_dir(&dir)?;
        let engine = foreign::with_foreign_files_hidden(&dir, || open_engine(&dir, || Engine::open(&dir, options)))?;
        engine.open_value_log(Access::ReadWrite)?;
        Ok(Self {
            number,
            dir,
            engine: Some(engine),
            key_counters: KeyCounters::new(options.thresholds),
            delete_on_drop: AtomicBool::new(false),
            _lock: lock,
            reservation: options.reservation.clone(),
        })
    }

    /// Durably makes this the current generation.
    pub(super) fn make_current(&self, state_dir: &Path) -> std::io::Result<()> {
        // Clear `delete_on_drop` first, because the directory that `current` names must never be deleted.
        self.delete_on_drop.store(false, Ordering::SeqCst);
        // Leave `delete_on_drop` false even if this write fails, because the file `current` may have been replaced
        // anyway. The next start removes whichever generation is not current.
        write_current_file(state_dir, self.number)
    }

    /// Rewrites the file that names this generation as the current one, if that file is corrupt or missing. Returns its
    /// path in that case.
    pub(crate) fn repair_current_file(&self) -> Result<Option<PathBuf>, OpenError> {
        let state_dir = self.dir.parent().unwrap_or(&self.dir);
        let path = state_dir.join("current");
        match read_current_file(state_dir) {
            Ok(number) if number == Some(self.number) => return Ok(None),
            Ok(_) | Err(OpenError::Corrupt(_)) => {}
            Err(error) => return Err(error),
        }
        write_current_file(state_dir, self.number).map_err(|error| OpenError::io("write", &path, error))?;
        Ok(Some(path))
    }

    /// Marks the directory for deletion when the generation is dropped.
    pub(super) fn delete_on_drop(&self) {
        self.delete_on_drop.store(true, Ordering::SeqCst);
    }

    pub(crate) fn engine(&self) -> Result<&Engine, StateError> {
        self.engine.as_ref().ok_or(StateError::Closed)
    }

    /// Returns the error for a row that cannot be parsed.
    pub(super) fn corrupt_row_error(&self, row: &[u8]) -> StateError {
        StateError::CorruptRow { dir: self.dir.clone(), row: row.to_vec() }
    }

    /// Fsyncs the engine's directories. Some file systems free the space of deleted files only after such an fsync.
    pub(crate) fn sync_directories(&self) -> Result<(), StateError> {
        let engine = self.engine()?;
        let synced = sync_dir(&self.dir.join("tables")).and_then(|()| sync_dir(&self.dir));
        synced.and_then(|()| engine.value_log().sync_directory()).map_err(|error| engine.convert_error(error))
    }
}

/// Opens the current engine of a stopped node without changing any of its files. `lsm-tree` cleans up its directory
/// when it opens it, so it gets the empty directory `scratch`, with links to its files.
pub(crate) fn open_engine_read_only(state_dir: &Path, scratch: &Path) -> Result<(Engine, AppliedState), OpenError> {
    let dir = read_current_file(state_dir)?.map(|number| state_dir.join(number.to_string()));
    let Some(dir) = dir.filter(|dir| dir.is_dir()) else {
        return Err(OpenError::corrupt(
            &state_dir.join("current"),
            0,
            "the file or the directory that it names is missing",
        ));
    };
    let mut metadata = precheck::list_dir_paths(&dir)?;
    metadata.retain(|path| foreign::is_engine_metadata(path));
    for (files, to) in [(metadata, scratch.to_owned()), (foreign::list_tables(&dir)?, scratch.join("tables"))] {
        std::fs::create_dir_all(&to).map_err(|error| OpenError::io("create", &to, error))?;
        for file in files {
            let link = to.join(file.file_name().unwrap_or_default());
            let linked = std::path::absolute(&file).and_then(|file| std::os::unix::fs::symlink(file, &link));
            linked.map_err(|error| OpenError::io("create", &link, error))?;
        }
    }
    // Without this file, `lsm-tree` would create a new tree, and write it through the links.
    if !path_exists(&dir.join("current"))? {
        return Err(OpenError::corrupt(&dir.join("current"), 0, "the file is missing"));
    }
    let options = StorageOptions { cache_bytes: 0, ..StorageOptions::default() };
    let engine =
        open_engine(&dir, || Engine::open_without_threads(&dir, scratch, CorruptionMarks::in_memory(&dir), &options))?;
    engine.open_value_log(Access::ReadOnly)?;
    let applied = engine.get(APPLIED)?.and_then(|row| parse_applied_state(&row)).unwrap_or_default();
    engine.event_log().open(applied.history, Access::ReadOnly)?;
    Ok((engine, applied))
}

/// Checks the files in `dir` and calls `open`. Tells corruption from other errors.
fn open_engine(dir: &Path, open: impl FnOnce() -> lsm_tree::Result<Engine>) -> Result<Engine, OpenError> {
    precheck::check_engine_files(dir)?;
    // `lsm-tree` panics on some corrupt files.
    catch_panic_silently(open).map_err(|error| match error {
        lsm_tree::Error::InvalidVersion(version) => OpenError::newer_format(dir, version.into()),
        lsm_tree::Error::Io(error) if let Some((_, table)) = precheck::find_unreadable_table(dir, &error) => {
            OpenError::corrupt(&table, 0, media::UNREADABLE)
        }
        // A truncated table makes `lsm-tree` read past the end of the file, or seek before its start.
        lsm_tree::Error::Io(error) if !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::InvalidInput) => {
            OpenError::io("open", dir, error)
        }
        other => OpenError::corrupt(dir, 0, &format!("failed to open the state engine ({other:?})")),
    })
}

thread_local! {
    /// Whether a panic on this thread will be turned into an error and should not be printed.
    static EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Turns a panic in `open` into an error, without printing the panic message or a backtrace.
fn catch_panic_silently<T>(open: impl FnOnce() -> lsm_tree::Result<T>) -> lsm_tree::Result<T> {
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

/// Reads the number of the current generation. Returns `None` if the file is missing.
fn read_current_file(state_dir: &Path) -> Result<Option<u64>, OpenError> {
    let path = state_dir.join("current");
    match media::read_file(&path) {
        Ok(bytes) => match String::from_utf8_lossy(&bytes).trim().parse() {
            Ok(number) => Ok(Some(number)),
            Err(_) => Err(OpenError::corrupt(&path, 0, "the file does not contain a generation number")),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(OpenError::io("read", &path, error)),
    }
}

/// Atomically replaces the file that names the current generation.
fn write_current_file(state_dir: &Path, number: u64) -> std::io::Result<()> {
    sync_dir(state_dir)?;
    replace_atomically(&state_dir.join("current"), format!("{number}\n").as_bytes())
}

/// Returns whether no entry was ever applied to an engine.
fn has_no_applied_entries(generation: &Generation) -> Result<bool, OpenError> {
    let applied = generation.engine().and_then(|engine| engine.get(APPLIED));
    applied.map(|applied| applied.is_none()).map_err(|error| OpenError::Io(error.to_string()))
}

fn remove_generations_except(state_dir: &Path, number: Option<u64>) -> Result<(), OpenError> {
    for (other, dir) in list_generations(state_dir)? {
        if Some(other) != number {
            remove_generation_dir(&dir)?;
        }
    }
    Ok(())
}

/// Deletes a generation's directory. Some file systems free its space only after an fsync of the parent, and a snapshot
/// may be waiting for that space.
fn remove_generation_dir(dir: &Path) -> Result<(), OpenError> {
    foreign::remove_engine_files(dir)?;
    let parent = dir.parent().unwrap_or(dir);
    match File::open(parent).and_then(|parent| parent.sync_all()) {
        // A restore may have deleted its whole temporary state meanwhile.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        synced => synced.map_err(|error| OpenError::io("fsync", parent, error)),
    }
}

/// Lists the numbers and directories of all generations.
fn list_generations(state_dir: &Path) -> Result<Vec<(u64, PathBuf)>, OpenError> {
    let listed = std::fs::read_dir(state_dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let entries = listed.map_err(|error| OpenError::io("list", state_dir, error))?;
    let numbered =
        |entry: std::fs::DirEntry| Some((foreign::parse_number(entry.file_name().as_encoded_bytes())?, entry.path()));
    Ok(entries.into_iter().filter_map(numbered).filter(|(_, path)| path.is_dir()).collect())
}

impl Drop for Generation {
    fn drop(&mut self) {
        let engine = self.engine.take();
        if self.delete_on_drop.load(Ordering::SeqCst) {
            let (dir, reservation) = (self.dir.clone(), self.reservation.clone());
            // Close and delete in the background, because both are slow, and the thread that drops the last reference
            // may be serving a read.
            detach(move || {
                let _reservation = reservation;
                drop(engine);
                if let Err(error) = remove_generation_dir(&dir) {
                    log::warn!(
                        path:% = dir.display(), error:%;
                        "{error}; will retry at the next start"
                    );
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
