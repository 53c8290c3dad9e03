//! `muster import FILE`: writes the keys of an export, or the ring of a backup. It reads the file twice, so it notices
//! damage before its first write.

use std::fs::File;
use std::io::{self, BufReader, Seek};
use std::path::Path;

use futures_util::{StreamExt, TryStreamExt, stream};
use muster_client::api::Key;
use muster_client::api::backup::{END, RingRecord, RingSibling, read_format, read_frame};
use muster_client::api::kv::Value;
use muster_client::api::quantity::Span;
use muster_client::api::txn::Put;
use muster_client::api::users::Space;
use muster_client::{Client, Error};
use muster_common::progress::Progress;

use crate::batch::{Batch, KeyWrite};
use crate::export::AT_ONCE;
use crate::export::lines::{Content, KeyLine, LineReader};
use crate::failure::Failure;
use crate::{backup, output};

type Lines = Box<dyn Iterator<Item = io::Result<KeyLine>>>;

/// A file that was checked.
struct Source {
    keyspace: Space,
    keys: u64,
    lines: Lines,
}

/// `to_ring` overrides the keyspace of the file.
pub(super) async fn run(client: &Client, path: &Path, to_ring: bool) -> Result<(), Failure> {
    let refused = |error| Failure::of_file(path, &error).after("nothing was written");
    let Source { keyspace, keys, lines } = open(path, to_ring).map_err(refused)?;
    let mut progress = Progress::of_keys("importing", Some(keys));
    let mut expired = 0;
    let lines = lines.filter(|line| {
        let has_expired = line.as_ref().is_ok_and(|line| line.siblings.is_empty() && line.latest.has_expired());
        expired += usize::from(has_expired);
        progress.advance(1);
        !has_expired
    });
    let (name, written) = match keyspace {
        Space::Kv => ("/kv", write_to_kv(client, lines).await),
        Space::Ring => ("the ring", write_to_ring(client, lines).await),
    };
    drop(progress);
    written.map_err(|failure| failure.after("the import is incomplete, and can be repeated"))?;
    let imported = output::count((keys as usize).saturating_sub(expired), "key", "keys");
    let rest = if expired > 0 { format!("; {expired} had expired") } else { String::new() };
    Ok(output::line(&format!("imported {imported} into {name}{rest}"))?)
}

fn open(path: &Path, to_ring: bool) -> io::Result<Source> {
    let mut file = if path == "-" { spool(io::stdin()) } else { File::open(path) }?;
    if !file.metadata()?.is_file() {
        file = spool(file)?;
    }
    let is_backup = read_format(&mut file)?.is_some();
    file.rewind()?;
    match (is_backup, to_ring) {
        (false, _) => open_export(file, to_ring),
        (true, true) => open_backup(file),
        (true, false) => {
            Err(io::Error::other("it is a backup; use `muster restore`, or add --ring to import only its ring"))
        }
    }
}

/// Copies a stream into a temporary file.
fn spool(stream: impl io::Read) -> io::Result<File> {
    let no_file = |error| io::Error::other(format!("a stream needs a temporary file, so set TMPDIR ({error})"));
    let mut file = tempfile::tempfile().map_err(no_file)?;
    io::copy(&mut Progress::of_bytes("receiving", None, stream), &mut file)?;
    file.rewind().map(|()| file)
}

fn open_export(mut file: File, to_ring: bool) -> io::Result<Source> {
    let mut reader = LineReader::new(BufReader::new(Progress::of_bytes("verifying", None, &file)))?;
    let keyspace = if to_ring { Space::Ring } else { reader.keyspace.unwrap_or_default() };
    let mut keys = 0;
    while let Some(line) = reader.next_key()? {
        keys += 1;
        check(&line, keyspace).map_err(|why| io::Error::other(format!("its key number {keys} is invalid: {why}")))?;
    }
    drop(reader);
    file.rewind()?;
    let mut reader = LineReader::new(BufReader::new(file))?;
    Ok(Source { keyspace, keys, lines: Box::new(std::iter::from_fn(move || reader.next_key().transpose())) })
}

fn check(line: &KeyLine, keyspace: Space) -> Result<(), Box<dyn std::error::Error>> {
    let key = Key::stored(&line.key)?;
    match keyspace {
        _ if line.latest.value.is_none() && line.siblings.is_empty() => Err("it has no `value`".into()),
        Space::Kv if !line.siblings.is_empty() => Err("only the ring has siblings; add --ring".into()),
        Space::Kv => Ok(()),
        Space::Ring => Ok(Key::new(key)?.to_str().map(drop)?),
    }
}

fn open_backup(mut file: File) -> io::Result<Source> {
    let keys = backup::verify(&file)?.and_then(|summary| summary.ring_keys);
    let keys =
        keys.ok_or_else(|| io::Error::other("this backup lacks the ring, and only `muster restore` reads /kv"))?;
    file.rewind()?;
    let mut file = BufReader::new(file);
    read_format(&mut file)?;
    while read_frame(&mut file)? != END {}
    let mut next = move || {
        let record: Option<RingRecord> = postcard::from_bytes(&read_frame(&mut file)?).map_err(io::Error::other)?;
        Ok(record.map(line_of))
    };
    Ok(Source { keyspace: Space::Ring, keys, lines: Box::new(std::iter::from_fn(move || next().transpose())) })
}

fn line_of(RingRecord { key, siblings }: RingRecord) -> KeyLine {
    let content =
        |RingSibling { value, content_type, expires_ms }| Content { value: value.map(Value), content_type, expires_ms };
    let mut siblings: Vec<Content> = siblings.into_iter().map(content).collect();
    KeyLine { key: key.into(), latest: siblings.pop().unwrap_or_default(), siblings }
}

async fn write_to_kv(client: &Client, lines: impl Iterator<Item = io::Result<KeyLine>>) -> Result<(), Failure> {
    let mut batch = Batch::default();
    for line in lines {
        let KeyLine { key, latest, .. } = line?;
        let ttl = latest.ttl().map(Span);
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

async fn write_to_ring(client: &Client, lines: impl Iterator<Item = io::Result<KeyLine>>) -> Result<(), Failure> {
    let writes = stream::iter(lines).map(async |line| Ok(write_siblings(client, line?).await?));
    writes.buffer_unordered(AT_ONCE).try_collect().await
}

/// The oldest sibling replaces all values of the key, and the others replace none. So an import can be repeated.
async fn write_siblings(client: &Client, KeyLine { key, latest, siblings }: KeyLine) -> Result<(), Error> {
    let key = key.to_str()?;
    for (index, content) in siblings.into_iter().chain([latest]).enumerate() {
        let mut write = client.ring().delete(key);
        if let Some(Value(value)) = content.value.clone().filter(|_| !content.has_expired()) {
            write = client.ring().put(key, value);
            if let Some(ttl) = content.ttl() {
                write = write.ttl(ttl);
            }
            if let Some(content_type) = content.content_type {
                write = write.content_type(content_type);
            }
        }
        if index == 0 { write } else { write.context("none") }.await?;
    }
    Ok(())
}
