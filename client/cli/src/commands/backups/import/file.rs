//! `muster import FILE`: writes the keys of an export, or the ring of a backup. It checks the whole file before its
//! first write.
//!
//! The client does not know the nodes' limit on the value size. So the import writes the largest value first: if that
//! value is too large, the import fails before it has written other keys.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Seek};
use std::path::Path;

use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use muster_client::api::Key;
use muster_client::api::backup::{END, RingRecord, RingSibling, read_frame, read_header};
use muster_client::api::kv::{Value, checked_content_type};
use muster_client::api::quantity::Span;
use muster_client::api::txn::Put;
use muster_client::api::users::KeyspaceKind;
use muster_client::{Client, Error, RingContext};
use muster_common::progress::Progress;
use serde_json::json;

use crate::batch::{Batch, KeyWrite};
use crate::commands::backups::backup;
use crate::commands::backups::export::MAX_CONCURRENT;
use crate::commands::backups::export::clock::ClusterClock;
use crate::commands::backups::export::lines::{ExportedValue, KeyLine, LineReader};
use crate::failure::Failure;
use crate::output::{self, Format};

const INCOMPLETE: &str = "the import is incomplete, and can be repeated";

type KeyLines = Box<dyn Iterator<Item = io::Result<KeyLine>>>;

/// An opened export or backup. The file is seekable, so its keys can be read several times.
struct ImportFile {
    file: File,
    is_backup: bool,
    keyspace: KeyspaceKind,
}

/// The contents of an import file that has passed validation.
struct ValidatedImport {
    keyspace: KeyspaceKind,
    keys: u64,
    /// The line with the largest value.
    largest: Option<KeyLine>,
    /// The remaining lines. They exclude `largest`, and any earlier lines for the same key, which would otherwise
    /// overwrite `largest`.
    rest: KeyLines,
}

/// Imports the file at `path`. If `to_ring` is set, the keys go to the ring, whichever keyspace they were exported
/// from.
pub(super) async fn import_file(client: &Client, path: &Path, to_ring: bool, format: Format) -> Result<(), Failure> {
    // Validate the whole file before writing anything.
    let refused = |error| Failure::from_file_error(path, &error).with_context("nothing was written");
    let source = open_import_file(path, to_ring).map_err(refused)?;
    let clock = ClusterClock::fetch(client).await?;
    let ValidatedImport { keyspace, keys, largest, rest } = source.validate(clock).map_err(refused)?;

    // Write the largest value first, so that a size limit stops the import early.
    let mut progress = Progress::for_keys("importing", Some(keys));
    progress.advance(usize::from(largest.is_some()));
    // A ring key with siblings takes one write for each sibling. If one write fails, earlier writes may have succeeded,
    // so the error must say that the import is incomplete.
    let has_siblings = largest.as_ref().is_some_and(|line| !line.siblings.is_empty());
    let written = write_to_keyspace(client, keyspace, largest.into_iter().map(Ok), clock).await;
    written.map_err(|failure| if has_siblings { failure.with_context(INCOMPLETE) } else { failure })?;

    // Write the other keys, except those that have expired since the export.
    let mut expired = 0;
    let lines = rest.filter(|line| {
        let has_expired = line.as_ref().is_ok_and(|line| line.has_expired(clock));
        expired += usize::from(has_expired);
        progress.advance(1);
        !has_expired
    });
    let written = write_to_keyspace(client, keyspace, lines, clock).await;
    drop(progress);
    written.map_err(|failure| failure.with_context(INCOMPLETE))?;

    let imported = (keys as usize).saturating_sub(expired);
    if format == Format::Json {
        return Ok(output::print_json(&json!({ "imported": imported, "expired": expired, "keyspace": keyspace }))?);
    }
    let imported = output::format_count(imported, "key", "keys");
    let name = if keyspace == KeyspaceKind::Ring { "the ring" } else { "/kv" };
    let remark = if expired > 0 { format!("; {expired} had expired") } else { String::new() };
    Ok(output::print_line(&format!("imported {imported} into {name}{remark}"))?)
}

