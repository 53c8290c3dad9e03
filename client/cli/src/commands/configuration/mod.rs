//! Commands that carry configuration from files into a prefix, and from there to programs.

pub(crate) mod apply;
pub(crate) mod env;
pub(crate) mod render;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;

use clap::builder::{OsStringValueParser, TypedValueParser};
use muster_client::api::Key;
use muster_client::api::kv::MAX_PAGE;
use muster_client::{Client, Consistency, Entry, Error, ListBuilder};
use muster_common::text;

/// The most parts that the path of a rendered file may have. Each directory takes a block on every machine, but only two
/// bytes of a key.
const MAX_PATH_DEPTH: usize = 16;

/// The keys with a prefix at one revision.
struct PrefixContents {
    revision: u64,
    /// The keys, by their names without the prefix.
    entries: BTreeMap<Vec<u8>, Entry>,
    /// Whether the prefix has the lock of an apply. That key is not among the entries.
    is_locked: bool,
}

impl PrefixContents {
    fn new(prefix: &Key, revision: u64, entries: impl IntoIterator<Item = Entry>) -> Self {
        // Behind a proxy that drops the query, a listing has other keys too, which must never be pruned or published.
        let with_name = |entry: Entry| {
            let name = entry.key.as_bytes().strip_prefix(prefix.as_bytes())?.to_vec();
            Some((name, entry))
        };
        let mut entries: BTreeMap<_, _> = entries.into_iter().filter_map(with_name).collect();
        let is_locked = entries.contains_key(apply::lock::NAME);
        entries.retain(|_, entry| !apply::lock::is_lock_key(&entry.key));
        Self { revision, entries, is_locked }
    }

    /// Reads the latest revision.
    async fn fetch(client: &Client, prefix: &Key) -> Result<Self, Error> {
        Self::collect(prefix, client.list(prefix).consistency(Consistency::Linearizable)).await
    }

    async fn collect(prefix: &Key, list: ListBuilder) -> Result<Self, Error> {
        let mut list = list.page_size(MAX_PAGE).await?;
        let mut entries = Vec::new();
        while let Some(page) = list.next_page().await? {
            entries.extend(page);
        }
        Ok(Self::new(prefix, list.revision(), entries))
    }
}

/// Returns a value as a program expects it in a variable or a template: without a byte order mark, and without the line
/// ending of a single line. Longer texts keep theirs, because formats such as SSH keys need it.
pub(crate) fn value_as_text(value: &[u8]) -> Vec<u8> {
    let decoded = text::decode(value);
    let value = decoded.as_ref().map_or(value, |text| text.as_bytes());
    let line = value.strip_suffix(b"\r\n").or(value.strip_suffix(b"\n"));
    line.filter(|line| !line.contains(&b'\n')).unwrap_or(value).to_vec()
}

/// Checks that `render` can write a key with this name, which excludes the prefix, as a file.
fn check_file_name(name: &[u8]) -> Result<(), String> {
    let parts = name.split(|byte| *byte == b'/');
    if name.contains(&0) || parts.clone().any(|part| matches!(part, b"" | b"." | b"..")) {
        Err("is not a valid path: it has a NUL byte, or a part that is empty, `.` or `..`".to_owned())
    } else if parts.count() > MAX_PATH_DEPTH {
        Err(format!("is a path of more than {MAX_PATH_DEPTH} parts"))
    } else if name.starts_with(b"..") {
        Err("has a reserved name, which begins with two dots".to_owned())
    } else {
        Ok(())
    }
}

/// Parses a prefix that ends with a slash. Without one, `app` would also cover the keys of `app-dev`.
fn directory_prefix_parser() -> impl TypedValueParser<Value = Key> {
    OsStringValueParser::new().try_map(|prefix| match prefix.into_vec() {
        prefix if prefix.ends_with(b"/") => Ok(Key::from(prefix)),
        _ => Err("the prefix must end with a slash"),
    })
}
