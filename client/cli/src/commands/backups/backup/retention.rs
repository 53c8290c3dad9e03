//! Names the files in a backup directory, and decides which backups `--keep` deletes.
//!
//! A backup is deleted only if enough newer backups of the same cluster are at least as complete. A file whose summary
//! cannot be read is never deleted.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_client::api::backup::Summary;
use muster_common::checksum::{BLOCK, LENGTH};
use tempfile::NamedTempFile;

use crate::{node, output};

const PARTIAL_PREFIX: &str = ".muster-";
const PARTIAL_SUFFIX: &str = ".partial";
/// How long an empty partial file is left alone, because the backup that created it may not have locked it yet.
const LOCK_GRACE: Duration = Duration::from_secs(60);

/// Generates the file name for a backup that is written to a directory.
pub(super) fn backup_file_name(summary: &Summary) -> String {
    let cluster = node::format_short_id(summary.cluster.unwrap_or_default());
    let partial = if summary.ring_keys.is_none() { "-without-ring" } else { "" };
    let stale = if summary.stale { "-stale" } else { "" };
    format!("muster-{}-{}-{cluster}{partial}{stale}.backup", summary.revision, summary.made)
}

/// Creates and locks the hidden file for a backup in progress. The lock tells concurrent backups that the file has not
/// been abandoned.
pub(super) fn create_partial_file(dir: &Path) -> io::Result<NamedTempFile> {
    let mut builder = tempfile::Builder::new();
    // Keep only the error's kind, because the full error names the hidden file, which means nothing to the user.
    let partial =
        builder.prefix(PARTIAL_PREFIX).suffix(PARTIAL_SUFFIX).tempfile_in(dir).map_err(|error| error.kind())?;
    // Ignore a failure to lock. On a file system without locks, other backups cannot lock the file either, so they will
    // not delete it.
    let _: Result<_, _> = partial.as_file().try_lock();
    Ok(partial)
}

/// Deletes abandoned partial files and all but the newest `keep` backups, unless `keep` is `None`. Prints the deleted
/// paths to standard error, and returns them.
pub(super) fn delete_old_backups(
    dir: &Path,
    newest: &Path,
    summary: &Summary,
    keep: Option<NonZeroUsize>,
) -> io::Result<Vec<String>> {
    let Some(keep) = keep else { return Ok(Vec::new()) };
    let mut to_delete = Vec::new();
    let mut backups = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with(PARTIAL_PREFIX) && name.ends_with(PARTIAL_SUFFIX) && is_abandoned_partial_file(&path) {
            to_delete.push(path);
        } else if path != newest && is_generated_backup_name(&name) {
            backups.extend(read_summary(&path).map(|summary| (summary, path)));
        }
    }
    to_delete.extend(select_outdated_backups(summary, backups, keep));
    let mut deleted = Vec::new();
    for path in to_delete {
        match fs::remove_file(&path) {
            // A concurrent backup has already deleted the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            removed => removed?,
        }
        output::print_to_stderr(&format!("deleted {}", path.display()));
        deleted.push(path.to_string_lossy().into_owned());
    }
    Ok(deleted)
}

/// Returns the backups in `others` for which at least `keep` newer backups are at least as complete.
fn select_outdated_backups(newest: &Summary, mut others: Vec<(Summary, PathBuf)>, keep: NonZeroUsize) -> Vec<PathBuf> {
    others.retain(|(summary, _)| summary.cluster == newest.cluster);
    // Never delete a backup with a higher revision. It comes from a backup run that started later than the current run
    // but finished first.
    others.retain(|(summary, _)| summary.revision <= newest.revision);
    // Sort oldest first. If a backup's timestamp is later than that of the backup just written, the clock has been set
    // back since. Treat such a backup as the oldest, or it would be kept instead of newer backups until the clock
    // caught up.
    others.sort_by_key(|(summary, _)| (summary.made <= newest.made, summary.made, summary.revision));
    let mut kept = vec![newest.clone()];
    let mut outdated = Vec::new();
    for (summary, path) in others.into_iter().rev() {
        if kept.iter().filter(|newer| is_at_least_as_complete(newer, &summary)).count() >= keep.get() {
            outdated.push(path);
        } else {
            kept.push(summary);
        }
    }
    outdated
}

/// Whether `newer` is at least as complete as `older`.
fn is_at_least_as_complete(newer: &Summary, older: &Summary) -> bool {
    if has_less_of_ring(newer, older) {
        return false;
    }
    match (newer.stale, older.stale) {
        (false, _) => true,
        (true, false) => false,
        (true, true) => newer.revision >= older.revision,
    }
}

