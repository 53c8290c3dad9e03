//! Transactions, which follow etcd's rules.
//!
//! ```text
//! if   [stock is at revision 41]        path: [true]
//! then [put stock, read orders/]   ──>  steps: put stock, read orders/
//! else [read stock]
//! ```
//!
//! - All conditions, including those of nested transactions, see the keys as they were before the first step.
//! - Steps run in order, and a read sees the writes before it.
//! - A transaction changes each key at most once, and takes one revision for all changes.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use muster_api::txn::Relation;
use serde::{Deserialize, Deserializer, Serialize};

use crate::model::kv::keys::Span;
use crate::model::{Increment, Keys, Page, PageQuery, Put, Versioned};

/// The maximum nesting depth of a transaction. Replicas refuse to decode more, to avoid a stack overflow.
const MAX_DEPTH: usize = 128;

/// A transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions.
    pub compares: Vec<Compare>,
    /// The steps to run if all conditions hold.
    pub then: Vec<Step>,
    /// The steps to run if any condition fails.
    pub otherwise: Vec<Step>,
}

/// A condition that must hold for every key in `keys`. If the range contains no keys, the condition is evaluated once,
/// as if for a missing key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The keys.
    pub keys: Keys,
    /// The comparison operator.
    pub relation: Relation,
    /// The field, and what it is compared with.
    pub field: Field,
}

/// A field of a key, with the value to compare it to. All numeric fields of an absent key are 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Field {
    /// The create revision.
    Create(u64),
    /// The modify revision.
    Modify(u64),
    /// The version.
    Version(u64),
    /// The id of the lease, or 0.
    Lease(u64),
    /// The value. A value comparison always fails if the key does not exist.
    Value(Bytes),
}

/// A step of a transaction. New variants go at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
// The transcript of the formats needs unique names, and the ring has a `Step` too.
#[serde(rename = "TxnStep")]
pub enum Step {
    /// Sets a key.
    Put(Put),
    /// Removes keys.
    Delete(Keys),
    /// Reads keys.
    Read(PageQuery),
    /// Runs a nested transaction.
    Txn(#[serde(deserialize_with = "deserialize_nested_txn")] Txn),
    /// Adds to the number in a key.
    Increment(Increment),
}

/// The outcome of applying a transaction. It does not include the results of the transaction's reads, which are fetched
/// from the history afterwards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnOutcome {
    /// The revision that the transaction created, or the revision that it read if it changed nothing.
    pub revision: u64,
    /// The branches that were taken; see [`Txn::choose_branches`].
    pub path: Vec<bool>,
    /// One number for each of [`Txn::executed_steps`]: how many keys it replaced or deleted or, for an increment, the
    /// sum in two's complement. [`Step::write_result`] decodes it.
    pub numbers: Vec<u64>,
}

impl TxnOutcome {
    /// Returns whether any step in `steps` changed a key. `steps` must be a prefix of [`Txn::executed_steps`].
    pub fn changed_any_key(&self, steps: &[&Step]) -> bool {
        steps.iter().zip(&self.numbers).any(|(step, deleted)| step.stored_key().is_some() || *deleted > 0)
    }
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnResult {
    /// The revision that the transaction created, or the revision that it read if it changed nothing.
    pub revision: u64,
    /// The branches that were taken; see [`Txn::choose_branches`].
    pub path: Vec<bool>,
    /// One result for each of [`Txn::executed_steps`].
    pub results: Vec<StepResult>,
}

/// The result of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StepResult {
    /// A put or a delete replaced or deleted this many keys.
    Existed(u64),
    /// An increment stored this sum.
    Sum(i64),
    /// The keys and values that a read returned.
    Read(Page),
}

/// Why a transaction is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TxnError {
    /// The transaction has more conditions or steps than this limit.
    #[error(
        "transaction too large: at most {0} conditions and {0} operations per branch are allowed (see --max-txn-ops)"
    )]
    TooMany(usize),
    /// A branch puts this key, and also puts or deletes it in another step.
    #[error("a branch changes the key `{}` twice; remove the other put, increment or delete that covers it", .0.escape_ascii())]
    Duplicate(Bytes),
}

impl Compare {
    /// Returns whether [`Self::is_satisfied_by`] looks at the value.
    pub(crate) fn needs_value(&self) -> bool {
        matches!(self.field, Field::Value(_))
    }

    /// Returns whether the condition compares values with `<` or `>`, so that the stored value must be read even if the
    /// lengths differ.
    pub(crate) fn compares_value_order(&self) -> bool {
        self.needs_value() && matches!(self.relation, Relation::Less | Relation::Greater)
    }

    /// Evaluates the condition from the length of the value alone. Returns `None` if the value itself must be read.
    pub(crate) fn evaluate_by_length(&self, length: usize) -> Option<bool> {
        match &self.field {
            Field::Value(given) if given.len() != length && !self.compares_value_order() => {
                Some(self.relation == Relation::NotEqual)
            }
            _ => None,
        }
    }

