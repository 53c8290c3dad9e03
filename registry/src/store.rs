//! The registry's data directory. It has two files, each of which is replaced atomically:
//!
//! - `foundings`: the bootstrap records. It is fsynced before a bootstrap is confirmed. If a line is corrupt, the
//!   registry refuses to start.
//! - `nodes`: the registered nodes. It is written within a second of a change, but not for a renewal. Corrupt lines are
//!   skipped, since running nodes register again within two seconds.
//!
//! Both are text files. The first line has the kind of file and its version, and every other line is `<CRC-32 in hex>
//! <JSON>`.
//!
//! The store remembers the content of its files. It restores a file that was deleted, and never replaces a file that it
//! has neither read nor written.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use muster_api::registry::BootstrapRecord;
use muster_common::data_dir::{IoCause, LockedDir};
use muster_common::upgrade::{REFUSED_RELEASES, UPGRADE_ADVICE};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
#[cfg(test)]
use uuid::Uuid;

use crate::member::Member;
use crate::registrations::SavedState;

const RECORDS: &str = "foundings";
const NODES: &str = "nodes";
const VERSION: u32 = 2;

/// Why the store cannot be opened. Nothing was changed; the message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another registry runs on the directory.
    #[error("{} is in use by another registry; stop that registry, or give this one its own --data-dir", .0.display())]
    Locked(PathBuf),
    /// The directory is too old for this release.
    #[error(
        "{}: {REFUSED_RELEASES} wrote this data directory, and this release cannot open it; nothing was changed. Once \
         all old nodes have stopped, give this registry an empty --data-dir. {UPGRADE_ADVICE}",
        .0.display()
    )]
    Older(PathBuf),
    /// A file has a newer format than this release can read.
    #[error(
        "{} was written by a newer version (format {found}); run that version, or a newer one, on this --data-dir",
        .path.display()
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// The format version in the file's header.
        found: String,
    },
    /// The bootstrap records are corrupt.
    #[error(
        "{} is corrupt at line {line}; restore it from a backup. If the nodes are still running, you can instead move \
         the file away and restart: the registry relearns the cluster ids from the nodes", .path.display()
    )]
    CorruptRecords {
        /// The file.
        path: PathBuf,
        /// The first corrupt line.
        line: usize,
    },
    /// The header of the nodes file is corrupt.
    #[error(
        "{} has a corrupt header; move the file away and restart: running nodes register again automatically",
        .0.display()
    )]
    Nodes(PathBuf),
    /// A file or directory could not be created, locked or read.
    #[error("{}: {source}; {}", .path.display(), IoCause::classify(.source))]
    Io {
        /// The path.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

fn io_error_at(path: &Path) -> impl FnOnce(io::Error) -> StoreError + '_ {
    |source| StoreError::Io { path: path.to_owned(), source }
}

#[derive(Serialize, Deserialize)]
struct RecordLine {
    name: String,
    #[serde(flatten)]
    record: BootstrapRecord,
}

/// An open and locked data directory.
#[derive(Debug)]
pub struct Store {
    dir: LockedDir,
    /// The last content of each known file. The lock is held while a file is written.
    known: Mutex<BTreeMap<&'static str, Vec<u8>>>,
}

