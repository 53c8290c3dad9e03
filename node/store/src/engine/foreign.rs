//! Protects the files that other programs have put into an engine's directory.
//!
//! # Workaround for lsm-tree 3.1
//!
//! When it opens a tree, `lsm-tree` fails on any unknown name in `tables`, and deletes every file next to `tables` whose
//! name starts with `v`. It skips names that start with `._`, so such files carry that prefix while the tree is being
//! opened. After a crash in between, the next start restores their names.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::precheck::list_dir_paths;
use crate::event_log::is_segment_file;
use crate::files::{OpenError, rename_to_new_name};
use crate::values::is_value_file;

const HIDDEN_PREFIX: &str = "._muster-";

/// Calls `open` while `lsm-tree` cannot see the foreign files in `engine`.
pub(crate) fn with_foreign_files_hidden<T>(
    engine: &Path,
    open: impl FnOnce() -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    let opened = hide_foreign_files(engine).and_then(|()| open());
    for path in [list_dir_paths(engine)?, list_dir_paths(&engine.join("tables"))?].concat() {
        if let Some(name) = file_name(&path).strip_prefix(HIDDEN_PREFIX.as_bytes()) {
            rename(&path, OsStr::from_bytes(name))?;
        }
    }
    opened
}

fn hide_foreign_files(engine: &Path) -> Result<(), OpenError> {
    let mut rejected = list_dir_paths(&engine.join("tables"))?;
    rejected.retain(|path| !is_table(path) && !file_name(path).starts_with(b"._"));
    let mut endangered = list_dir_paths(engine)?;
    endangered.retain(|path| file_name(path).starts_with(b"v") && !path.is_dir() && !is_engine_metadata(path));
    for path in rejected.iter().chain(&endangered) {
        let mut hidden = OsString::from(HIDDEN_PREFIX);
        hidden.push(path.file_name().unwrap_or_default());
        rename(path, &hidden)?;
    }
    Ok(())
}

fn rename(path: &Path, name: &OsStr) -> Result<(), OpenError> {
    rename_to_new_name(path, &path.with_file_name(name))
        .map_err(|error| OpenError::io("rename the foreign file", path, error))
}

/// Deletes an engine's files, and then its empty directories.
pub(crate) fn remove_engine_files(engine: &Path) -> Result<(), OpenError> {
    remove_own_files(&engine.join("tables"), is_table)?;
    remove_own_files(&engine.join("values"), is_value_file)?;
    remove_own_files(&engine.join("history"), is_segment_file)?;
    remove_own_files(engine, is_engine_metadata)
}

fn remove_own_files(dir: &Path, is_own: fn(&Path) -> bool) -> Result<(), OpenError> {
    let files = list_dir_paths(dir)?.into_iter().filter(|path| is_own(path));
    // The last reader of a file may be deleting it too.
    let removals = files.map(fs::remove_file).chain(std::iter::once_with(|| fs::remove_dir(dir)));
    for error in removals.filter_map(Result::err) {
        if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) {
            return Err(OpenError::io("remove", dir, error));
        }
    }
    Ok(())
}

/// Lists the table files of an engine.
pub(crate) fn list_tables(engine: &Path) -> Result<Vec<PathBuf>, OpenError> {
    Ok(list_dir_paths(&engine.join("tables"))?.into_iter().filter(|path| is_table(path)).collect())
}

pub(crate) fn is_table(path: &Path) -> bool {
    parse_number(file_name(path)).is_some() && !path.is_dir()
}

pub(crate) fn is_engine_metadata(path: &Path) -> bool {
    match file_name(path) {
        b"current" | b"lock" | b"corrupt.json" | b"corrupt.new" => true,
        name => name.strip_prefix(b"v").and_then(parse_number).is_some() && !path.is_dir(),
    }
}

/// Parses a number only in the form in which it is written, so `007` and `+7` are foreign names.
pub(crate) fn parse_number(name: &[u8]) -> Option<u64> {
    str::from_utf8(name).ok()?.parse().ok().filter(|number: &u64| number.to_string().as_bytes() == name)
}

fn file_name(path: &Path) -> &[u8] {
    path.file_name().unwrap_or_default().as_bytes()
}
