//! The state of the data directory, and the operations that change it.
//!
//! ```text
//! the files ──inspect──> DirState ──┐
//!                                   ├──decide──> proceed, finish an interrupted operation first, or refuse
//! start, restore, recover, ... ─────┘
//! ```
//!
//! `storage::layout` names the files. An operation with several steps writes a marker file first, so that
//! a crash leaves a state that can be named.

pub mod identity;
pub mod quarantine;
pub mod restored;
pub mod state;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Removes a file or a directory tree, if it exists.
pub(crate) fn remove_path_if_exists(path: &Path) -> io::Result<()> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
