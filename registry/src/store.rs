//! The registry's data directory has two files, which are replaced as a whole:
//!
//! - `foundings`: which node founded which cluster. It is written and synced before a founding is confirmed. A broken
//!   line is damage, and the registry refuses to start.
//! - `nodes`: the registered nodes. It is written within a second of a change; renewals change nothing. Broken lines
//!   are skipped, since running nodes register again within two seconds.
//!
//! Both are text. Under a first line with the kind of file and its version, each line is `<CRC-32 in hex> <JSON>`.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use muster_api::registry::Founding;
use muster_listener::IoCause;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::member::Member;
use crate::registrations::Memory;

const FOUNDINGS: &str = "foundings";
const NODES: &str = "nodes";
const VERSION: &str = "1";

/// Why the store cannot be opened. Nothing was changed; the message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another registry runs on the directory.
    #[error("{} is in use by another registry; stop that one, or give this one its own --data-dir", .0.display())]
    Locked(PathBuf),
    /// A file of a version that this program does not know.
    #[error("{} was written by a newer version (format {found}); run that version, or a newer one, on this --data-dir", .path.display())]
    Newer {
        /// Which file.
        path: PathBuf,
        /// Its version.
        found: String,
    },
    /// The founding records are not what was written.
    #[error(
        "{} is damaged in line {line}; restore it from a copy, or, if the clusters' nodes still run, move it away and start again: \
         their ids are learned from them", .path.display()
    )]
    Foundings {
        /// Which file.
        path: PathBuf,
        /// The first line that does not fit.
        line: usize,
    },
    /// The file of the nodes does not begin as one.
    #[error("{} is damaged in its first line; move it away and start again: running nodes register anew by themselves", .0.display())]
    Nodes(PathBuf),
    /// The disk or its permissions.
    #[error("{}: {source}; {}", .path.display(), IoCause::of(.source))]
    Io {
        /// Where.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

fn io_at(path: &Path) -> impl FnOnce(io::Error) -> StoreError + '_ {
    |source| StoreError::Io { path: path.to_owned(), source }
}

#[derive(Serialize, Deserialize)]
struct FoundingLine {
    name: String,
    #[serde(flatten)]
    founding: Founding,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum NodeLine {
    Entered(Member),
    /// Up to 2.4 the file was a journal.
    Left(Uuid),
}

/// An open and locked data directory.
#[derive(Debug)]
pub struct Store {
    dir: PathBuf,
    /// Kept for the lock that it holds.
    _lock: File,
}

impl Store {
    /// Opens the directory, creates it if it is missing, and reads both files.
    pub fn open(dir: &Path) -> Result<(Self, Memory), StoreError> {
        create_dir(dir).map_err(io_at(dir))?;
        let path = dir.join("lock");
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&path).map_err(io_at(&path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StoreError::Locked(dir.to_owned())),
            Err(TryLockError::Error(source)) => return Err(StoreError::Io { path, source }),
        }
        let foundings = read_foundings(&dir.join(FOUNDINGS))?;
        let nodes = read_nodes(&dir.join(NODES))?;
        let memory = Memory { remembers: foundings.is_some(), nodes, foundings: foundings.unwrap_or_default() };
        Ok((Self { dir: dir.to_owned(), _lock: lock }, memory))
    }

    /// Replaces the nodes. On an error the old file stands.
    pub fn keep_nodes(&self, nodes: &[Member]) -> io::Result<()> {
        let lines = nodes.iter().map(|member| line(&NodeLine::Entered(member.clone())));
        replace(&self.dir, NODES, &(header(NODES) + &lines.collect::<io::Result<String>>()?))
    }

    /// Replaces the foundings. Confirm a founding only after this has returned `Ok`.
    ///
    /// On an error the old file stands. If only the sync of the directory failed, a crash may leave either.
    pub fn record(&self, foundings: &BTreeMap<String, Founding>) -> io::Result<()> {
        let mut text = header(FOUNDINGS);
        for (name, founding) in foundings {
            text += &line(&FoundingLine { name: name.clone(), founding: founding.clone() })?;
        }
        text += &line(&foundings.len())?;
        replace(&self.dir, FOUNDINGS, &text)
    }
}

/// Makes a directory and those above it that are missing, and syncs their names: a confirmed founding must not vanish
/// with its folder.
fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_dir(parent)?;
    match std::fs::create_dir(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        Ok(()) | Err(_) => File::open(parent)?.sync_all(),
    }
}

fn header(kind: &str) -> String {
    format!("muster-registry {kind} {VERSION}\n")
}

fn line(value: &impl Serialize) -> io::Result<String> {
    let json = serde_json::to_string(value).map_err(io::Error::other)?;
    Ok(format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes())))
}