/// Whether `newer` lacks slots of the ring that `older` has.
pub(super) fn has_less_of_ring(newer: &Summary, older: &Summary) -> bool {
    older.ring_keys.is_some() && (newer.ring_keys.is_none() || newer.missing_slots > older.missing_slots)
}

/// Returns whether `name` comes from [`backup_file_name`]. Only such files are deleted, so a renamed backup is safe.
fn is_generated_backup_name(name: &str) -> bool {
    let Some(name) = name.strip_prefix("muster-").and_then(|rest| rest.strip_suffix(".backup")) else { return false };
    let name = name.strip_suffix("-stale").unwrap_or(name);
    let name = name.strip_suffix("-without-ring").unwrap_or(name);
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    match name.split('-').collect::<Vec<_>>()[..] {
        [revision, time, cluster] => is_number(revision) && is_number(time) && u32::from_str_radix(cluster, 16).is_ok(),
        _ => false,
    }
}

pub(super) fn read_summary(path: &Path) -> Option<Summary> {
    let file = File::open(path).ok()?;
    let mut block = [0; BLOCK];
    file.read_exact_at(&mut block, file.metadata().ok()?.len().checked_sub((BLOCK + LENGTH) as u64)?).ok()?;
    serde_json::from_slice(&block).ok()
}

fn is_abandoned_partial_file(path: &Path) -> bool {
    let Ok(file) = File::options().write(true).open(path) else { return false };
    let Ok(metadata) = file.metadata() else { return false };
    let age = metadata.modified().ok().and_then(|time| time.elapsed().ok()).unwrap_or_default();
    (metadata.len() > 0 || age > LOCK_GRACE) && file.try_lock().is_ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use uuid::Uuid;

    use super::*;

    fn full(made: u64) -> Summary {
        Summary { cluster: Some(Uuid::from_u128(1)), made, revision: made, ring_keys: Some(0), ..Summary::default() }
    }

    /// The times of the backups that a new one displaces with `--keep 2`.
    fn displaced(newest: Summary, others: &[Summary]) -> Vec<u64> {
        let others = others.iter().map(|summary| (summary.clone(), summary.made.to_string().into())).collect();
        let paths = select_outdated_backups(&newest, others, NonZeroUsize::new(2).unwrap());
        paths.iter().map(|path| path.to_str().unwrap().parse().unwrap()).collect()
    }

    #[test]
    fn only_complete_backups_of_the_same_cluster_displace_older_ones() {
        let other_cluster = |made| Summary { cluster: Some(Uuid::from_u128(2)), ..full(made) };
        let partial = |made| Summary { ring_keys: None, ..full(made) };
        let stale = |made| Summary { stale: true, ..full(made) };
        assert_eq!(displaced(full(4), &[full(1), full(3), full(2)]), [2, 1]);
        assert_eq!(displaced(full(4), &[Summary { revision: 2, ..full(9) }, full(3)]), [9], "the clock was set back");
        assert_eq!(displaced(full(4), &[full(9), full(3)]), [0; 0], "a later run has finished first");
        for lesser in [other_cluster, partial, stale] {
            assert_eq!(displaced(lesser(5), &[full(1), full(2), lesser(3), lesser(4)]), [3]);
        }
        assert_eq!(displaced(full(5), &[other_cluster(1), partial(2), stale(3), full(4)]), [3, 2]);
    }

    #[test]
    fn a_backup_with_missing_slots_ranks_between_one_without_the_ring_and_a_full_one() {
        let missing = |missing_slots| Summary { stale: true, missing_slots, ..full(1) };
        let ranked = [Summary { ring_keys: None, ..full(1) }, missing(9), missing(1), full(1)];
        for (rank, newer) in ranked.iter().enumerate() {
            for (other_rank, older) in ranked.iter().enumerate() {
                assert_eq!(has_less_of_ring(newer, older), rank < other_rank, "{newer:?} after {older:?}");
            }
        }
    }

    #[test]
    fn only_abandoned_partial_files_and_generated_names_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut running = create_partial_file(dir.path()).unwrap();
        running.write_all(b"data").unwrap();
        let backup = format!("{:BLOCK$}{:LENGTH$}", serde_json::json!(full(1)).to_string(), "");
        for name in [".muster-x.partial", "muster-1-1.backup", "muster-1-1-keep.backup", &backup_file_name(&full(1))] {
            fs::write(dir.path().join(name), &backup).unwrap();
        }
        fs::write(dir.path().join("muster-2-2-00000000.backup"), "no summary").unwrap();
        let deleted = delete_old_backups(dir.path(), Path::new("new"), &full(5), NonZeroUsize::new(1)).unwrap();
        assert_eq!(deleted.len(), 2, "{deleted:?}");
        assert!(running.path().exists() && dir.path().join("muster-2-2-00000000.backup").exists());
    }
}
