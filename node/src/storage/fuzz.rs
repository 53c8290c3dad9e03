//! Fuzz entry points for the files of a data directory; see `crate::fuzz`.

use std::path::Path;

pub(crate) use super::log::fuzz::*;
pub(crate) use super::snapshot::fuzz::*;
pub(crate) use super::state::fuzz::*;

/// Fuzzes the file `format` of a data directory.
pub(crate) fn fuzz_format_file(dir: &Path) {
    let _: Result<_, _> = super::read_format(dir);
}
