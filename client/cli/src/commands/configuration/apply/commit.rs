//! Describes the Git commit that a directory was checked out from, as the message of an apply.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use muster_client::api::versions::MAX_MESSAGE;

use super::git::{is_checkout, run_git};
use super::source::Source;

/// Returns the commit's id and subject, or `None` outside a checkout.
pub(super) fn describe(directory: &Path, source: &Source) -> io::Result<Option<String>> {
    let root = directory.canonicalize()?;
    if !root.ancestors().any(is_checkout) {
        return Ok(None);
    }
    let log = ["log", "-1", "--no-show-signature", "--encoding=UTF-8", "--abbrev=12", "--format=%h %s"];
    let line = run_git(&root, &log)?.stdout;
    Ok(Some(format_message(&String::from_utf8_lossy(&line), has_uncommitted_changes(&root, source)?)))
}

/// The mark comes before the subject, so that a long subject cannot push it out.
fn format_message(line: &str, has_uncommitted_changes: bool) -> String {
    let line = line.trim().replace(char::is_control, " ");
    let (id, subject) = line.split_once(' ').unwrap_or((&line, ""));
    let mark = if has_uncommitted_changes { " (with uncommitted changes)" } else { "" };
    let mut message = format!("{id}{mark} {subject}").trim_end().to_owned();
    if message.len() > MAX_MESSAGE {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE - '…'.len_utf8()));
        message.push('…');
    }
    message
}

/// Returns whether the files to apply differ from the commit. Files that the apply leaves out do not count.
fn has_uncommitted_changes(root: &Path, source: &Source) -> io::Result<bool> {
    let files = || source.files.keys().map(|name| Path::new(OsStr::from_bytes(name)));
    let directories = BTreeSet::from_iter(files().flat_map(|file| file.ancestors().skip(1)));
    // Each submodule is a checkout of its own.
    let checkouts = directories.into_iter().filter(|it| it.as_os_str().is_empty() || is_checkout(&root.join(it)));
    let mut tracked = BTreeSet::new();
    for checkout in checkouts {
        let directory = root.join(checkout);
        let settings = without_own_filters(&directory)?;
        let list = |arguments: &[&str]| -> io::Result<Vec<PathBuf>> {
            let all = Vec::from_iter(settings.iter().map(String::as_str).chain(arguments.iter().copied()));
            let names = run_git(&directory, &all)?.stdout;
            let names = names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
            Ok(names.map(|name| checkout.join(OsStr::from_bytes(name))).collect())
        };
        let modified = list(&["ls-files", "-z", "--modified"])?;
        let staged = list(&["diff-index", "-z", "--cached", "--relative", "--name-only", "HEAD", "--"])?;
        if modified.iter().chain(&staged).any(|path| !path.ancestors().any(|it| source.excludes(it))) {
            return Ok(true);
        }
        // Git lists a submodule as one file, which must not vouch for the untracked files in it.
        tracked.remove(checkout);
        tracked.extend(list(&["ls-files", "-z"])?);
    }
    // A file may be tracked through a symbolic link to its directory.
    Ok(files().any(|file| !file.ancestors().any(|it| tracked.contains(it))))
}

/// Returns flags that turn off the filters in a checkout's own settings. Git would start them to compare files.
fn without_own_filters(directory: &Path) -> io::Result<Vec<String>> {
    let listed = run_git(directory, &["config", "--show-scope", "--name-only", "--get-regexp", r"^filter\."])?.stdout;
    let mut flags = Vec::new();
    for line in str::from_utf8(&listed).map_err(io::Error::other)?.split_terminator('\n') {
        match line.split_once('\t') {
            Some(("system" | "global", _)) => {}
            Some((_, name)) if !name.contains('=') => flags.extend(["-c".to_owned(), format!("{name}=")]),
            _ => return Err(io::Error::other(format!("cannot turn off the setting {line:?}"))),
        }
    }
    Ok(flags)
}

#[cfg(test)]
mod tests {
    use muster_client::api::versions::check_message;

    use super::*;

    #[test]
    fn any_subject_becomes_a_valid_message() {
        assert_eq!(format_message("0a1b Raise\tthe limit\n", false), "0a1b Raise the limit");
        assert_eq!(format_message("0a1b \n", true), "0a1b (with uncommitted changes)");
        for padding in ["", "x", "xx"] {
            let message = format_message(&format!("0a1b {padding}{}\u{1b}", "設".repeat(100)), true);
            assert!(check_message(&message).is_ok() && message.contains("uncommitted") && message.ends_with("設…"));
        }
    }
}
