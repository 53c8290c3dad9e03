//! `muster import FILE`: writes the keys of a file. It checks the whole file before its first write.
//!
//! The client does not know the nodes' limit on the value size. So the import writes the largest value first: if that
//! value is too large, the import fails before it has written other keys.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::sync::mpsc;
use std::{iter, mem, thread};

use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;
use muster_client::api::backup::read_header;
use muster_client::api::kv::Value;
use muster_client::api::quantity::Span;
use muster_client::api::txn::Put;
use muster_client::api::users::KeyspaceKind;
use muster_client::{Client, Error, RingContext};
use muster_common::progress::Progress;
use serde_json::json;

use super::formats::{self, EachKey, ReadOptions, Summary};
use crate::batch::{Batch, KeyWrite};
use crate::commands::backups::backup;
use crate::commands::backups::export::MAX_CONCURRENT;
use crate::commands::backups::export::clock::ClusterClock;
use crate::commands::backups::export::lines::KeyLine;
use crate::failure::Failure;
use crate::output::{self, Format};

const INCOMPLETE: &str = "the import is incomplete, and can be repeated";

/// Keys that take up to this much memory are kept after their validation, so that the file is parsed only once.
const MAX_KEPT_BYTES: usize = 16 << 20;
/// The thread that parses the file passes on this many keys at a time, or fewer once they have this many bytes.
const CHUNK_KEYS: usize = 256;
const CHUNK_BYTES: usize = 1 << 20;

type KeyLines = Box<dyn Iterator<Item = io::Result<KeyLine>>>;

/// An opened file of keys. A large one is read twice: to validate it, and to write its keys.
struct ImportFile {
    /// The input from its start, for the first reading.
    source: Box<dyn Read>,
    /// The file itself, or else a temporary file to which `source` copies all that it yields.
    file: File,
    is_backup: bool,
    options: ReadOptions,
}

/// Copies a stream to a file while it is read, so that invalid input is refused before it fills the disk.
struct Tee<R>(R, File);

/// The contents of an import file that has passed validation.
struct ValidatedImport {
    summary: Summary,
    /// The line with the largest value.
    largest: Option<KeyLine>,
    /// The remaining lines. They exclude `largest`, and any earlier lines for the same key, which would otherwise
    /// overwrite `largest`.
    rest: KeyLines,
}

/// Imports the file at `path`.
pub(super) async fn import_file(
    client: &Client,
    path: &Path,
    options: ReadOptions,
    format: Format,
) -> Result<(), Failure> {
    // Validate the whole file before writing anything.
    let refused = |error| Failure::from_file_error(path, &error).with_context("nothing was written");
    let source = ImportFile::open(path, options).map_err(refused)?;
    let clock = ClusterClock::fetch(client).await?;
    let ValidatedImport { summary, largest, rest } = source.validate(clock, MAX_KEPT_BYTES).map_err(refused)?;
    let Summary { keyspace, keys, skipped, flagged, is_partial } = summary;
    if is_partial {
        return Err(refused(io::Error::other(
            "the listing is partial; to get all keys, run `etcdctl get` without --limit",
        )));
    }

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
    if flagged > 0 {
        let flagged = output::format_count(flagged, "key", "keys");
        output::print_to_stderr(&format!("dropped the flags of {flagged}, because Muster has no flags"));
    }
    if skipped > 0 {
        let skipped = output::format_count(skipped, "key", "keys");
        output::print_to_stderr(&format!(
            "skipped {skipped} with a lease or a lock, because the copy would never expire"
        ));
    }
    if format == Format::Json {
        let counts = json!({ "imported": imported, "expired": expired, "skipped": skipped, "keyspace": keyspace });
        return Ok(output::print_json(&counts)?);
    }
    let imported = output::format_count(imported, "key", "keys");
    let name = if keyspace == KeyspaceKind::Ring { "the ring" } else { "/kv" };
    let remark = if expired > 0 { format!("; {expired} had expired") } else { String::new() };
    Ok(output::print_line(&format!("imported {imported} into {name}{remark}"))?)
}

impl ImportFile {
    fn open(path: &Path, options: ReadOptions) -> io::Result<Self> {
        let copied = |stream: Box<dyn Read>| {
            let file = tempfile::tempfile().map_err(temp_file_error)?;
            io::Result::Ok((Box::new(Tee(stream, file.try_clone()?)) as Box<dyn Read>, file))
        };
        let (mut source, file) = match (path != "-").then(|| File::open(path)).transpose()? {
            Some(file) if file.metadata()?.is_file() => (Box::new(file.try_clone()?) as _, file),
            Some(pipe) => copied(Box::new(pipe))?,
            None => copied(Box::new(io::stdin()))?,
        };
        let mut start = Vec::new();
        source.by_ref().take(backup::MAGIC_BYTES as u64).read_to_end(&mut start)?;
        if backup::has_etcd_magic(&start) {
            return Err(io::Error::other("the file is a snapshot of etcd; use `muster restore`"));
        }
        let is_backup = read_header(&mut &start[..])?;
        if is_backup && !options.to_ring {
            return Err(io::Error::other(
                "the file is a backup, not an export; use `muster restore`, or add --ring to import only its ring",
            ));
        }
        Ok(Self { source: Box::new(io::Cursor::new(start).chain(source)), file, is_backup, options })
    }

