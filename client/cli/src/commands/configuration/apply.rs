//! `muster apply`

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use muster_client::api::kv::Value;
use muster_client::api::txn::{Condition, Put};
use muster_client::api::{ErrorCode, Key};
use muster_client::http::Entry;
use muster_client::{Client, Error};
use serde_json::json;

use super::{PrefixContents, directory_prefix_parser};
use crate::batch::{self, KeyWrite};
use crate::commands::data::revert::Action;
use crate::diff;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// No node accepts a larger value, whatever its `--max-value-size`.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The limits of a directory, which is held in memory. A few symbolic links can describe a huge one.
const MAX_PATHS: usize = 200_000;
const MAX_DIRECTORY_BYTES: usize = 256 << 20;

/// Make a prefix match a directory
///
/// Each file becomes one key, byte for byte; .git is left out. The command shows a diff, and writes the changed keys in
/// one transaction, so readers see all of the change or none. If another client changes one of those keys meanwhile, it
/// writes nothing and exits with 4. It never touches keys with a lease or a TTL.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster apply config/ shop/
  muster apply config/ shop/ --prune --check       is the prefix the same as the directory?
  muster apply secrets/ vault/ -o plain            name the keys, but do not show their values")]
pub(crate) struct Apply {
    #[arg(value_name = "DIR")]
    directory: PathBuf,

    /// The prefix of the keys. It must end with a slash
    #[arg(value_parser = directory_prefix_parser())]
    prefix: Key,

    /// Delete the keys that have no file
    #[arg(long)]
    prune: bool,

    /// Write nothing, and exit with 4 if there is something to change
    #[arg(long)]
    check: bool,
}

/// A key that differs from its file.
struct Change {
    key: Key,
    current: Option<Entry>,
    wanted: Option<Vec<u8>>,
}

impl Apply {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let files = read_directory(&self.directory)?;
        let stored = PrefixContents::fetch(client, &self.prefix).await?;
        if !self.prune {
            check_kept_keys_fit(&files, &stored)?;
        }
        let mut changes = self.plan(files, stored)?;
        let kept = changes.extract_if(.., |change| change.wanted.is_none() && !self.prune).count();
        print_changes(&changes, kept, format)
            // Don't take a closed pipe for success, because nothing has been written yet.
            .map_err(|error| Failure::new(Status::Failed, format!("failed to write to standard output: {error}")))?;
        match (changes.len(), self.check) {
            (0, _) => Ok(()),
            (count, true) => {
                Err(Failure::new(Status::ConditionNotMet, output::format_count(count, "key differs", "keys differ")))
            }
            (_, false) => self.commit(client, changes, format).await,
        }
    }

    /// Returns all differences, in the order of the keys.
    fn plan(&self, files: BTreeMap<Vec<u8>, Vec<u8>>, stored: PrefixContents) -> Result<Vec<Change>, Failure> {
        let mut entries = stored.entries;
        let mut changes = Vec::new();
        for (name, content) in files {
            let key = Key::from([self.prefix.as_bytes(), &name].concat());
            match entries.remove(&name) {
                Some(current) if current.value == content => {}
                Some(Entry { lease: Some(_), .. }) => {
                    let problem = format!("the key {key:?} has a lease or a TTL, so it belongs to a running program");
                    return Err(Failure::new(Status::Failed, format!("{problem}; nothing was changed")));
                }
                current => changes.push(Change { key, current, wanted: Some(content) }),
            }
        }
        let without_file = entries.into_values().filter(|entry| entry.lease.is_none());
        changes.extend(without_file.map(|entry| Change { key: entry.key.clone(), current: Some(entry), wanted: None }));
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        Ok(changes)
    }

    async fn commit(&self, client: &Client, changes: Vec<Change>, format: Format) -> Result<(), Failure> {
        let writes: Vec<KeyWrite> = changes.into_iter().map(Change::into_write).collect();
        let response = batch::send_as_transaction(client, &writes, Vec::new()).await.map_err(|error| match error {
            Error::Refused { code: ErrorCode::BadRequest | ErrorCode::TooLarge, message, .. } => Failure::new(
                Status::Failed,
                format!("nothing was changed, because the cluster refused the change as one transaction: {message}"),
            ),
            error => error.into(),
        })?;
        if !response.succeeded {
            let message = "another client has changed one of these keys meanwhile; nothing was changed";
            return Err(Failure::new(Status::ConditionNotMet, message));
        }
        let revision = response.revision;
        let prefix = output::shell_quote(&String::from_utf8_lossy(self.prefix.as_bytes()));
        let undo = format!("muster revert {prefix} --to {}", revision - 1);
        Ok(match format {
            Format::Json => output::print_json(&json!({ "revision": revision, "undo": undo })),
            Format::Table | Format::Plain => {
                output::print_line(&format!("applied at revision {revision}; to undo it and any later changes: {undo}"))
            }
        }?)
    }
}

impl Change {
    fn action(&self) -> Action {
        Action::between(self.current.is_some(), self.wanted.is_some())
    }

