//! Keeps the directories and the logs of a test that has failed.

use std::path::{Path, PathBuf};
use std::thread;

use tempfile::TempDir;

/// A temporary directory that outlasts a failed test.
#[derive(Debug)]
pub struct TestDir(TempDir);

impl TestDir {
    /// Creates an empty directory whose name contains `kind`.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn new(kind: &str) -> Self {
        let dir = tempfile::Builder::new().prefix(&format!("muster-{kind}-")).tempdir().expect("a temporary directory");
        Self(dir)
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl AsRef<Path> for TestDir {
    fn as_ref(&self) -> &Path {
        self.path()
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.disable_cleanup(true);
            eprintln!("=== kept {}", self.path().display());
        }
    }
}

/// Saves a file in a directory that belongs to the current test, and returns its path. An earlier file is never replaced.
pub(crate) fn save(name: &Path, content: &[u8]) -> std::io::Result<PathBuf> {
    let test = thread::current().name().unwrap_or("test").replace("::", "-");
    let dir = std::env::temp_dir().join(format!("muster-failed-{}-{test}", std::process::id()));
    let mut path = dir.join(name);
    std::fs::create_dir_all(path.parent().unwrap_or(&dir))?;
    while path.exists() {
        path.as_mut_os_string().push("+");
    }
    std::fs::write(&path, content)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_keeps_the_directory() {
        let dirs = [(); 2].map(|()| TestDir::new("test"));
        let paths = dirs.each_ref().map(|dir| dir.path().to_owned());
        let [passed, failed] = dirs;
        drop(passed);
        let fail = move || panic!("a failure beside {failed:?}");
        thread::spawn(fail).join().unwrap_err();
        assert_eq!(paths.each_ref().map(|path| path.exists()), [false, true]);
        std::fs::remove_dir(&paths[1]).unwrap();
    }
}
