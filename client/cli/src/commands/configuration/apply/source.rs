//! Reads the directory to apply, and decides which keys it says nothing about.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use clap::Args;
use glob::{MatchOptions, Pattern, PatternError};
use muster_client::Entry;

use super::git::IgnoredFiles;
use crate::commands::configuration::{PrefixContents, check_file_name};
use crate::failure::{Failure, Status};
use crate::output;

/// No node accepts a larger value, whatever its `--max-value-size`.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The limits of a directory, which is held in memory. A few symbolic links can describe a huge one.
const MAX_PATHS: usize = 200_000;
const MAX_DIRECTORY_BYTES: usize = 256 << 20;

#[derive(Debug, Args)]
pub(super) struct Filter {
    /// Leave out matching files and directories, and keep their keys. A pattern such as '*.md' matches at any depth,
    /// and one such as /docs or 'web/*.bak' starts at DIR. May be repeated
    #[arg(long, value_name = "PATTERN", value_parser = parse_pattern)]
    exclude: Vec<Pattern>,

    /// Also apply the files that Git ignores
    #[arg(long)]
    include_ignored: bool,

    /// Also apply the files whose names `muster render` refuses, which stops it for the whole prefix
    #[arg(long)]
    allow_any_name: bool,
}

/// The contents of a directory. All paths are relative to it.
#[derive(Default)]
pub(super) struct Source {
    pub(super) files: BTreeMap<Vec<u8>, Bytes>,
    excluded: Vec<Pattern>,
    ignored: BTreeSet<PathBuf>,
    /// The tracked files that a sparse checkout omits.
    sparse: BTreeSet<PathBuf>,
    /// The empty directories under which nothing is pruned.
    empty: BTreeSet<PathBuf>,
    /// The files whose keys belong to running programs.
    leased: BTreeSet<Vec<u8>>,
    /// How many of those files differ from their keys.
    unapplied: usize,
}

impl Source {
    pub(super) fn read(directory: &Path, filter: &Filter, prune_empty: bool) -> Result<Self, Failure> {
        let unusable = |error| Failure::from_file_error(directory, &error);
        let root = directory.canonicalize().map_err(unusable)?;
        let mut ignored = if filter.include_ignored { None } else { IgnoredFiles::under(&root).map_err(unusable)? };
        let mut source = Self { excluded: filter.exclude.clone(), ..Self::default() };
        let mut pending = vec![(PathBuf::new(), root.clone())];
        let (mut paths, mut bytes) = (0, 0);
        while let Some((name, location)) = pending.pop() {
            let found = read_path(&root, &name, location, &mut ignored);
            match found.map_err(|error| Failure::from_file_error(&directory.join(&name), &error))? {
                Found::Directory(children) if children.is_empty() && !prune_empty => {
                    source.empty.insert(name);
                }
                Found::Directory(children) => {
                    pending.extend(children.into_iter().filter(|(it, _)| !source.excludes(it)))
                }
                Found::File(content) => {
                    if !filter.allow_any_name
                        && let Err(why) = check_file_name(name.as_os_str().as_bytes())
                    {
                        let message = format!(
                            "{name:?} {why}, so `muster render` would refuse the prefix; nothing was changed. Rename \
                             the file, --exclude it, or add --allow-any-name"
                        );
                        return Err(Failure::new(Status::Failed, message));
                    }
                    bytes += content.len();
                    source.files.insert(name.as_os_str().as_bytes().to_vec(), content.into());
                }
                Found::Ignored => {
                    source.ignored.insert(name);
                }
            }
            paths += 1;
            if paths > MAX_PATHS || bytes > MAX_DIRECTORY_BYTES {
                let message = format!("{directory:?} has more than {MAX_PATHS} paths or 256MiB");
                return Err(Failure::new(Status::Failed, message));
            }
        }
        if source.files.is_empty() {
            let advice = if source.ignored.is_empty() {
                "to delete all keys, use `muster del --prefix`"
            } else {
                "add --include-ignored for the files that Git ignores"
            };
            return Err(Failure::new(Status::Failed, format!("{directory:?} has no files to apply; {advice}")));
        }
        source.sparse = ignored.as_ref().map(IgnoredFiles::sparse_files).unwrap_or_default();
        Ok(source)
    }

    /// Leaves out the files whose keys have a lease, even if it ends later. Names the files that differ from their keys.
    pub(super) fn leave_out_leased(&mut self, stored: &PrefixContents) {
        for (name, entry) in stored.entries.iter().filter(|(_, entry)| entry.lease.is_some()) {
            let Some(content) = self.files.remove(name) else { continue };
            self.leased.insert(name.clone());
            if content != entry.value {
                self.unapplied += 1;
                output::print_to_stderr(&format!(
                    "left out the file of {:?}, because that key has a lease or a TTL; delete the key to apply the file",
                    entry.key
                ));
            }
        }
    }

    /// Fails with `status` if a file was left out although its key differs. That key will also vanish with its lease.
    pub(super) fn check_all_applied(&self, status: Status) -> Result<(), Failure> {
        let message = format!("left out {}", output::format_count(self.unapplied, "changed file", "changed files"));
        if self.unapplied == 0 { Ok(()) } else { Err(Failure::new(status, message)) }
    }

