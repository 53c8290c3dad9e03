//! Batches writes to `/kv` into transactions, for `revert` and `import`.
//!
//! A rejected transaction is split in half and retried, until only the keys that cannot be written remain.

use muster_client::api::kv::Value;
use muster_client::api::txn::{Condition, Operation, Put, Relation};
use muster_client::api::{ErrorCode, Key, Outcome};
use muster_client::{Client, Error, Txn};

use crate::failure::{Failure, Status};

/// The maximum number of writes and bytes per batch. Other writes wait only milliseconds for that. A node of release 5.0
/// takes 128 writes by default, so its batches are split three times.
const MAX_WRITES: usize = 1_000;
const MAX_BYTES: usize = 1 << 20;

/// A put or a delete of one key.
#[derive(Clone)]
pub(crate) struct KeyWrite {
    pub(crate) key: Key,
    pub(crate) condition: Option<Condition>,
    /// The put to apply, or `None` to delete the key.
    pub(crate) put: Option<Put>,
}

/// Why a key was not written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SkipReason {
    ConditionFailed,
    LeaseEnded,
    /// The key's lease has other keys that the user may not write.
    LeaseForbidden,
    /// The key may belong to a lock.
    Lock,
}

impl SkipReason {
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::ConditionFailed => "it was modified after the preview",
            Self::LeaseEnded => "its lease has ended",
            Self::LeaseForbidden => "its lease has keys that you may not write",
            Self::Lock => "it looks like a lock key (its name ends with its lease id)",
        }
    }
}

/// Writes that have not been sent yet.
#[derive(Default)]
pub(crate) struct Batch {
    writes: Vec<KeyWrite>,
    bytes: usize,
    message: String,
}

impl Batch {
    /// Creates a batch whose writes carry `message`, unless that is empty.
    pub(crate) fn with_message(message: &str) -> Self {
        Self { message: message.to_owned(), ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(crate) fn push(&mut self, write: KeyWrite) {
        let value = write.put.as_ref().and_then(|put| put.value.as_ref());
        self.bytes += 2 * write.key.as_bytes().len() + value.map_or(0, |value| value.0.len());
        self.writes.push(write);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.writes.len() >= MAX_WRITES || self.bytes >= MAX_BYTES
    }

    /// Sends the writes in order, and returns the keys that were skipped.
    pub(crate) async fn send(&mut self, client: &Client) -> Result<Vec<(Key, SkipReason)>, Failure> {
        use ErrorCode::{BadRequest, Conflict, Forbidden, NotFound, TooLarge};
        let writes = std::mem::take(&mut self.writes);
        self.bytes = 0;
        let mut skipped = Vec::new();
        let mut parts = vec![&writes[..]];
        while let Some(part @ [first, ..]) = parts.pop() {
            let transaction = build_transaction(client, part, Vec::new()).message(&self.message);
            match transaction.await.map(|response| response.succeeded) {
                Ok(true) => {}
                Ok(false)
                | Err(Error::Refused { code: BadRequest | Conflict | Forbidden | NotFound | TooLarge, .. })
                    if part.len() > 1 =>
                {
                    let (front, back) = part.split_at(part.len() / 2);
                    parts.extend([back, front]);
                }
                Ok(false) => skipped.push((first.key.clone(), SkipReason::ConditionFailed)),
                Err(Error::Refused { code: Conflict | NotFound, .. }) if first.has_lease() => {
                    skipped.push((first.key.clone(), SkipReason::LeaseEnded));
                }
                Err(Error::Refused { code: Forbidden, .. }) if first.has_lease() => {
                    skipped.push((first.key.clone(), SkipReason::LeaseForbidden));
                }
                Err(error) => {
                    return Err(Failure::from(error).with_context(&format!("failed to write key {:?}", first.key)));
                }
            }
        }
        Ok(skipped)
    }
}

impl KeyWrite {
    fn has_lease(&self) -> bool {
        self.put.as_ref().is_some_and(|put| put.lease.is_some())
    }
}

/// Returns one transaction for `writes`. It succeeds if all their conditions hold, and the `extra` ones.
pub(crate) fn build_transaction(client: &Client, writes: &[KeyWrite], extra: Vec<Condition>) -> Txn {
    let mut txn = extra.into_iter().fold(client.txn(), |txn, condition| txn.when(condition));
    for KeyWrite { key, condition, put } in writes {
        if let Some(condition) = condition {
            txn = txn.when(condition.clone());
        }
        txn = txn.then(put.clone().map_or_else(|| Operation::delete(key), Operation::Put));
    }
    txn
}

/// Fails if the cluster would refuse `writes` as one transaction, for their size or for a missing permission. It changes no key.
///
/// Nodes check both before they look at the conditions, so this sends the transaction with a condition that never holds.
pub(crate) async fn rehearse_transaction(client: &Client, mut writes: Vec<KeyWrite>) -> Result<(), Error> {
    let Some(first) = writes.first_mut() else { return Ok(()) };
    first.condition = Some(Condition::modify_revision(&first.key, 0).is(Relation::Less));
    // The transaction is logged and archived, and a preview must not put its values there.
    for value in writes.iter_mut().filter_map(|write| write.put.as_mut()?.value.as_mut()) {
        *value = Value(vec![0; value.0.len()].into());
    }
    build_transaction(client, &writes, Vec::new()).await.map(drop)
}

/// Fails if the user may not run `operation`. It changes no key, because without conditions the `else` branch never runs.
pub(crate) async fn rehearse_operation(client: &Client, operation: Operation) -> Result<(), Error> {
    client.txn().otherwise(operation).await.map(drop)
}

/// Says that a failure comes from a rehearsal.
pub(crate) fn rehearsal_failure(failure: Failure) -> Failure {
    failure.with_context("the real run would fail")
}

/// Returns whether a transaction was refused for its size or its cost.
pub(crate) fn exceeds_limit(error: &Error) -> bool {
    matches!(error.code(), Some(ErrorCode::BadRequest | ErrorCode::TooLarge)) && error.outcome() == Outcome::NotApplied
}

/// Explains the error of a transaction that must not be split.
pub(crate) fn transaction_failure(error: Error) -> Failure {
    if !exceeds_limit(&error) {
        return error.into();
    }
    let message = format!("nothing was changed, because the cluster refused the change as one transaction: {error}");
    Failure::new(Status::Failed, message)
}
