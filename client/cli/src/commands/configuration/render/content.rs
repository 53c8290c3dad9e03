//! Turns each key into a file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::version::Files;
use crate::commands::configuration::{PrefixContents, check_file_name};
use crate::failure::{Failure, Status};

/// Returns one file for each key. If `only` has top-level names, it leaves out the keys that are not under one of them.
///
/// # Errors
/// If the name of a key is not a safe relative path. Leaving such a key out could publish half of a change.
pub(super) fn files_from_keys(contents: &PrefixContents, only: &[String]) -> Result<Files, Failure> {
    let mut files = Files::new();
    for (name, entry) in &contents.entries {
        let path = Path::new(OsStr::from_bytes(name));
        if !only.is_empty() && !only.iter().any(|wanted| path.starts_with(wanted)) {
            continue;
        }
        let refuse = |why: &str| Err(Failure::new(Status::Failed, format!("the key {:?} {why}", entry.key)));
        // Other tools create such keys to show empty directories.
        if entry.key.as_bytes().ends_with(b"/") && entry.value.is_empty() {
            continue;
        }
        if let Err(why) = check_file_name(name) {
            return refuse(&why);
        }
        if path.ancestors().any(|above| files.contains_key(above)) {
            return refuse("needs a directory where another key needs a file");
        }
        files.insert(path.to_owned(), entry.value.clone());
    }
    Ok(files)
}
