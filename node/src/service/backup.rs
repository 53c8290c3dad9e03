//! Backups of the log keyspace: its keys at one revision, with the leases, the users and the settings.
//!
//! ```text
//! "MUSTRBAK", u16 format version
//! the head, then each item     u32 length, postcard
//! zeros                        up to a multiple of 512 bytes, which `etcdctl snapshot save` expects
//! SHA-256 of all that
//! ```
//!
//! The format does not depend on the engine, so every later release can read it. A backup has neither the history nor
//! the keys of the ring.

use std::io::{self, Read};
use std::ops::ControlFlow::{self, Break, Continue};

use bytes::Bytes;
use muster_cluster::world;
use ring::digest::{Context, SHA256};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::ReadError;
use crate::model::backup::Item;
use crate::storage::state::Reader;

pub(crate) const MAGIC: &[u8; 8] = b"MUSTRBAK";
pub(crate) const VERSION: u16 = 1;
/// The node sends 256 KiB at a time. gRPC clients accept messages of up to 4 MiB.
const PIECE: usize = 256 << 10;
/// 32 MiB: twice the largest value.
const MAX_ITEM: usize = 32 << 20;

/// The header of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupHeader {
    /// `None` for a snapshot of etcd.
    pub(crate) cluster: Option<Uuid>,
    pub(crate) revision: u64,
    /// When it was made, in seconds since 1970; 0: that is not known.
    pub(crate) made: u64,
}

/// Writes a backup in pieces, until `send` breaks. Blocks.
pub(crate) fn write(
    reader: &Reader,
    cluster: Option<Uuid>,
    mut send: impl FnMut(Bytes) -> ControlFlow<()>,
) -> Result<(), ReadError> {
    let mut pending = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
    let mut sum = Context::new(&SHA256);
    let mut sent = 0;
    append(&BackupHeader { cluster, revision: reader.revision(), made: world::wall_clock().as_secs() }, &mut pending)?;
    let mut send_all = |bytes: Vec<u8>| {
        let bytes = Bytes::from(bytes);
        bytes.chunks(PIECE).try_for_each(|piece| send(bytes.slice_ref(piece)))
    };
    let mut appended = Ok(());
    reader.export(|item| {
        appended = append(&item, &mut pending);
        if appended.is_err() {
            return Break(());
        }
        if pending.len() < PIECE {
            return Continue(());
        }
        sum.update(&pending);
        sent += pending.len();
        send_all(std::mem::take(&mut pending))
    })?;
    appended?;
    append(&Item::End, &mut pending)?;
    pending.resize((sent + pending.len()).next_multiple_of(512) - sent, 0);
    sum.update(&pending);
    pending.extend_from_slice(sum.finish().as_ref());
    let _ = send_all(pending);
    Ok(())
}

pub(crate) fn append(record: &impl Serialize, into: &mut Vec<u8>) -> Result<(), ReadError> {
    let failed = |why: String| ReadError::Storage(format!("an item of the backup cannot be encoded: {why}"));
    let bytes = postcard::to_stdvec(record).map_err(|error| failed(error.to_string()))?;
    if bytes.len() > MAX_ITEM {
        return Err(failed(format!("it has {} bytes, and a restore reads at most {MAX_ITEM}", bytes.len())));
    }
    into.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    into.extend_from_slice(&bytes);
    Ok(())
}

/// Reads the beginning of a backup. `None`: the file is something else.
pub(crate) fn read_head(file: &mut impl Read) -> io::Result<Option<BackupHeader>> {
    let mut first = Vec::new();
    file.take(10).read_to_end(&mut first)?;
    match first.strip_prefix(MAGIC) {
        None => Ok(None),
        Some(version) if version == VERSION.to_le_bytes() => read(file).map(Some),
        Some(_) => Err(io::Error::other("a newer release has written it; restore it with that release")),
    }
}

/// Reads the head or an item.
pub(crate) fn read<T: DeserializeOwned>(file: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let mut bytes = Vec::new();
    file.take(u64::from(u32::from_le_bytes(length)).min(MAX_ITEM as u64)).read_to_end(&mut bytes)?;
    postcard::from_bytes(&bytes).map_err(|error| io::Error::other(format!("an item in it cannot be read ({error})")))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    use super::*;

    #[test]
    fn a_record_that_cannot_be_restored_is_an_error() {
        let mut file = Vec::new();
        let not_utf8 = Path::new(OsStr::from_bytes(b"\xff"));
        assert!(append(&not_utf8, &mut file).is_err());
        assert!(append(&Bytes::from(vec![0; MAX_ITEM]), &mut file).is_err());
        assert!(file.is_empty());
    }
}
