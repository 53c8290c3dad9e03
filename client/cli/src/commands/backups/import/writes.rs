//! Writes keys to Muster in the order in which etcd created them. Locks, elections and queues depend on that order.
//!
//! To preserve that order, keys with different create revisions in etcd must be written in separate transactions. If
//! the transactions were sent one by one, each would wait for an fsync. So the import pipelines them, and makes each
//! transaction conditional on a key that the previous transaction creates:
//!
//! ```text
//! put z  |  if z exists: put y  |  if y exists: put x
//! ```
//!
//! A transaction that overtakes an earlier one has no effect, and is sent again. No key occurs twice among the pending
//! transactions, so updates and deletes may be applied in any order, and retries are harmless.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_client::api::key::MAX_STORED_KEY;
use muster_etcd_wire::messages::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest, TxnResponse,
};
use muster_etcd_wire::{Client, Method};

use super::store::{MAX_CONCURRENT_CALLS, MAX_OPERATIONS, RetryingClient};
use crate::failure::{Failure, Status};

/// The maximum size of a transaction, unless a single operation is larger. Nodes accept this size with any
/// `--max-value-size`.
const MAX_BYTES: usize = 256 << 10;
/// The import pipelines no further transactions behind a transaction that is larger than this. HTTP/2 interleaves
/// requests in frames of 16 KiB, so later transactions would overtake a transaction that spans several frames.
const MAX_PIPELINED_BYTES: usize = 15 << 10;

/// The kind of write that the import makes to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    Create,
    Update,
    Delete,
}

/// A buffer of writes that have not been sent to Muster yet.
pub(super) struct WriteBuffer {
    muster: RetryingClient,
    /// The transactions that are complete and waiting to be sent.
    closed: Vec<TxnRequest>,
    open: OpenTxn,
    /// The keys of all buffered operations.
    keys: HashSet<Bytes>,
    /// The key most recently created by a buffered operation. The next transaction is conditional on that key's
    /// existence.
    last_created: Option<Bytes>,
}

#[derive(Default)]
struct OpenTxn {
    request: TxnRequest,
    bytes: usize,
    /// The revision at which etcd created the keys that this transaction creates.
    create_revision: Option<i64>,
}

impl WriteBuffer {
    pub(super) fn new(muster: RetryingClient) -> Self {
        Self { muster, closed: Vec::new(), open: OpenTxn::default(), keys: HashSet::new(), last_created: None }
    }

    /// Buffers a write. Flushes the buffer first if it is full or already has a write to the same key.
    pub(super) async fn buffer_write(&mut self, change: WriteKind, kv: KeyValue) -> Result<(), Failure> {
        let KeyValue { key, value, lease, create_revision, .. } = kv;
        if key.len() > MAX_STORED_KEY {
            let why = format!("the key {}... is longer than {MAX_STORED_KEY} bytes", key[..60].escape_ascii());
            return Err(Failure::new(Status::Failed, why));
        }
        let bytes = key.len() + value.len();
        let is_full = self.open.request.success.len() == MAX_OPERATIONS || self.open.bytes + bytes > MAX_BYTES;
        let is_newer =
            change == WriteKind::Create && self.open.create_revision.is_some_and(|open| open < create_revision);
        let is_last = self.open.bytes > MAX_PIPELINED_BYTES || self.closed.len() + 1 == MAX_CONCURRENT_CALLS;
        if self.keys.contains(&key) || is_full || (is_newer && is_last) {
            self.flush().await?;
        } else if is_newer {
            self.start_next_txn();
        }
        if change == WriteKind::Create {
            self.open.create_revision = Some(create_revision);
            self.last_created = Some(key.clone());
        }
        self.keys.insert(key.clone());
        self.open.bytes += bytes;
        self.open.request.success.push(match change {
            WriteKind::Create | WriteKind::Update => PutRequest { key, value, lease, ..Default::default() }.into(),
            WriteKind::Delete => RequestOp::from(DeleteRangeRequest { key, ..Default::default() }),
        });
        Ok(())
    }

    /// Sends all buffered writes, and waits until Muster has applied them.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        self.last_created = None;
        self.keys.clear();
        self.start_next_txn();
        let mut waiting = std::mem::take(&mut self.closed);
        while !waiting.is_empty() {
            let send_all = async |client: &Client| {
                join_all(waiting.iter().map(|txn| send_txn(client, txn))).await.into_iter().collect()
            };
            let responses: Vec<TxnResponse> = self.muster.with_retries(send_all).await?;
            let applied = responses.iter().take_while(|response| response.succeeded).count();
            if applied == 0 {
                return Err(Failure::new(
                    Status::Failed,
                    "an imported key was deleted during the import; check that no other client writes to Muster",
                ));
            }
            waiting.drain(..applied);
        }
        Ok(())
    }

    /// Closes the open transaction, and starts a new one that is conditional on the last created key.
    fn start_next_txn(&mut self) {
        let request = std::mem::take(&mut self.open).request;
        if !request.success.is_empty() {
            self.closed.push(request);
        }
        self.open.request.compare.extend(self.last_created.take().map(key_exists_condition));
    }
}

fn key_exists_condition(key: Bytes) -> Compare {
    Compare { key, target: CompareTarget::VERSION, result: CompareResult::GREATER, version: 0, ..Default::default() }
}

/// Sends a transaction. If it is too large, the error names the key with the largest value.
async fn send_txn(client: &Client, txn: &TxnRequest) -> Result<TxnResponse, muster_etcd_wire::Status> {
    let puts = txn.success.iter().filter_map(|operation| operation.request_put.as_deref());
    let largest = puts.max_by_key(|put| put.value.len());
    match (client.call_unary(Method::Txn, txn).await, largest) {
        (Err(error), Some(PutRequest { key, value, .. })) if error == muster_etcd_wire::Status::TOO_LARGE => {
            let why = format!(
                "the value of the key {} is too large ({} bytes); start the nodes with a higher --max-value-size, \
                 and rerun the import with --replace",
                key.escape_ascii(),
                value.len()
            );
            Err(muster_etcd_wire::Status::new(error.code, why))
        }
        (response, _) => response,
    }
}