fn parse<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let sum = line.get(..8)?;
    let json = line.get(9..)?;
    let sum_fits = sum == format!("{:08x}", crc32fast::hash(json)).as_bytes() && line.get(8) == Some(&b' ');
    if sum_fits { serde_json::from_slice(json).ok() } else { None }
}

/// The bytes of a file after its first line, if that is of this version.
enum Opened<'a> {
    Body(&'a [u8]),
    /// The first line is cut short.
    Torn,
    Newer(String),
    Corrupt,
}

fn open_text<'a>(bytes: &'a [u8], kind: &str) -> Opened<'a> {
    let header = header(kind);
    if let Some(body) = bytes.strip_prefix(header.as_bytes()) {
        return Opened::Body(body);
    }
    if header.as_bytes().starts_with(bytes) {
        return Opened::Torn;
    }
    let first = bytes.split(|byte| *byte == b'\n').next().and_then(|first| std::str::from_utf8(first).ok());
    let version = first.and_then(|first| first.strip_prefix(&format!("muster-registry {kind} ")));
    match version {
        Some(version) if version.parse::<u32>().is_ok_and(|version| version > 1) => Opened::Newer(version.to_owned()),
        _ => Opened::Corrupt,
    }
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, StoreError> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_at(path)(error)),
    }
}

fn read_foundings(path: &Path) -> Result<Option<BTreeMap<String, Founding>>, StoreError> {
    read(path)?.map(|bytes| parse_foundings(path, &bytes)).transpose()
}

fn parse_foundings(path: &Path, bytes: &[u8]) -> Result<BTreeMap<String, Founding>, StoreError> {
    let corrupt = |line| StoreError::Foundings { path: path.to_owned(), line };
    let body = match open_text(bytes, FOUNDINGS) {
        Opened::Body(body) => body,
        Opened::Newer(found) => return Err(StoreError::Newer { path: path.to_owned(), found }),
        Opened::Torn | Opened::Corrupt => return Err(corrupt(1)),
    };
    // The last line counts the others, so that a file that was cut short is not taken for a whole one.
    let lines: Vec<&[u8]> = body.split_inclusive(|byte| *byte == b'\n').collect();
    let mut foundings = BTreeMap::new();
    for (at, text) in lines.iter().enumerate() {
        let Some(text) = text.strip_suffix(b"\n") else { return Err(corrupt(at + 2)) };
        if at + 1 == lines.len() {
            let whole = parse::<usize>(text) == Some(at);
            return if whole { Ok(foundings) } else { Err(corrupt(at + 2)) };
        }
        let FoundingLine { name, founding } = parse(text).ok_or_else(|| corrupt(at + 2))?;
        foundings.insert(name, founding);
    }
    Err(corrupt(2))
}

fn read_nodes(path: &Path) -> Result<Vec<Member>, StoreError> {
    read(path)?.map_or(Ok(Vec::new()), |bytes| parse_nodes(path, &bytes))
}

fn parse_nodes(path: &Path, bytes: &[u8]) -> Result<Vec<Member>, StoreError> {
    let body = match open_text(bytes, NODES) {
        Opened::Body(body) => body,
        Opened::Torn => {
            log::warn!("{}: cut short in its first line; no node is remembered", path.display());
            return Ok(Vec::new());
        }
        Opened::Newer(found) => return Err(StoreError::Newer { path: path.to_owned(), found }),
        Opened::Corrupt => return Err(StoreError::Nodes(path.to_owned())),
    };
    let mut nodes = BTreeMap::new();
    let mut broken = 0;
    for text in body.split_inclusive(|byte| *byte == b'\n') {
        match text.strip_suffix(b"\n").and_then(parse::<NodeLine>) {
            Some(NodeLine::Entered(member)) => {
                nodes.insert(member.id, member);
            }
            Some(NodeLine::Left(id)) => {
                nodes.remove(&id);
            }
            // The journals of older releases were not synced, so a power cut may have taken any page.
            None => broken += 1,
        }
    }
    if broken > 0 {
        log::warn!("{}: skipped {broken} broken lines; {} nodes are remembered", path.display(), nodes.len());
    }
    Ok(nodes.into_values().collect())
}

/// For fuzzing: any bytes, as they are and with the right checksum before each line.
#[cfg(test)]
pub(crate) fn take_any_nodes(bytes: &[u8]) {
    let path = Path::new("nodes");
    let _: Result<_, _> = parse_nodes(path, bytes);
    let _: Result<_, _> = parse_nodes(path, &summed(bytes));
}

/// For fuzzing, likewise.
#[cfg(test)]
pub(crate) fn take_any_foundings(bytes: &[u8]) {
    let path = Path::new("foundings");
    let _: Result<_, _> = parse_foundings(path, bytes);
    let _: Result<_, _> = parse_foundings(path, &summed(bytes));
}

