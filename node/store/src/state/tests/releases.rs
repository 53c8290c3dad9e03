//! The data directories in `testing/e2e/testdata/formats` have every command and every kind of row, and this release
//! understands each byte of them. An end-to-end test there writes them, and starts nodes on them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use muster_ring_core::{Layout, Record};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use super::formats;
use crate::model::auth::users::Users;
use crate::model::kept::{KeepRules, KeptListRow};
use crate::model::{IdempotencyRecord, Landmarks, Write};
use crate::rows::{self, AppliedState, Deletion, Lease};
use crate::state::apply::sessions::SessionRow;
use crate::state::history::authors::AuthorChanges;
use crate::state::history::times::RevisionTimes;
use crate::state::open_engine_read_only;
use crate::storage::StoppedReplica;
use crate::values::Stub;

/// The variants within a write that no fixture has, in alphabetical order. A new command stays here until its release
/// adds its fixture. The others are details of commands that the fixtures have in other forms.
const MISSING_VARIANTS: &[&str] = &[
    "Author::Certificate",
    "Author::Unproven",
    "IpAddr::V6",
    "Owner::Node",
    "Owner::Unknown",
    "Step::Fill",
    "Step::Switch",
];
/// Likewise, the kinds of rows of `/kv` that no fixture has yet.
const MISSING_ROWS: &[&str] = &[];

fn unpack_all(name: &str) -> Vec<TempDir> {
    let fixtures = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../testing/e2e/testdata/formats");
    let unpack = |release: PathBuf| {
        let dir = tempfile::tempdir().unwrap();
        let mut tar = std::process::Command::new("tar");
        tar.args(["--no-same-owner", "-xzf"]).arg(release.join(name)).arg("-C").arg(dir.path());
        assert!(tar.status().unwrap().success());
        dir
    };
    fs::read_dir(fixtures).unwrap().map(|entry| unpack(entry.unwrap().path())).collect()
}

/// Decodes `bytes`, and checks that the result encodes to the same bytes. So the decoder has ignored nothing.
fn decode_whole<T: DeserializeOwned + Serialize>(bytes: &[u8]) -> T {
    let value = postcard::from_bytes(bytes).unwrap();
    assert_eq!(postcard::to_vec(&value).unwrap(), bytes, "{}", std::any::type_name::<T>());
    value
}

fn unapplied_payloads(keyspace: &Path) -> Vec<Bytes> {
    StoppedReplica::read(keyspace).unwrap().unapplied_entries().map(|entry| entry.unwrap().payload).collect()
}

/// Returns each row's kind, its value, and whether that value is in the value log.
fn read_rows(keyspace: &Path) -> Vec<(String, Bytes, bool)> {
    let scratch = tempfile::tempdir().unwrap();
    let (engine, _) = open_engine_read_only(&keyspace.join("state"), scratch.path()).unwrap();
    let snapshot = engine.snapshot();
    let mut all = Vec::new();
    for row in snapshot.range(..) {
        let (name, stored) = row.unwrap();
        let kind = String::from_utf8_lossy(if name[0] == b'm' { &name[..] } else { &name[..1] }).into_owned();
        let value = snapshot.values.resolve_stub(&name, Bytes::copy_from_slice(&stored)).unwrap();
        all.push((kind, value, Stub::parse(&stored).is_some()));
    }
    all
}

/// Returns the kinds of rows in the table that follows `heading` in the manual.
fn documented_kinds(heading: &str) -> BTreeSet<String> {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/storage.md")).unwrap();
    let lines = page.lines().skip_while(|line| *line != heading).skip_while(|line| !line.starts_with("| `"));
    let kind = |row: &str| row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2).collect();
    lines.take_while(|line| line.starts_with('|')).map(kind).collect()
}

#[test]
fn the_killed_nodes_had_not_applied_any_kind_of_command() {
    let mut writes = Vec::new();
    for dir in unpack_all("killed.tar.gz") {
        for payload in unapplied_payloads(dir.path()) {
            // The variant 1 of Raft's payload has a log time and writes.
            if let Some(batch) = payload.strip_prefix(&[1]) {
                writes.extend(decode_whole::<(u64, Vec<Write>)>(batch).1);
            }
        }
        let ring = unapplied_payloads(&dir.path().join("ring"));
        assert!(!ring.is_empty());
        ring.iter().for_each(|payload| drop(decode_whole::<(Bytes, Record)>(payload)));
    }
    assert_eq!(formats::commands().variants_missing_from(&writes), MISSING_VARIANTS);
}

#[test]
fn the_stopped_nodes_have_every_kind_of_row() {
    let mut kinds = BTreeSet::new();
    let mut key_places = BTreeSet::new();
    for (kind, value, is_large) in unpack_all("stopped.tar.gz").iter().flat_map(|dir| read_rows(dir.path())) {
        match kind.as_str() {
            "a" => _ = decode_whole::<AuthorChanges>(&value),
            "c" | "n" => _ = str::from_utf8(&value).unwrap(),
            "e" | "g" | "o" | "t" => assert!(value.is_empty()),
            "h" => _ = decode_whole::<KeptListRow<String>>(&value),
            "i" => _ = decode_whole::<IdempotencyRecord>(&value),
            // This kept change is a delete.
            "v" if value.is_empty() => {}
            "k" | "v" => {
                let (head, key) = (rows::parse_key_row_header(&value).unwrap().0, rows::parse_key_row(&value).unwrap());
                assert_eq!(rows::encode_key_row(head, key.content_type.as_deref(), &key.value), value);
                key_places.insert(is_large);
            }
            "l" => _ = decode_whole::<Lease>(&value),
            "mapplied" => _ = decode_whole::<AppliedState>(&value),
            "mkept" => _ = decode_whole::<KeepRules>(&value),
            "mlandmarks" => _ = decode_whole::<Landmarks>(&value),
            "mlayout" => _ = decode_whole::<Layout>(&value),
            // Only the replication layer can decode it, which it does at each start.
            "mmembership" => {}
            "musers" => _ = decode_whole::<Users>(&value),
            "mvalues" => assert_eq!(value.len(), 8),
            "s" => _ = decode_whole::<SessionRow<'_>>(&value),
            "w" => _ = decode_whole::<RevisionTimes>(&value),
            "x" => assert_eq!(Deletion::parse(&value).unwrap().encode(), value[..]),
            _ => panic!("unknown kind of row: {kind}"),
        }
        kinds.insert(kind);
    }
    kinds.extend(MISSING_ROWS.iter().map(ToString::to_string));
    assert_eq!(kinds, documented_kinds("## The state"));
    assert_eq!(key_places.len(), 2, "keys are in the tables and in the value log");
}

#[test]
fn the_stopped_nodes_have_every_kind_of_row_of_the_ring() {
    let mut kinds = BTreeSet::new();
    let mut record_places = BTreeSet::new();
    for (kind, value, is_large) in
        unpack_all("stopped.tar.gz").iter().flat_map(|dir| read_rows(&dir.path().join("ring")))
    {
        match kind.as_str() {
            "d" => {
                decode_whole::<Record>(&value);
                record_places.insert(is_large);
            }
            "k" => assert!(matches!(value.len(), 8 | 16)),
            "mapplied" => _ = decode_whole::<AppliedState>(&value),
            "mvalues" => assert_eq!(value.len(), 8),
            "t" | "x" => assert!(value.is_empty()),
            _ => panic!("unknown kind of row: {kind}"),
        }
        kinds.insert(kind);
    }
    assert_eq!(kinds, documented_kinds("## The ring"));
    assert_eq!(record_places.len(), 2, "records are in the tables and in the value log");
}