    /// Evaluates the condition for one key. `found` is `None` for an absent key.
    pub(crate) fn is_satisfied_by(&self, found: Option<&Versioned>) -> bool {
        let number = |of: fn(&Versioned) -> u64, given: &u64| found.map_or(0, of).cmp(given);
        let order = match (&self.field, found) {
            (Field::Create(given), _) => number(|found| found.create_revision, given),
            (Field::Modify(given), _) => number(|found| found.modify_revision, given),
            (Field::Version(given), _) => number(|found| found.version, given),
            (Field::Lease(given), _) => number(|found| found.lease.map_or(0, |lease| lease.0.get()), given),
            (Field::Value(given), Some(found)) => found.value.cmp(given),
            (Field::Value(_), None) => return false,
        };
        match self.relation {
            Relation::Equal => order == Ordering::Equal,
            Relation::NotEqual => order != Ordering::Equal,
            Relation::Less => order == Ordering::Less,
            Relation::Greater => order == Ordering::Greater,
        }
    }
}

impl Step {
    /// Returns the key of a put or an increment.
    pub(crate) fn stored_key(&self) -> Option<&Bytes> {
        match self {
            Self::Put(Put { key, .. }) | Self::Increment(Increment { key, .. }) => Some(key),
            Self::Delete(_) | Self::Read(_) | Self::Txn(_) => None,
        }
    }

    /// Returns the result of a step that writes, given its entry in [`TxnOutcome::numbers`].
    pub fn write_result(&self, number: u64) -> StepResult {
        match self {
            Self::Increment(_) => StepResult::Sum(number.cast_signed()),
            _ => StepResult::Existed(number),
        }
    }

    /// Returns whether this step puts or deletes `key`. Nested transactions are not searched.
    pub(crate) fn writes_key(&self, key: &[u8]) -> bool {
        match self {
            Self::Put(put) => put.key == key,
            Self::Increment(increment) => increment.key == key,
            Self::Delete(keys) => keys.contains(key),
            Self::Read(_) | Self::Txn(_) => false,
        }
    }

    /// Like [`Self::writes_key`], for any key of `span`.
    pub(crate) fn writes_within(&self, span: &Span) -> bool {
        match self {
            Self::Put(Put { key, .. }) | Self::Increment(Increment { key, .. }) => {
                span.overlaps(&Span::from_keys(&Keys::One(key.clone())))
            }
            Self::Delete(keys) => span.overlaps(&Span::from_keys(keys)),
            Self::Read(_) | Self::Txn(_) => false,
        }
    }
}

impl Txn {
    /// Returns whether a condition may have to read a stored value of `min_bytes` or more.
    pub fn may_compare_large_values(&self, min_bytes: usize) -> bool {
        let is_large = |compare: &Compare| matches!(&compare.field, Field::Value(given) if given.len() >= min_bytes);
        let mut steps = self.then.iter().chain(&self.otherwise);
        self.compares.iter().any(|compare| compare.compares_value_order() || is_large(compare))
            || steps.any(|step| matches!(step, Step::Txn(nested) if nested.may_compare_large_values(min_bytes)))
    }

    /// Returns the oldest revision that a read in any branch asks for.
    pub fn oldest_read_revision(&self) -> Option<u64> {
        let oldest = |step: &Step| match step {
            Step::Read(query) => query.revision,
            Step::Txn(nested) => nested.oldest_read_revision(),
            Step::Put(_) | Step::Increment(_) | Step::Delete(_) => None,
        };
        self.then.iter().chain(&self.otherwise).filter_map(oldest).min()
    }

    /// Returns the keys of the first step or, if there are no steps, of the first condition.
    pub(crate) fn first_key_range(&self) -> Option<Keys> {
        match self.then.first().or(self.otherwise.first()) {
            Some(Step::Put(Put { key, .. }) | Step::Increment(Increment { key, .. })) => Some(Keys::One(key.clone())),
            Some(Step::Delete(keys) | Step::Read(PageQuery { keys, .. })) => Some(keys.clone()),
            Some(Step::Txn(nested)) => nested.first_key_range(),
            None => self.compares.first().map(|compare| compare.keys.clone()),
        }
    }

    /// Checks that no branch exceeds `max_operations`, and that no branch changes a key twice.
    pub fn validate(&self, max_operations: usize) -> Result<(), TxnError> {
        if !self.is_within_limits(max_operations, MAX_DEPTH) {
            return Err(TxnError::TooMany(max_operations));
        }
        self.check_duplicate_keys().map(drop)
    }

    /// Returns whether the transaction has at most `max_operations` operations per branch, and at most `levels` levels
    /// of nesting. The operations of a parent count against the limit of its nested transactions.
    fn is_within_limits(&self, max_operations: usize, levels: usize) -> bool {
        let largest = self.compares.len().max(self.then.len()).max(self.otherwise.len());
        let Some(max_operations) = max_operations.checked_sub(largest) else { return false };
        self.then.iter().chain(&self.otherwise).all(|step| match step {
            Step::Txn(nested) => levels > 0 && nested.is_within_limits(max_operations, levels - 1),
            Step::Put(_) | Step::Increment(_) | Step::Delete(_) | Step::Read(_) => true,
        })
    }

