//! Secret files with chosen keys, for tests that control each stage of a rotation.

use std::io::Write;
use std::path::{Path, PathBuf};

use muster_cluster::keyring::{Key, encode_key};
use tempfile::NamedTempFile;

/// Returns a random key, as a line of a secret file.
pub fn new_key() -> String {
    encode_key(&Key::new(rand::random()))
}

/// Atomically creates or replaces a private secret file, and returns its path.
pub fn write_secret_file(path: &Path, lines: &[&str]) -> PathBuf {
    let mut file = NamedTempFile::new_in(path.parent().unwrap()).unwrap();
    file.write_all(lines.join("\n").as_bytes()).unwrap();
    file.persist(path).unwrap();
    path.to_owned()
}