    fn into_write(self) -> KeyWrite {
        let Self { key, current, wanted } = self;
        let condition = match &current {
            Some(current) => Condition::revision(&key, current.modify_revision),
            None => Condition::absent(&key),
        };
        let content_type = current.and_then(|current| current.content_type);
        let put = wanted.map(|value| Put {
            key: key.clone(),
            value: Some(Value(value.into())),
            content_type,
            ..Put::default()
        });
        KeyWrite { key, condition: Some(condition), put }
    }
}

/// Fails if a file has become a directory, or the reverse, while its old keys stay. No directory could hold both, so
/// `render` would refuse the prefix.
fn check_kept_keys_fit(files: &BTreeMap<Vec<u8>, Vec<u8>>, stored: &PrefixContents) -> Result<(), Failure> {
    for (name, entry) in stored.entries.iter().filter(|(name, _)| !files.contains_key(*name) && !name.ends_with(b"/")) {
        let directory = [name, &b"/"[..]].concat();
        let is_directory_now =
            files.range(directory.clone()..).next().is_some_and(|(file, _)| file.starts_with(&directory));
        if is_directory_now || (0..name.len()).any(|end| name[end] == b'/' && files.contains_key(&name[..end])) {
            let message =
                format!("a file has become a directory, or the reverse; add --prune to delete {:?}", entry.key);
            return Err(Failure::new(Status::Failed, message));
        }
    }
    Ok(())
}

/// `kept` is the number of keys that only `--prune` would delete.
fn print_changes(changes: &[Change], kept: usize, format: Format) -> io::Result<()> {
    for change in changes {
        let (verb, key) = (change.action().verb(), output::escape_bytes(change.key.as_bytes()));
        match format {
            Format::Json => output::print_json(&json!({ "key": change.key, "action": verb }))?,
            Format::Plain => output::print_tab_separated([verb.to_owned(), key])?,
            Format::Table => {
                diff::print_heading(&format!("{verb} {key}"))?;
                let current = change.current.as_ref().map_or(&[][..], |current| &current.value);
                diff::print_diff(current, change.wanted.as_deref().unwrap_or_default())?;
            }
        }
    }
    let [create, change, delete] = [Action::Create, Action::Change, Action::Delete]
        .map(|action| changes.iter().filter(|change| change.action() == action).count());
    let mut summary = format!("{create} to create, {change} to change, {delete} to delete");
    if kept > 0 {
        summary += &format!("; --prune would delete {} without a file", output::format_count(kept, "key", "keys"));
    }
    match format {
        Format::Json => {
            output::print_json(&json!({ "create": create, "change": change, "delete": delete, "kept": kept }))
        }
        Format::Table | Format::Plain => output::print_line(&summary),
    }
}

/// Returns the contents of all files under `directory`, by their relative paths.
fn read_directory(directory: &Path) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, Failure> {
    let root = directory.canonicalize().map_err(|error| Failure::from_file_error(directory, &error))?;
    let mut files = BTreeMap::new();
    let mut pending = vec![PathBuf::new()];
    let (mut paths, mut bytes) = (0, 0);
    while let Some(name) = pending.pop() {
        let found =
            read_path(&root, &name).map_err(|error| Failure::from_file_error(&directory.join(&name), &error))?;
        match found {
            Found::Directory(children) => pending.extend(children),
            Found::File(content) => {
                bytes += content.len();
                files.insert(name.as_os_str().as_bytes().to_vec(), content);
            }
        }
        paths += 1;
        if paths > MAX_PATHS || bytes > MAX_DIRECTORY_BYTES {
            let message = format!("{} has more than {MAX_PATHS} paths or 256MiB", directory.display());
            return Err(Failure::new(Status::Failed, message));
        }
    }
    if files.is_empty() {
        let message = format!("{} has no files; to delete all keys, use `muster del --prefix`", directory.display());
        return Err(Failure::new(Status::Failed, message));
    }
    Ok(files)
}

enum Found {
    /// The paths of the directory's entries, relative to the root.
    Directory(Vec<PathBuf>),
    File(Vec<u8>),
}

/// Reads the path `name` under the canonical path `root`. A repository is untrusted: a link must not publish other files
/// of the machine, or the credentials in `.git`.
fn read_path(root: &Path, name: &Path) -> io::Result<Found> {
    let path = root.join(name).canonicalize()?;
    if !path.strip_prefix(root).is_ok_and(|inside| inside.iter().all(|part| part != ".git")) {
        return Err(io::Error::other("this symbolic link leads out of the directory, or into .git"));
    }
    let metadata = path.metadata()?;
    if metadata.is_dir() {
        if name.ancestors().skip(1).any(|above| root.join(above).canonicalize().is_ok_and(|above| above == path)) {
            return Err(io::Error::other("this symbolic link forms a loop"));
        }
        let children = fs::read_dir(path)?.map(|child| Ok(name.join(child?.file_name())));
        let children: Vec<_> = children.collect::<io::Result<_>>()?;
        Ok(Found::Directory(children.into_iter().filter(|child| !child.ends_with(".git")).collect()))
    } else if !metadata.is_file() {
        Err(io::Error::other("this is not a regular file"))
    } else if metadata.len() > MAX_FILE_BYTES {
        Err(io::Error::other("this file is larger than the highest --max-value-size, which is 16MiB"))
    } else {
        fs::read(path).map(Found::File)
    }
}
