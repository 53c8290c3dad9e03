//! Compares output with a reviewed file under `testdata/`. With `UPDATE=1`, a test rewrites the file instead.

use std::path::Path;
use std::{env, fs};

/// Checks that the file holds `actual`.
///
/// # Panics
/// When the file differs or is missing, unless `UPDATE` is set.
pub fn assert_matches(file: impl AsRef<Path>, actual: &str) {
    let file = file.as_ref();
    if env::var_os("UPDATE").is_some() {
        fs::write(file, actual).expect("the transcript can be written");
    }
    let reviewed = fs::read_to_string(file).unwrap_or_default();
    assert!(actual == reviewed, "{} differs; run with UPDATE=1 and review the diff:\n{actual}", file.display());
}