impl Store {
    /// Opens the directory, creates it if it is missing, and reads both files.
    pub fn open(dir: &Path) -> Result<(Self, SavedState), StoreError> {
        // Check this before taking the lock, which may create a file.
        let is_older = |name| {
            std::fs::read(dir.join(name))
                .is_ok_and(|bytes| bytes.starts_with(format!("muster-registry {name} 1\n").as_bytes()))
        };
        if [RECORDS, NODES].into_iter().any(is_older) {
            return Err(StoreError::Older(dir.to_owned()));
        }
        create_dir_durably(dir).map_err(io_error_at(dir))?;
        let dir = LockedDir::lock(dir).map_err(|source| match source.kind() {
            ErrorKind::WouldBlock => StoreError::Locked(dir.to_owned()),
            _ => io_error_at(dir)(source),
        })?;
        let store = Self { dir, known: Mutex::default() };
        let shown = |name| store.dir.given_path().join(name);
        let records = store.read_file(RECORDS)?.map(|bytes| parse_records(&shown(RECORDS), &bytes)).transpose()?;
        let nodes = store.read_file(NODES)?.map(|bytes| parse_nodes(&shown(NODES), &bytes)).transpose()?;
        let saved = SavedState {
            has_records_file: records.is_some(),
            nodes: nodes.unwrap_or_default(),
            records: records.unwrap_or_default(),
        };
        Ok((store, saved))
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &LockedDir {
        &self.dir
    }

    /// Reads a file if it exists, and remembers its content.
    pub(crate) fn read_file(&self, name: &'static str) -> Result<Option<Vec<u8>>, StoreError> {
        let bytes = match std::fs::read(self.dir.path().join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(io_error_at(&self.dir.given_path().join(name)))?,
        };
        self.known.lock().unwrap_or_else(PoisonError::into_inner).insert(name, bytes.clone());
        Ok(Some(bytes))
    }

    /// Durably creates a file, or replaces a known file.
    pub(crate) fn write_file(&self, name: &'static str, text: String) -> io::Result<()> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if !known.contains_key(name) && self.dir.path().join(name).try_exists()? {
            let why = format!("another program has created the file `{name}`; restart the registry to load it");
            return Err(io::Error::new(ErrorKind::AlreadyExists, why));
        }
        replace_file_atomically(self.dir.path(), name, text.as_bytes())?;
        known.insert(name, text.into());
        File::open(self.dir.path())?.sync_all()
    }

    /// Restores the directory and the known files if they were deleted.
    pub(crate) fn restore_deleted_files(&self) -> io::Result<()> {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        // Without an anchor, the files would be restored into the other directory.
        if self.dir.is_displaced() {
            return Ok(());
        }
        self.dir.recreate_if_deleted()?;
        for (name, bytes) in known.iter() {
            let path = self.dir.path().join(name);
            if !path.try_exists()? {
                replace_file_atomically(self.dir.path(), name, bytes)?;
                File::open(self.dir.path())?.sync_all()?;
                let path = path.display();
                log::error!(event = "corruption", path:%; "{path} was deleted while in use; restored it from memory");
            }
        }
        Ok(())
    }

    /// Replaces the node list. On error, the old file is unchanged.
    pub fn write_nodes(&self, nodes: &[Member]) -> io::Result<()> {
        let lines = nodes.iter().map(encode_line);
        self.write_file(NODES, header_line(NODES) + &lines.collect::<io::Result<String>>()?)
    }

    /// Replaces the file of bootstrap records. Report a bootstrap as successful only after this has returned `Ok`.
    ///
    /// On error, the old file is unchanged. If only the fsync of the directory failed, either version may survive a
    /// crash.
    pub fn write_records(&self, records: &BTreeMap<String, BootstrapRecord>) -> io::Result<()> {
        let mut text = header_line(RECORDS);
        for (name, record) in records {
            text += &encode_line(&RecordLine { name: name.clone(), record: record.clone() })?;
        }
        text += &encode_line(&records.len())?;
        self.write_file(RECORDS, text)
    }
}

/// Creates a directory and its missing ancestors. Each parent is fsynced, so that a power failure cannot lose the
/// directory and the records in it.
fn create_dir_durably(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_dir_durably(parent)?;
    match std::fs::create_dir(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => File::open(parent)?.sync_all(),
    }
}

fn header_line(kind: &str) -> String {
    format!("muster-registry {kind} {VERSION}\n")
}

fn encode_line(value: &impl Serialize) -> io::Result<String> {
    let json = serde_json::to_string(value).map_err(io::Error::other)?;
    Ok(format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes())))
}

fn decode_line<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let sum = line.get(..8)?;
    let json = line.get(9..)?;
    let sum_fits = sum == format!("{:08x}", crc32fast::hash(json)).as_bytes() && line.get(8) == Some(&b' ');
    if sum_fits { serde_json::from_slice(json).ok() } else { None }
}

/// The result of checking a file's header line.
enum HeaderCheck<'a> {
    Body(&'a [u8]),
    /// The file ends in the middle of its header line.
    Torn,
    Newer(String),
    Corrupt,
}

