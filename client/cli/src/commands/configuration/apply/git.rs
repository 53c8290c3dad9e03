//! Asks Git which files it ignores.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// The untracked files under a directory that Git ignores. All paths are canonical, except for their last name.
pub(super) struct IgnoredFiles {
    root: PathBuf,
    files: BTreeSet<PathBuf>,
    /// The tracked files that a sparse checkout omits.
    sparse: Vec<PathBuf>,
    /// The directories that need no further check for a checkout of their own, such as a submodule.
    visited: BTreeSet<PathBuf>,
}

impl IgnoredFiles {
    /// Returns `None` if Git ignores `root` itself, as it does with the output of a build.
    pub(super) fn under(root: &Path) -> io::Result<Option<Self>> {
        let mut ignored =
            Self { root: root.to_owned(), files: BTreeSet::new(), sparse: Vec::new(), visited: BTreeSet::new() };
        if let Some(checkout) = root.ancestors().find(|above| is_checkout(above)).filter(|checkout| *checkout != root) {
            if is_ignored(checkout, root)? {
                return Ok(None);
            }
            ignored.load(root)?;
        }
        Ok(Some(ignored))
    }

    pub(super) fn contains(&mut self, path: &Path) -> io::Result<bool> {
        for above in path.ancestors().skip(1) {
            if above.starts_with(&self.root) && self.visited.insert(above.to_owned()) && is_checkout(above) {
                self.load(above)?;
            }
        }
        Ok(path.ancestors().any(|above| self.files.contains(above)))
    }

    /// Returns the files that the checkouts seen so far omit, relative to the root.
    pub(super) fn sparse_files(&self) -> BTreeSet<PathBuf> {
        self.sparse.iter().filter_map(|path| path.strip_prefix(&self.root).ok()).map(Path::to_path_buf).collect()
    }

    fn load(&mut self, directory: &Path) -> io::Result<()> {
        let tracked = ask_about_ignored(directory, &["ls-files", "-z", "-t"])?.stdout;
        let skipped = tracked.split(|byte| *byte == 0).filter_map(|line| line.strip_prefix(b"S "));
        self.sparse.extend(skipped.map(|name| directory.join(OsStr::from_bytes(name))).filter(|path| !path.exists()));

        self.files.extend(list_ignored(directory, "--no-directory")?);
        // A directory such as `node_modules` is left out as a whole. Git also lists directories that merely have nothing
        // but ignored files left, and the keys of their deleted files must still be pruned.
        for path in list_ignored(directory, "--directory")? {
            if !self.files.contains(&path) && is_ignored(directory, &path)? {
                self.files.insert(path);
            }
        }
        Ok(())
    }
}

fn list_ignored(directory: &Path, flag: &str) -> io::Result<Vec<PathBuf>> {
    let listed =
        ask_about_ignored(directory, &["ls-files", "-z", "--others", "--ignored", "--exclude-standard", flag])?.stdout;
    let names = listed.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    // Drop the final slash, with which a directory would match the pattern `directory/*`.
    Ok(names.map(|name| directory.join(OsStr::from_bytes(name)).components().collect()).collect())
}

fn is_ignored(checkout: &Path, path: &Path) -> io::Result<bool> {
    Ok(ask_about_ignored(checkout, &["check-ignore".as_ref(), path.as_os_str()])?.status.success())
}

/// In a submodule or a linked work tree, `.git` is a file.
pub(super) fn is_checkout(directory: &Path) -> bool {
    directory.join(".git").is_file() || directory.join(".git/HEAD").exists()
}

/// Fails unless Git gives a result.
pub(super) fn run_git(directory: &Path, arguments: &[impl AsRef<OsStr>]) -> io::Result<Output> {
    let mut git = Command::new("git");
    // A checkout's own settings must not start a program.
    git.current_dir(directory).args(["-c", "core.fsmonitor="]).args(arguments);
    // In a hook, these variables point to the hook's repository.
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    // A partial clone would fetch missing objects, through a program of its choice.
    git.env("GIT_NO_LAZY_FETCH", "1");
    let cause = match git.output() {
        // `check-ignore` and `config` say no with a silent status 1.
        Ok(output) if output.status.success() || output.status.code() == Some(1) && output.stderr.is_empty() => {
            return Ok(output);
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default().to_owned(),
        Err(error) => format!("failed to start git: {error}"),
    };
    Err(io::Error::other(cause))
}

/// Like [`run_git`], for a question about ignored files. A guess could publish a password.
fn ask_about_ignored(directory: &Path, arguments: &[impl AsRef<OsStr>]) -> io::Result<Output> {
    run_git(directory, arguments).map_err(|cause| {
        io::Error::other(format!("cannot tell which files Git ignores ({cause}); --include-ignored applies all files"))
    })
}