fn open_import_file(path: &Path, to_ring: bool) -> io::Result<ImportFile> {
    let mut file = if path == "-" { copy_to_temp_file(io::stdin()) } else { File::open(path) }?;
    if !file.metadata()?.is_file() {
        file = copy_to_temp_file(file)?;
    }
    let is_backup = read_header(&mut file)?;
    file.rewind()?;
    let keyspace = match (is_backup, to_ring) {
        (false, false) => LineReader::new(BufReader::new(&file))?.keyspace.unwrap_or_default(),
        (false, true) => KeyspaceKind::Ring,
        (true, false) => {
            return Err(io::Error::other(
                "the file is a backup, not an export; use `muster restore`, or add --ring to import only its ring",
            ));
        }
        (true, true) => match backup::verify_backup(&file)?.ring_keys {
            Some(_) => KeyspaceKind::Ring,
            None => {
                return Err(io::Error::other("the backup contains no ring data; to restore /kv, use `muster restore`"));
            }
        },
    };
    Ok(ImportFile { file, is_backup, keyspace })
}

/// Copies a stream into a temporary file.
fn copy_to_temp_file(stream: impl io::Read) -> io::Result<File> {
    let no_file =
        |error| io::Error::other(format!("failed to create a temporary file for the input: {error}; set TMPDIR"));
    let mut file = tempfile::tempfile().map_err(no_file)?;
    io::copy(&mut Progress::wrap_stream("receiving", None, stream), &mut file)?;
    file.rewind().map(|()| file)
}

impl ImportFile {
    fn validate(self, clock: ClusterClock) -> io::Result<ValidatedImport> {
        let mut progress = Progress::for_keys("checking", None);
        let mut keys = 0;
        let mut largest = None;
        let mut largest_number = 0;
        for line in self.read_lines_from_start()? {
            let line = line?;
            keys += 1;
            progress.advance(1);
            let invalid = |why| io::Error::other(format!("entry {keys} of the file is invalid: {why}"));
            validate_key_line(&line, self.keyspace).map_err(invalid)?;
            if largest_value_size(&line, clock)
                > largest.as_ref().map_or(0, |largest| largest_value_size(largest, clock))
            {
                largest = Some(line);
                largest_number = keys;
            }
        }
        let largest_key = largest.as_ref().map(|line| line.key.clone());
        let rest = (1..).zip(self.read_lines_from_start()?).filter_map(move |(number, line)| match line {
            Ok(line) if number <= largest_number && Some(&line.key) == largest_key.as_ref() => None,
            line => Some(line),
        });
        Ok(ValidatedImport { keyspace: self.keyspace, keys, largest, rest: Box::new(rest) })
    }

    /// Returns an iterator over the file's keys from the start. All iterators share one file position, so only the
    /// newest may be used.
    fn read_lines_from_start(&self) -> io::Result<KeyLines> {
        let mut file = BufReader::new(self.file.try_clone()?);
        file.rewind()?;
        if !self.is_backup {
            let mut reader = LineReader::new(file)?;
            return Ok(Box::new(std::iter::from_fn(move || reader.next_key().transpose())));
        }
        read_header(&mut file)?;
        while read_frame(&mut file)? != END {}
        let mut next = move || {
            let record: Option<RingRecord> = postcard::from_bytes(&read_frame(&mut file)?).map_err(io::Error::other)?;
            Ok(record.map(line_from_ring_record))
        };
        Ok(Box::new(std::iter::from_fn(move || next().transpose())))
    }
}

/// Returns the size in bytes of the largest unexpired value in `line`.
fn largest_value_size(line: &KeyLine, clock: ClusterClock) -> usize {
    let written = line.values().filter(|content| !content.has_expired(clock));
    written.filter_map(|content| Some(content.value.as_ref()?.0.len())).max().unwrap_or(0)
}