#[cfg(test)]
fn summed(bytes: &[u8]) -> Vec<u8> {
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
pub(crate) fn some_nodes() -> Vec<Vec<u8>> {
    let member = |n: u128| {
        let said = r#"{"name":"n1","cluster":"muster","http":"0.0.0.0:8050","peer":"[::]:8051"}"#;
        let said = serde_json::from_str(said).unwrap();
        Member::new(Uuid::from_u128(n), said, std::net::Ipv4Addr::LOCALHOST.into()).unwrap()
    };
    let text = |lines: &[NodeLine]| {
        let lines: String = lines.iter().map(|entry| line(entry).unwrap()).collect();
        (header(NODES) + &lines).into_bytes()
    };
    let entered = |n| NodeLine::Entered(member(n));
    vec![
        text(&[]),
        text(&[entered(1)]),
        text(&[entered(1), entered(2), NodeLine::Left(Uuid::from_u128(1)), entered(3)]),
    ]
}

#[cfg(test)]
pub(crate) fn some_foundings() -> Vec<Vec<u8>> {
    let text = |many: u128| {
        let mut text = header(FOUNDINGS);
        for n in 1..=many {
            let founding = Founding { cluster_id: Uuid::from_u128(n), founder: Uuid::from_u128(n + 1) };
            text += &line(&FoundingLine { name: format!("c{n}"), founding }).unwrap();
        }
        (text + &line(&many).unwrap()).into_bytes()
    };
    (0..3).map(text).collect()
}

/// Writes and syncs a new file, and renames it to the old one's name.
pub(crate) fn replace(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let fresh = dir.join(format!("{name}.new"));
    let mut file = File::create(&fresh)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&fresh, dir.join(name))?;
    File::open(dir)?.sync_all()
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
            restored: false,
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

    fn foundings(n: u128) -> BTreeMap<String, Founding> {
        (0..n).map(|n| (format!("c{n}"), Founding { cluster_id: id(100 + n), founder: id(n) })).collect()
    }

    /// A directory with two foundings, and a journal of 2.4: three nodes entered, and one left.
    fn written() -> TempDir {
        let dir = TempDir::new().unwrap();
        let (store, memory) = Store::open(dir.path()).unwrap();
        assert!(!memory.remembers);
        store.record(&foundings(2)).unwrap();
        let entered = (1..=3).map(|n| NodeLine::Entered(member(n)));
        let lines = entered.chain([NodeLine::Left(id(2))]).map(|entry| line(&entry).unwrap());
        std::fs::write(dir.path().join(NODES), header(NODES) + &lines.collect::<String>()).unwrap();
        dir
    }

    fn reopen(dir: &TempDir) -> Result<Memory, StoreError> {
        Store::open(dir.path()).map(|(_, memory)| memory)
    }

    #[test]
    fn what_was_written_is_remembered() {
        let dir = written();
        let (store, memory) = Store::open(dir.path()).unwrap();
        assert!(memory.remembers);
        assert_eq!(memory.foundings, foundings(2));
        assert_eq!(memory.nodes, [member(1), member(3)]);
        store.keep_nodes(&[member(2)]).unwrap();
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
    fn a_journal_cut_at_any_byte_keeps_what_was_whole() {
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
        let begin = header(NODES).len() + line(&NodeLine::Entered(member(1))).unwrap().len() - 20;
        bytes[begin..begin + 40].fill(0);
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(reopen(&dir).unwrap().nodes, [member(3)]);
    }

    #[test]
    fn a_flipped_bit_never_passes_for_a_node_that_was_not_there() {
        let dir = written();
        let path = dir.path().join(NODES);
        let whole = std::fs::read(&path).unwrap();
        let first_line = header(NODES).len();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << (at % 8);
            std::fs::write(&path, &bytes).unwrap();
            match reopen(&dir) {
                Ok(memory) => {
                    assert!(at >= first_line, "flip at {at} went unnoticed");
                    assert!(memory.nodes.iter().all(|node| (1..=3).any(|n| *node == member(n))));
                }
                Err(StoreError::Nodes(_) | StoreError::Newer { .. }) if at < first_line => {}
                Err(other) => panic!("flip at {at}: {other}"),
            }
        }
    }

    #[test]
    fn foundings_cut_or_flipped_anywhere_are_refused() {
        let dir = written();
        let path = dir.path().join(FOUNDINGS);
        let whole = std::fs::read(&path).unwrap();
        let refuse = |bytes: &[u8], what: &str| {
            std::fs::write(&path, bytes).unwrap();
            let error = reopen(&dir).expect_err(what);
            assert!(matches!(error, StoreError::Foundings { .. } | StoreError::Newer { .. }), "{what}: {error}");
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
        for name in [FOUNDINGS, NODES] {
            let dir = written();
            std::fs::write(dir.path().join(name), format!("muster-registry {name} 2\nwhatever\n")).unwrap();
            let message = reopen(&dir).unwrap_err().to_string();
            assert!(message.contains("format 2") && message.contains(name), "{message}");
        }
    }
}