    /// Returns the steps of all branches, or an error if a branch changes a key twice.
    fn check_duplicate_keys(&self) -> Result<Vec<&Step>, TxnError> {
        let mut all = Vec::new();
        for branch in [&self.then, &self.otherwise] {
            let mut positioned = Vec::new();
            for (position, step) in branch.iter().enumerate() {
                match step {
                    Step::Txn(nested) => {
                        positioned.extend(nested.check_duplicate_keys()?.into_iter().map(|step| (position, step)))
                    }
                    step => positioned.push((position, step)),
                }
            }
            if let Some(key) = find_key_changed_twice(&positioned) {
                return Err(TxnError::Duplicate(key.clone()));
            }
            all.extend(positioned.into_iter().map(|(_, step)| step));
        }
        Ok(all)
    }

    /// Evaluates the conditions with `holds`, and returns the *path*: one flag for this transaction and one for each
    /// nested transaction that is reached. A flag is true if the `then` branch is taken.
    pub fn choose_branches<E>(&self, holds: &mut impl FnMut(&Compare) -> Result<bool, E>) -> Result<Vec<bool>, E> {
        let mut succeeded = true;
        for compare in &self.compares {
            succeeded = succeeded && holds(compare)?;
        }
        let mut path = vec![succeeded];
        for step in if succeeded { &self.then } else { &self.otherwise } {
            if let Step::Txn(nested) = step {
                path.extend(nested.choose_branches(holds)?);
            }
        }
        Ok(path)
    }

    /// Returns the writes and reads that run, in order, given the `path` from [`Self::choose_branches`].
    pub fn executed_steps(&self, path: &[bool]) -> Vec<&Step> {
        let mut steps = Vec::new();
        self.collect_steps(&mut path.iter(), &mut steps);
        steps
    }

    fn collect_steps<'a>(&'a self, path: &mut std::slice::Iter<'_, bool>, into: &mut Vec<&'a Step>) {
        for step in if path.next() == Some(&true) { &self.then } else { &self.otherwise } {
            match step {
                Step::Txn(nested) => nested.collect_steps(path, into),
                step => into.push(step),
            }
        }
    }

    /// Returns whether `test` holds for a step of any branch.
    pub(crate) fn any_step(&self, test: &impl Fn(&Step) -> bool) -> bool {
        let mut steps = self.then.iter().chain(&self.otherwise);
        steps.any(|step| test(step) || matches!(step, Step::Txn(nested) if nested.any_step(test)))
    }

    /// Returns whether no branch writes.
    pub fn is_read_only(&self) -> bool {
        !self.any_step(&|step| matches!(step, Step::Put(_) | Step::Increment(_) | Step::Delete(_)))
    }

    /// Returns the approximate size of the transaction in the log.
    pub(crate) fn size(&self) -> usize {
        /// The estimated overhead of a condition or a step, in bytes.
        const ITEM_OVERHEAD: usize = 32;
        let compares = self.compares.iter().map(|compare| match &compare.field {
            Field::Value(value) => compare.keys.size() + value.len(),
            _ => compare.keys.size(),
        });
        let steps = self.then.iter().chain(&self.otherwise).map(|step| match step {
            Step::Put(put) => put.size() + put.content_type.as_ref().map_or(0, Bytes::len),
            Step::Increment(increment) => increment.key.len(),
            Step::Delete(keys) => keys.size(),
            Step::Read(query) => query.keys.size() + query.start_after.as_ref().map_or(0, Bytes::len),
            Step::Txn(nested) => nested.size(),
        });
        compares.chain(steps).map(|bytes| bytes + ITEM_OVERHEAD).sum()
    }
}

/// Finds a key that one step of a branch puts, and another step puts or deletes. Each step comes with its position in
/// the branch. The steps of a nested transaction share one position, so they never conflict with each other here.
fn find_key_changed_twice<'a>(steps: &[(usize, &'a Step)]) -> Option<&'a Bytes> {
    let mut puts = BTreeMap::new();
    for (position, step) in steps {
        if let Some(key) = step.stored_key()
            && puts.insert(key, position).is_some_and(|other| other != position)
        {
            return Some(key);
        }
    }
    steps.iter().find_map(|(position, step)| {
        let Step::Delete(keys) = step else { return None };
        let mut covered = puts.range::<&Bytes, _>(keys.start()..).take_while(|(key, _)| keys.contains(key));
        covered.find(|(_, other)| **other != position).map(|(key, _)| *key)
    })
}

/// Decodes a nested transaction. Refuses more than [`MAX_DEPTH`] levels, which could overflow the stack.
fn deserialize_nested_txn<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Txn, D::Error> {
    thread_local!(static DEPTH: Cell<usize> = const { Cell::new(0) });
    let depth = DEPTH.get();
    if depth >= MAX_DEPTH {
        return Err(serde::de::Error::custom("a transaction is nested too deeply"));
    }
    DEPTH.set(depth + 1);
    let txn = Txn::deserialize(deserializer);
    DEPTH.set(depth);
    txn
}

#[cfg(test)]
mod tests;