    /// Returns the keys that `--prune` deletes.
    pub(super) fn prunable_keys<'a>(&self, stored: &'a PrefixContents) -> impl Iterator<Item = &'a Entry> {
        stored.entries.iter().filter(|(name, it)| it.lease.is_none() && self.may_prune(name)).map(|(_, entry)| entry)
    }

    /// Returns whether the file of a key was deleted, and not merely left out.
    pub(super) fn may_prune(&self, name: &[u8]) -> bool {
        let path = Path::new(OsStr::from_bytes(name));
        let is_left_out = |it: &Path| self.ignored.contains(it) || self.sparse.contains(it) || self.excludes(it);
        !self.files.contains_key(name)
            && !self.leased.contains(name)
            && !path.ancestors().any(is_left_out)
            && self.empty_directory_above(name).is_none()
    }

    /// Names what was left out without the user asking for it.
    pub(super) fn print_omissions(&self, stored: &PrefixContents) {
        for path in &self.ignored {
            output::print_to_stderr(&format!("left out {path:?}, which Git ignores; --include-ignored applies it"));
        }
        if !self.sparse.is_empty() {
            let files = output::format_count(self.sparse.len(), "file", "files");
            output::print_to_stderr(&format!("left out {files} that this sparse checkout omits"));
        }
        for path in BTreeSet::from_iter(stored.entries.keys().filter_map(|name| self.empty_directory_above(name))) {
            output::print_to_stderr(&format!(
                "kept the keys under the empty directory {path:?}; --prune --prune-empty deletes them"
            ));
        }
    }

    fn empty_directory_above(&self, name: &[u8]) -> Option<&PathBuf> {
        Path::new(OsStr::from_bytes(name)).ancestors().skip(1).find_map(|above| self.empty.get(above))
    }

    pub(super) fn excludes(&self, path: &Path) -> bool {
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        self.excluded.iter().any(|pattern| pattern.matches_with(&path.to_string_lossy(), options))
    }
}

enum Found {
    /// The name and the location of each entry, for [`read_path`].
    Directory(Vec<(PathBuf, PathBuf)>),
    File(Vec<u8>),
    Ignored,
}

/// Reads the path `name` under the canonical path `root`. `location` is the same path, canonical except for its last name.
///
/// A repository is untrusted: a link must not publish other files of the machine, an ignored file, or the credentials
/// in `.git`.
fn read_path(root: &Path, name: &Path, location: PathBuf, ignored: &mut Option<IgnoredFiles>) -> io::Result<Found> {
    let mut is_ignored = |path: &Path| ignored.as_mut().map_or(Ok(false), |ignored| ignored.contains(path));
    // An ignored link may dangle, as the lock files of Emacs do, so ask before following it.
    if is_ignored(&location)? {
        return Ok(Found::Ignored);
    }
    let (mut metadata, mut path) = (location.symlink_metadata()?, location);
    if metadata.is_symlink() {
        path = path.canonicalize()?;
        if !path.strip_prefix(root).is_ok_and(|inside| inside.iter().all(|part| part != ".git")) {
            return Err(io::Error::other("this symbolic link leads out of the directory, or into .git"));
        }
        if is_ignored(&path)? {
            return Ok(Found::Ignored);
        }
        metadata = path.metadata()?;
    }
    if metadata.is_dir() {
        if name.ancestors().skip(1).any(|above| root.join(above).canonicalize().is_ok_and(|above| above == path)) {
            return Err(io::Error::other("this symbolic link forms a loop"));
        }
        // The hidden directories of a Kubernetes volume repeat its files, under names that `render` refuses.
        let is_volume = path.join("..data").is_symlink();
        let is_internal = |last: &OsStr| last == ".git" || is_volume && last.as_bytes().starts_with(b"..");
        let mut children = Vec::new();
        for child in fs::read_dir(&path)? {
            let last = child?.file_name();
            if !is_internal(&last) {
                children.push((name.join(&last), path.join(&last)));
            }
        }
        Ok(Found::Directory(children))
    } else if !metadata.is_file() {
        Err(io::Error::other("this is not a regular file"))
    } else if metadata.len() > MAX_FILE_BYTES {
        Err(io::Error::other("this file is larger than the highest --max-value-size, which is 16MiB"))
    } else {
        fs::read(path).map(Found::File)
    }
}

/// As in `.gitignore`, a slash at the start or in the middle anchors the pattern.
fn parse_pattern(text: &str) -> Result<Pattern, PatternError> {
    if text.starts_with('!') {
        return Err(PatternError { pos: 0, msg: "a pattern cannot be negated" });
    }
    let text = text.trim_end_matches('/');
    // With an unset variable, the files that it should protect would be published, or their keys pruned.
    if text.is_empty() {
        return Err(PatternError { pos: 0, msg: "a pattern cannot be empty" });
    }
    if text.contains('/') {
        Pattern::new(text.trim_start_matches("./").trim_start_matches('/'))
    } else {
        Pattern::new(&format!("**/{text}"))
    }
}