fn validate_key_line(line: &KeyLine, keyspace: KeyspaceKind) -> Result<(), Box<dyn std::error::Error>> {
    let key = Key::stored(&line.key)?;
    for content_type in line.values().filter_map(|content| content.content_type.as_ref()) {
        checked_content_type(content_type.as_bytes())?;
    }
    match keyspace {
        _ if line.latest.value.is_none() && line.siblings.is_empty() => Err("missing field `value`".into()),
        KeyspaceKind::Kv if !line.siblings.is_empty() => Err("/kv cannot store siblings; add --ring".into()),
        KeyspaceKind::Kv => Ok(()),
        KeyspaceKind::Ring => Ok(Key::new(key)?.to_str().map(drop)?),
    }
}

fn line_from_ring_record(RingRecord { key, siblings }: RingRecord) -> KeyLine {
    let content = |RingSibling { value, content_type, expires_ms }| ExportedValue {
        value: value.map(Value),
        content_type,
        expires_ms,
    };
    let mut siblings: Vec<ExportedValue> = siblings.into_iter().map(content).collect();
    KeyLine { key: key.into(), latest: siblings.pop().unwrap_or_default(), siblings }
}

async fn write_to_keyspace(
    client: &Client,
    keyspace: KeyspaceKind,
    lines: impl Iterator<Item = io::Result<KeyLine>>,
    clock: ClusterClock,
) -> Result<(), Failure> {
    match keyspace {
        KeyspaceKind::Kv => write_to_kv(client, lines, clock).await,
        KeyspaceKind::Ring => write_to_ring(client, lines, clock).await,
    }
}

async fn write_to_kv(
    client: &Client,
    lines: impl Iterator<Item = io::Result<KeyLine>>,
    clock: ClusterClock,
) -> Result<(), Failure> {
    let mut batch = Batch::default();
    for line in lines {
        let KeyLine { key, latest, .. } = line?;
        let ttl = latest.remaining_ttl(clock).map(Span);
        let put =
            Put { key: key.clone(), value: latest.value, content_type: latest.content_type, ttl, ..Put::default() };
        batch.push(KeyWrite { key, condition: None, put: Some(put) });
        if batch.is_full() {
            batch.send(client).await?;
        }
    }
    batch.send(client).await?;
    Ok(())
}

/// Writes the lines to the ring. Different keys are written concurrently, but lines for the same key are written in
/// order.
async fn write_to_ring(
    client: &Client,
    lines: impl Iterator<Item = io::Result<KeyLine>>,
    clock: ClusterClock,
) -> Result<(), Failure> {
    let mut writes = FuturesUnordered::new();
    let mut keys_in_flight = BTreeSet::new();
    for line in lines {
        let line = line?;
        while (writes.len() == MAX_CONCURRENT || keys_in_flight.contains(&line.key))
            && let Some(written) = writes.try_next().await?
        {
            keys_in_flight.remove(&written);
        }
        let key = line.key.clone();
        keys_in_flight.insert(key.clone());
        writes.push(async move {
            match write_siblings(client, line, clock).await {
                Ok(()) => Ok(key),
                Err(error) => Err(Failure::from(error).with_context(&format!("failed to write key {key:?}"))),
            }
        });
    }
    while writes.try_next().await?.is_some() {}
    Ok(())
}

/// Writes the siblings of a key. The oldest sibling replaces all existing values, and the other siblings are added next
/// to it, which makes the import idempotent.
async fn write_siblings(
    client: &Client,
    KeyLine { key, latest, siblings }: KeyLine,
    clock: ClusterClock,
) -> Result<(), Error> {
    let key = key.to_str()?;
    for (index, content) in siblings.into_iter().chain([latest]).enumerate() {
        let mut write = client.ring().delete(key);
        if let Some(Value(value)) = content.value.clone()
            && !content.has_expired(clock)
        {
            write = client.ring().put(key, value);
            if let Some(ttl) = content.remaining_ttl(clock) {
                write = write.ttl(ttl);
            }
            if let Some(content_type) = content.content_type {
                write = write.content_type(content_type);
            }
        }
        if index == 0 { write } else { write.context(&RingContext::empty()) }.await?;
    }
    Ok(())
}