fn strip_header<'a>(bytes: &'a [u8], kind: &str) -> HeaderCheck<'a> {
    let header = header_line(kind);
    if let Some(body) = bytes.strip_prefix(header.as_bytes()) {
        return HeaderCheck::Body(body);
    }
    if header.as_bytes().starts_with(bytes) {
        return HeaderCheck::Torn;
    }
    let first = bytes.split(|byte| *byte == b'\n').next().and_then(|first| std::str::from_utf8(first).ok());
    let version = first.and_then(|first| first.strip_prefix(&format!("muster-registry {kind} ")));
    match version {
        Some(version) if version.parse::<u32>().is_ok_and(|version| version > VERSION) => {
            HeaderCheck::Newer(version.to_owned())
        }
        _ => HeaderCheck::Corrupt,
    }
}

fn parse_records(path: &Path, bytes: &[u8]) -> Result<BTreeMap<String, BootstrapRecord>, StoreError> {
    let corrupt = |line| StoreError::CorruptRecords { path: path.to_owned(), line };
    let body = match strip_header(bytes, RECORDS) {
        HeaderCheck::Body(body) => body,
        HeaderCheck::Newer(found) => return Err(StoreError::Newer { path: path.to_owned(), found }),
        HeaderCheck::Torn | HeaderCheck::Corrupt => return Err(corrupt(1)),
    };
    // The last line holds the number of records, which detects a truncated file.
    let lines: Vec<&[u8]> = body.split_inclusive(|byte| *byte == b'\n').collect();
    let mut records = BTreeMap::new();
    for (at, text) in lines.iter().enumerate() {
        let Some(text) = text.strip_suffix(b"\n") else { return Err(corrupt(at + 2)) };
        if at + 1 == lines.len() {
            let whole = decode_line::<usize>(text) == Some(at);
            return if whole { Ok(records) } else { Err(corrupt(at + 2)) };
        }
        let RecordLine { name, record } = decode_line(text).ok_or_else(|| corrupt(at + 2))?;
        records.insert(name, record);
    }
    Err(corrupt(2))
}

fn parse_nodes(path: &Path, bytes: &[u8]) -> Result<Vec<Member>, StoreError> {
    let body = match strip_header(bytes, NODES) {
        HeaderCheck::Body(body) => body,
        HeaderCheck::Torn => {
            log::warn!(
                event = "corruption", path:% = path.display();
                "{}: the header is truncated; no nodes were loaded",
                path.display()
            );
            return Ok(Vec::new());
        }
        HeaderCheck::Newer(found) => return Err(StoreError::Newer { path: path.to_owned(), found }),
        HeaderCheck::Corrupt => return Err(StoreError::Nodes(path.to_owned())),
    };
    let mut nodes = Vec::new();
    let mut corrupt = 0;
    for text in body.split_inclusive(|byte| *byte == b'\n') {
        match text.strip_suffix(b"\n").and_then(decode_line) {
            Some(member) => nodes.push(member),
            // Skip a corrupt line instead of failing, because a running node registers again.
            None => corrupt += 1,
        }
    }
    if corrupt > 0 {
        log::warn!(
            event = "corruption", path:% = path.display(), count = corrupt;
            "{}: corrupt lines skipped: {corrupt}, nodes loaded: {}",
            path.display(),
            nodes.len()
        );
    }
    Ok(nodes)
}

/// Fuzz target: parses arbitrary bytes as the nodes file, both unchanged and with valid checksums.
#[cfg(test)]
pub(crate) fn fuzz_nodes_file(bytes: &[u8]) {
    let path = Path::new("nodes");
    let _: Result<_, _> = parse_nodes(path, bytes);
    let _: Result<_, _> = parse_nodes(path, &with_valid_checksums(bytes));
}

/// Fuzz target: parses arbitrary bytes as the records file, both unchanged and with valid checksums.
#[cfg(test)]
pub(crate) fn fuzz_records_file(bytes: &[u8]) {
    let path = Path::new("foundings");
    let _: Result<_, _> = parse_records(path, bytes);
    let _: Result<_, _> = parse_records(path, &with_valid_checksums(bytes));
}