    fn validate(self, clock: ClusterClock, max_kept_bytes: usize) -> io::Result<ValidatedImport> {
        let Self { mut source, mut file, is_backup, options } = self;
        let read = if is_backup { formats::read_backup } else { formats::read_json };
        if is_backup {
            if backup::verify_backup(source)?.ring_keys.is_none() {
                return Err(io::Error::other("the backup contains no ring data; to restore /kv, use `muster restore`"));
            }
            file.rewind()?;
            source = Box::new(file.try_clone()?);
        }
        let mut progress = Progress::for_keys("checking", None);
        let (mut number, mut largest, mut largest_number, mut largest_size) = (0_u64, None, 0, 0);
        let (mut kept, mut bytes) = (Vec::new(), 0_usize);
        let summary = read(&mut source, options, &mut |line| {
            number += 1;
            progress.advance(1);
            let size = largest_value_size(&line, clock);
            if size > largest_size {
                (largest, largest_number, largest_size) = (Some(line.clone()), number, size);
            }
            bytes = bytes.saturating_add(line.memory_bytes());
            if bytes <= max_kept_bytes {
                kept.push(line);
            }
            Ok(())
        })?;

        let lines: KeyLines = if bytes <= max_kept_bytes {
            Box::new(kept.into_iter().map(Ok))
        } else {
            file.rewind()?;
            read_in_background(move |each| read(&mut file, options, each))?
        };
        let largest_key = largest.as_ref().map(|line| line.key.clone());
        let rest = (1..).zip(lines).filter_map(move |(number, line)| match line {
            Ok(line) if number <= largest_number && Some(&line.key) == largest_key.as_ref() => None,
            line => Some(line),
        });
        Ok(ValidatedImport { summary, largest, rest: Box::new(rest) })
    }
}

impl<R: Read> Read for Tee<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.write_all(&buffer[..length]).map_err(temp_file_error).map(|()| length)
    }
}

fn temp_file_error(error: io::Error) -> io::Error {
    io::Error::other(format!("failed to copy the input to a temporary file: {error}; set TMPDIR"))
}

/// Turns a reader that calls back into an iterator. The reader waits while one chunk is queued.
fn read_in_background(read: impl FnOnce(EachKey<'_>) -> io::Result<Summary> + Send + 'static) -> io::Result<KeyLines> {
    let (chunks, received) = mpsc::sync_channel(1);
    let reader = thread::Builder::new().spawn(move || {
        let send = |chunk| chunks.send(chunk).map_err(|_| io::Error::other("the import has stopped"));
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        read(&mut |line| {
            bytes += line.memory_bytes();
            chunk.push(line);
            if chunk.len() == CHUNK_KEYS || bytes >= CHUNK_BYTES {
                bytes = 0;
                send(mem::take(&mut chunk))?;
            }
            Ok(())
        })?;
        send(chunk)
    })?;
    let outcome = iter::once_with(|| reader.join().unwrap_or_else(|_| Err(io::Error::other("the reader has failed"))));
    Ok(Box::new(received.into_iter().flatten().map(Ok).chain(outcome.filter_map(Result::err).map(Err))))
}

/// Returns the size in bytes of the largest unexpired value in `line`.
fn largest_value_size(line: &KeyLine, clock: ClusterClock) -> usize {
    let written = line.values().filter(|content| !content.has_expired(clock));
    written.filter_map(|content| Some(content.value.as_ref()?.0.len())).max().unwrap_or(0)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_gives_the_same_writes_whether_its_keys_are_kept_or_read_again() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let lines = [("a", "old"), ("b", "1"), ("a", "largest"), ("c", "2"), ("a", "new")];
        lines.iter().for_each(|(key, text)| writeln!(file, "{}", json!({ "key": key, "text": text })).unwrap());
        let spell = |line: KeyLine| format!("{}={}", line.key, line.latest.value.unwrap().0.escape_ascii());
        for max_kept_bytes in [0, 3 * size_of::<KeyLine>(), MAX_KEPT_BYTES] {
            let opened = ImportFile::open(file.path(), ReadOptions::default()).unwrap();
            let ValidatedImport { largest, rest, .. } =
                opened.validate(ClusterClock::starting_at(0), max_kept_bytes).unwrap();
            if max_kept_bytes == MAX_KEPT_BYTES {
                file.as_file().set_len(0).unwrap();
            }
            let writes = Vec::from_iter(largest.into_iter().chain(rest.map(Result::unwrap)).map(spell));
            assert_eq!(writes, ["a=largest", "b=1", "c=2", "a=new"]);
        }
    }
}
