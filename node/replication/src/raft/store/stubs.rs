//! Keeps the writes of log entries away from openraft until the state machine applies them.
//!
//! # Workaround for openraft 0.10.2
//!
//! openraft reads entries by their number, whatever their size. It collects all newly committed entries before it
//! applies the first, reads up to 1,024 more meanwhile, and reads 64 at a time when it starts. A follower that catches up
//! would hold hundreds of MiB. We know of no upstream issue. A limit in bytes would make this file unnecessary.
//!
//! So these reads return stubs, and the state machine loads their writes in bounded chunks. Only replication reads whole
//! entries. A stub cannot be encoded, so a mistake cannot store it or send it to a follower.

use std::io;

use super::log_store::LogStore;
use crate::raft::types::{Batch, Entry, Payload};

/// Drops the writes of an entry. openraft needs only its log id, and the content of membership entries.
pub(super) fn into_stub(entry: Entry) -> Entry {
    match entry.payload {
        Payload::Normal(_) => Entry { log_id: entry.log_id, payload: Payload::Normal(Batch::stub()) },
        Payload::Blank | Payload::Membership(_) => entry,
    }
}

/// Loads the writes of consecutive committed entries.
#[derive(Default)]
pub(super) struct StubLoader {
    /// The rest of the chunk that was read last.
    chunk: std::vec::IntoIter<Entry>,
}

impl StubLoader {
    /// Returns the whole entry. `following` is the number of committed entries that the caller will ask for next.
    pub(super) async fn load(&mut self, log: &LogStore, entry: Entry, following: usize) -> io::Result<Entry> {
        if !matches!(&entry.payload, Payload::Normal(batch) if batch.is_stub()) {
            return Ok(entry);
        }
        let is_wanted = |whole: &Entry| whole.log_id == entry.log_id;
        if let Some(whole) = self.chunk.find(is_wanted) {
            return Ok(whole);
        }
        let index = entry.log_id.index;
        self.chunk = log.read_chunk(index, index + 1 + following as u64).await?.into_iter();
        self.chunk.find(is_wanted).ok_or_else(|| io::Error::other(format!("the log has lost committed entry {index}")))
    }
}
