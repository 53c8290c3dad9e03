//! Writes keys to Muster in the order in which etcd created them. Locks, elections and queues depend on that order.
//!
//! Each create revision of etcd needs a transaction of its own. One after the other, each would wait for a sync of the
//! disks. So many are sent at once, and each requires the key that the one before it creates:
//!
//! ```text
//! put z  |  if z exists: put y  |  if y exists: put x
//! ```
//!
//! A transaction that overtakes an earlier one has no effect, and is sent again. No key occurs twice among the waiting
//! transactions, so the order of the other changes does not matter, and neither does a repetition.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_client::api::key::MAX_STORED_KEY;
use muster_etcd_wire::messages::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, RequestOp, TxnRequest, TxnResponse,
};
use muster_etcd_wire::{Client, Method};

use super::store::{MAX_CALLS, MAX_OPERATIONS, Store};
use crate::failure::{Failure, Status};

/// A transaction has up to 256 KiB, unless one operation is longer. Every `--max-value-size` allows that much.
const MAX_BYTES: usize = 256 << 10;
/// HTTP/2 interleaves requests in frames of 16 KiB. So later transactions would overtake a longer one.
const LONG: usize = 15 << 10;

/// The kind of write that the import makes to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteKind {
    Create,
    Update,
    Delete,
}

/// The writes that wait to be sent.
pub(super) struct Writes {
    muster: Store,
    /// Transactions that take no more operations.
    closed: Vec<TxnRequest>,
    open: OpenTxn,
    /// The keys of all waiting operations.
    keys: HashSet<Bytes>,
    /// The last key that a waiting operation creates.
    last_created: Option<Bytes>,
}

#[derive(Default)]
struct OpenTxn {
    request: TxnRequest,
    bytes: usize,
    /// The revision at which etcd created the keys that this transaction creates.
    create_revision: Option<i64>,
}

impl Writes {
    pub(super) fn new(muster: Store) -> Self {
        Self { muster, closed: Vec::new(), open: OpenTxn::default(), keys: HashSet::new(), last_created: None }
    }

    /// Adds a change. If it does not fit beside the waiting changes, they are sent first.
    pub(super) async fn add(&mut self, change: WriteKind, kv: KeyValue) -> Result<(), Failure> {
        let KeyValue { key, value, lease, create_revision, .. } = kv;
        if key.len() > MAX_STORED_KEY {
            let why = format!("the key {}... is longer than {MAX_STORED_KEY} bytes", key[..60].escape_ascii());
            return Err(Failure::new(Status::Failed, why));
        }
        let bytes = key.len() + value.len();
        let is_full = self.open.request.success.len() == MAX_OPERATIONS || self.open.bytes + bytes > MAX_BYTES;
        let is_newer =
            change == WriteKind::Create && self.open.create_revision.is_some_and(|open| open < create_revision);
        let is_last = self.open.bytes > LONG || self.closed.len() + 1 == MAX_CALLS;
        if self.keys.contains(&key) || is_full || (is_newer && is_last) {
            self.flush().await?;
        } else if is_newer {
            self.close();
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

    /// Returns when Muster has applied all waiting changes.
    pub(super) async fn flush(&mut self) -> Result<(), Failure> {
        self.last_created = None;
        self.keys.clear();
        self.close();
        let mut waiting = std::mem::take(&mut self.closed);
        while !waiting.is_empty() {
            let send_all = async |client: &Client| {
                join_all(waiting.iter().map(|txn| send(client, txn))).await.into_iter().collect()
            };
            let responses: Vec<TxnResponse> = self.muster.attempt(send_all).await?;
            let applied = responses.iter().take_while(|response| response.succeeded).count();
            if applied == 0 {
                return Err(Failure::new(
                    Status::Failed,
                    "a copied key is gone; has another client written to Muster?",
                ));
            }
            waiting.drain(..applied);
        }
        Ok(())
    }

    /// Begins the next transaction.
    fn close(&mut self) {
        let request = std::mem::take(&mut self.open).request;
        if !request.success.is_empty() {
            self.closed.push(request);
        }
        self.open.request.compare.extend(self.last_created.take().map(exists));
    }
}

fn exists(key: Bytes) -> Compare {
    Compare { key, target: CompareTarget::VERSION, result: CompareResult::GREATER, version: 0, ..Default::default() }
}

/// Sends a transaction. If it is too large, the error names the key with the largest value.
async fn send(client: &Client, txn: &TxnRequest) -> Result<TxnResponse, muster_etcd_wire::Status> {
    let puts = txn.success.iter().filter_map(|operation| operation.request_put.as_deref());
    let largest = puts.max_by_key(|put| put.value.len());
    match (client.call(Method::Txn, txn).await, largest) {
        (Err(error), Some(PutRequest { key, value, .. })) if error == muster_etcd_wire::Status::TOO_LARGE => {
            let why = format!(
                "the value of the key {} is too large, with {} bytes; start the nodes with a higher --max-value-size, \
                 and begin again with --replace",
                key.escape_ascii(),
                value.len()
            );
            Err(muster_etcd_wire::Status::new(error.code, why))
        }
        (response, _) => response,
    }
}
