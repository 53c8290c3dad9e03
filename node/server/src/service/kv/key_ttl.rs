//! Lets a put name the lease that implements the TTL of its own key.
//!
//! A read returns that lease like any other, and clients send it back to keep the key's lifetime. Replicas reject every
//! put with such a lease, and what a log entry does can never change. So the node repeats a rejected write in a form that
//! leaves the decision to the replicas:
//!
//! ```text
//! put k with lease 7   ──>   if k has lease 7   then put k, keeping its lease   else put k with lease 7
//! ```

use std::sync::Arc;

use muster_api::txn::Relation;
use muster_store::model::{
    AccessError, Command, Compare, Condition, Field, Freshness, Keys, Lifetime, MAX_VALUE, Operation, Origin, Outcome,
    Put, Rejection, Step, Txn, WriteError,
};
use tokio::time::Instant;

use super::Keyspace;

impl Keyspace {
    /// Proposes an operation. If it is rejected for the lease of a key's TTL, proposes it again in the other form.
    pub(super) async fn propose_operation(
        &self,
        operation: Operation,
        origin: Origin,
        deadline: Instant,
    ) -> Result<Outcome, WriteError> {
        let copy = names_lease(&operation).then(|| Box::new((operation.clone(), origin.clone())));
        match (self.propose_with_retries(Command::Kv(operation), origin, deadline).await?, copy) {
            (rejected @ Outcome::Rejected(Rejection::LeaseOfAKey(_)), Some(copy)) => {
                let (operation, origin) = *copy;
                let repeated = self.repeat_keeping_leases(&operation, origin.for_second_attempt("ttl"), deadline);
                Ok(Box::pin(repeated).await?.unwrap_or(rejected))
            }
            (outcome, _) => Ok(outcome),
        }
    }

    /// Returns the outcome of the rewritten `operation`, or `None` if the first rejection stands.
    async fn repeat_keeping_leases(
        &self,
        operation: &Operation,
        origin: Origin,
        deadline: Instant,
    ) -> Result<Option<Outcome>, WriteError> {
        let txn = match operation {
            Operation::Put(put, condition) => &conditional_put_as_txn(put, condition),
            Operation::Txn(txn) => &**txn,
            _ => return Ok(None),
        };
        // The new form is one level deeper and has each value twice, which may be more than a log entry can hold.
        let rewritten = Arc::new(keep_own_leases(txn));
        let command = Command::Kv(Operation::Txn(rewritten.clone()));
        if rewritten.validate(usize::MAX).is_err() || command.size() as u64 > MAX_VALUE {
            return Ok(None);
        }
        Ok(match (self.propose_with_retries(command, origin, deadline).await?, operation) {
            (Outcome::Txn { revision, numbers, .. }, Operation::Put(put, _)) => Some(match numbers[..] {
                [existed] => Outcome::Put { revision, created: existed == 0 },
                _ => {
                    let timeout = deadline.saturating_duration_since(Instant::now());
                    let found = self.get(&put.key, None, Freshness::default(), timeout).await?.data;
                    Outcome::ConditionFailed { current: found.map(|found| found.modify_revision) }
                }
            }),
            (Outcome::Txn { revision, path, numbers }, _) => {
                Some(Outcome::Txn { revision, path: original_path(txn, &mut path.into_iter()), numbers })
            }
            // The new conditions need a read permission, which the original write did not.
            (Outcome::Rejected(Rejection::Denied(AccessError::Keys)), _) => None,
            (outcome, _) => Some(outcome),
        })
    }
}

fn names_lease(operation: &Operation) -> bool {
    fn has_leased_put(txn: &Txn) -> bool {
        txn.then.iter().chain(&txn.otherwise).any(|step| match step {
            Step::Txn(nested) => has_leased_put(nested),
            step => matches!(step, Step::Put(Put { lifetime: Lifetime::Lease(_), .. })),
        })
    }
    match operation {
        Operation::Txn(txn) => has_leased_put(txn),
        operation => matches!(operation, Operation::Put(Put { lifetime: Lifetime::Lease(_), .. }, _)),
    }
}

/// Returns a transaction that runs `put` if `condition` holds, and nothing otherwise.
fn conditional_put_as_txn(put: &Put, condition: &Condition) -> Txn {
    // The put runs either if the key's modify revision is in the list, or if it is not. That of an absent key is 0.
    let (revisions, runs_if_listed) = match condition {
        Condition::Always => (&[][..], false),
        Condition::Exists => (&[0][..], false),
        Condition::Absent => (&[0][..], true),
        Condition::ModifiedAt(revisions) => (&revisions[..], true),
        Condition::NotModifiedAt(revisions) => (&revisions[..], false),
    };
    let differs = |revision: &u64| Compare {
        keys: Keys::One(put.key.clone()),
        relation: Relation::NotEqual,
        field: Field::Modify(*revision),
    };
    let steps = vec![Step::Put(put.clone())];
    let (then, otherwise) = if runs_if_listed { (Vec::new(), steps) } else { (steps, Vec::new()) };
    Txn { compares: revisions.iter().map(differs).collect(), then, otherwise }
}

/// Wraps each put that names a lease in a nested transaction, as the module's diagram shows.
fn keep_own_leases(txn: &Txn) -> Txn {
    let rewrite = |step: &Step| match step {
        Step::Put(put @ Put { lifetime: Lifetime::Lease(id), .. }) => Step::Txn(Txn {
            compares: vec![Compare {
                keys: Keys::One(put.key.clone()),
                relation: Relation::Equal,
                field: Field::Lease(id.0.get()),
            }],
            then: vec![Step::Put(Put { lifetime: Lifetime::Unchanged, ..put.clone() })],
            otherwise: vec![step.clone()],
        }),
        Step::Txn(nested) => Step::Txn(keep_own_leases(nested)),
        step => step.clone(),
    };
    Txn {
        compares: txn.compares.clone(),
        then: txn.then.iter().map(rewrite).collect(),
        otherwise: txn.otherwise.iter().map(rewrite).collect(),
    }
}

/// Returns the branches that `txn` has taken, given the `path` of its rewritten form.
fn original_path(txn: &Txn, path: &mut impl Iterator<Item = bool>) -> Vec<bool> {
    let succeeded = path.next() == Some(true);
    let mut original = vec![succeeded];
    for step in if succeeded { &txn.then } else { &txn.otherwise } {
        match step {
            Step::Put(Put { lifetime: Lifetime::Lease(_), .. }) => {
                path.next();
            }
            Step::Txn(nested) => original.extend(original_path(nested, path)),
            _ => {}
        }
    }
    original
}