#[cfg(test)]
fn with_valid_checksums(bytes: &[u8]) -> Vec<u8> {
    let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let mut summed = lines.next().unwrap_or_default().to_vec();
    for line in lines {
        let json = line.get(9..).unwrap_or_default();
        let sum = crc32fast::hash(json.strip_suffix(b"\n").unwrap_or(json));
        summed.extend_from_slice(format!("{sum:08x} ").as_bytes());
        summed.extend_from_slice(json);
    }
    summed
}

#[cfg(test)]
pub(crate) fn sample_nodes_files() -> Vec<Vec<u8>> {
    let member = |n: u128| {
        let registration = r#"{"name":"n1","cluster":"muster","http":"0.0.0.0:8050","peer":"[::]:8051"}"#;
        let registration = serde_json::from_str(registration).unwrap();
        Member::new(Uuid::from_u128(n), registration, std::net::Ipv4Addr::LOCALHOST.into()).unwrap()
    };
    let text = |lines: &[Member]| {
        let lines: String = lines.iter().map(|entry| encode_line(entry).unwrap()).collect();
        (header_line(NODES) + &lines).into_bytes()
    };
    vec![text(&[]), text(&[member(1)]), text(&[member(1), member(2), member(3)])]
}

#[cfg(test)]
pub(crate) fn sample_records_files() -> Vec<Vec<u8>> {
    let text = |many: u128| {
        let mut text = header_line(RECORDS);
        for n in 1..=many {
            let record = BootstrapRecord::new(Uuid::from_u128(n), Uuid::from_u128(n + 1));
            text += &encode_line(&RecordLine { name: format!("c{n}"), record }).unwrap();
        }
        (text + &encode_line(&many).unwrap()).into_bytes()
    };
    (0..3).map(text).collect()
}

/// Replaces a file atomically: writes and fsyncs a temporary file, and renames it. The caller must fsync `dir`.
fn replace_file_atomically(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let fresh = dir.join(format!("{name}.new"));
    let mut file = File::create(&fresh)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(&fresh, dir.join(name))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn member(n: u128) -> Member {
        Member {
            fenced: false,
            restored: false,
            replica: false,
            created: None,
            id: id(n),
            name: format!("n{n}"),
            cluster: "muster".to_owned(),
            http: "n1.lan:8050".parse().unwrap(),
            peer: "[::1]:8051".parse().unwrap(),
            cluster_id: n.is_multiple_of(2).then(|| id(100)),
            expect: 3,
            replaces: Vec::new(),
            observed_ip: "10.0.0.1".parse().unwrap(),
        }
    }

    fn records(n: u128) -> BTreeMap<String, BootstrapRecord> {
        (0..n).map(|n| (format!("c{n}"), BootstrapRecord::new(id(100 + n), id(n)))).collect()
    }

    /// A directory with two bootstrap records and three nodes.
    fn written() -> TempDir {
        let dir = TempDir::new().unwrap();
        let (store, saved) = Store::open(dir.path()).unwrap();
        assert!(!saved.has_records_file);
        store.write_records(&records(2)).unwrap();
        store.write_nodes(&[1, 2, 3].map(member)).unwrap();
        dir
    }

    fn reopen(dir: &TempDir) -> Result<SavedState, StoreError> {
        Store::open(dir.path()).map(|(_, saved)| saved)
    }

    #[test]
    fn a_file_that_appears_after_the_start_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(dir.path()).unwrap();
        std::fs::write(dir.path().join(RECORDS), "from a backup").unwrap();
        assert_eq!(store.write_records(&BTreeMap::new()).unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(dir.path().join(RECORDS)).unwrap(), b"from a backup");
    }

    #[test]
    fn what_was_written_is_remembered() {
        let dir = written();
        let (store, saved) = Store::open(dir.path()).unwrap();
        assert!(saved.has_records_file);
        assert_eq!(saved.records, records(2));
        assert_eq!(saved.nodes, [1, 2, 3].map(member));
        store.write_nodes(&[member(2)]).unwrap();
        drop(store);
        assert_eq!(reopen(&dir).unwrap().nodes, [member(2)]);
    }

    #[test]
    fn a_directory_serves_one_registry_at_a_time() {
        let dir = TempDir::new().unwrap();
        let held = Store::open(dir.path()).unwrap();
        let refused = Store::open(dir.path()).unwrap_err();
        assert!(matches!(refused, StoreError::Locked(_)), "{refused}");
        drop(held);
        Store::open(dir.path()).unwrap();
    }

    #[test]
    fn a_node_list_cut_at_any_byte_keeps_what_was_whole() {
        let dir = written();
        let path = dir.path().join(NODES);
        let whole = std::fs::read(&path).unwrap();
        let lines = |bytes: &[u8]| bytes.iter().filter(|byte| **byte == b'\n').count();
        for end in 0..whole.len() {
            std::fs::write(&path, &whole[..end]).unwrap();
            let nodes = reopen(&dir).unwrap().nodes;
            let expected = match lines(&whole[..end]) {
                0 | 1 => vec![],
                2 => vec![member(1)],
                3 => vec![member(1), member(2)],
                _ => vec![member(1), member(2), member(3)],
            };
            assert_eq!(nodes, expected, "cut at {end}");
        }
    }

    #[test]
    fn a_page_that_a_power_cut_took_costs_only_what_stood_in_it() {
        let dir = written();
        let path = dir.path().join(NODES);
        let mut bytes = std::fs::read(&path).unwrap();
        let begin = header_line(NODES).len() + encode_line(&member(1)).unwrap().len() - 20;
        bytes[begin..begin + 40].fill(0);
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(reopen(&dir).unwrap().nodes, [member(3)]);
    }

    #[test]
    fn a_flipped_bit_never_passes_for_a_node_that_was_not_there() {
        let dir = written();
        let path = dir.path().join(NODES);
        let whole = std::fs::read(&path).unwrap();
        let first_line = header_line(NODES).len();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << (at % 8);
            std::fs::write(&path, &bytes).unwrap();
            match reopen(&dir) {
                Ok(saved) => {
                    assert!(at >= first_line, "flip at {at} went unnoticed");
                    assert!(saved.nodes.iter().all(|node| (1..=3).any(|n| *node == member(n))));
                }
                Err(StoreError::Nodes(_) | StoreError::Newer { .. }) if at < first_line => {}
                Err(other) => panic!("flip at {at}: {other}"),
            }
        }
    }

    #[test]
    fn records_cut_or_flipped_anywhere_are_refused() {
        let dir = written();
        let path = dir.path().join(RECORDS);
        let whole = std::fs::read(&path).unwrap();
        let refuse = |bytes: &[u8], what: &str| {
            std::fs::write(&path, bytes).unwrap();
            let error = reopen(&dir).expect_err(what);
            assert!(matches!(error, StoreError::CorruptRecords { .. } | StoreError::Newer { .. }), "{what}: {error}");
        };
        for end in 0..whole.len() {
            refuse(&whole[..end], &format!("cut at {end}"));
        }
        for at in 0..whole.len() * 8 {
            let mut bytes = whole.clone();
            bytes[at / 8] ^= 1 << (at % 8);
            refuse(&bytes, &format!("bit {at}"));
        }
    }

    #[test]
    fn a_newer_format_is_named() {
        for name in [RECORDS, NODES] {
            let dir = written();
            std::fs::write(dir.path().join(name), format!("muster-registry {name} 3\nwhatever\n")).unwrap();
            let message = reopen(&dir).unwrap_err().to_string();
            assert!(message.contains("format 3") && message.contains(name), "{message}");
        }
    }

    #[test]
    fn the_files_keep_their_layout() {
        let dir = TempDir::new().unwrap();
        let (store, _) = Store::open(dir.path()).unwrap();
        let mut record = BootstrapRecord::new(id(100), id(2));
        record.replaces = vec![id(99)];
        let replaces = record.replaces.clone();
        let full = Member { fenced: true, restored: true, replica: true, created: Some(7), replaces, ..member(2) };
        store.write_records(&BTreeMap::from([("muster".to_owned(), record)])).unwrap();
        store.write_nodes(&[member(1), full]).unwrap();
        let mut section = muster_test_support::formats::Section::new("The registry's files");
        for name in [RECORDS, NODES] {
            section.text(name, &std::fs::read_to_string(dir.path().join(name)).unwrap());
        }
        section.assert_reviewed();
    }
}
