//! Transactions must be strictly serializable, in the order of their revisions. That order is known, so this needs no
//! search:
//!
//! - A transaction reads and compares the keys as the history has them just before it.
//! - Each revision of the history has all writes of one transaction, which was not refused and is applied once.
//! - A transaction comes after all that had ended when it began.
//!
//! A read at an earlier revision must agree with the history too.

use std::collections::BTreeMap;

use crate::history::coordination::{ACCOUNTS, ALL, Exchange, FENCED, Invocation, Reply};
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let exchanges = &record.coordination.exchanges;
    let history = record.coordination.history();
    let states = history.states(ALL);
    let at = |revision: u64| states.range(..=revision).next_back().map(|(_, state)| state).expect("it begins at 0");
    let hold = |expected: &[(String, u64)], revision| {
        expected.iter().all(|(key, wanted)| at(revision).get(key).map_or(0, |found| found.revision) == *wanted)
    };
    let mut wrong = Vec::new();

    // The first write of a transaction is a put, and its value is unique.
    let by_value: BTreeMap<_, _> = exchanges.iter().filter_map(|done| Some((writes(done).first()?, done))).collect();
    let mut applied = BTreeMap::new();
    for (revision, changes) in history
        .changes
        .iter()
        .filter(|(_, all)| all.iter().any(|one| one.key.starts_with(ACCOUNTS) || one.key == FENCED))
    {
        let changes: Vec<_> = changes.iter().map(|change| (change.key.clone(), change.value.clone())).collect();
        let is_right = by_value.get(&changes[0]).is_some_and(|done| {
            let effective =
                writes(done).iter().filter(|(key, value)| value.is_some() || at(revision - 1).contains_key(key));
            let may_apply = matches!(done.reply, Reply::Unknown(_))
                || matches!(done.reply, Reply::Listed(true, own, _) if own == *revision);
            may_apply
                && effective.eq(&changes)
                && matches!(&done.invocation, Invocation::Txn(expected, _) if hold(expected, revision - 1))
        });
        if !is_right || applied.insert(changes[0].clone(), *revision).is_some() {
            wrong.push(format!(
                "revision {revision} has {changes:?}, which does not follow from {:?}",
                by_value.get(&changes[0])
            ));
        }
    }

    let mut highest = Vec::new();
    for done in exchanges {
        let Reply::Listed(succeeded, revision, found) = &done.reply else { continue };
        let wrote = writes(done).first().filter(|_| *succeeded);
        let before = revision.saturating_sub(wrote.is_some().into());
        let is_right = || {
            let listed = at(before)
                .iter()
                .filter(|(key, _)| key.starts_with(ACCOUNTS))
                .eq(found.iter().map(|(key, found)| (key, found)));
            listed
                && match &done.invocation {
                    Invocation::Txn(expected, _) => {
                        hold(expected, before) == *succeeded
                            && wrote.is_none_or(|put| applied.get(put) == Some(revision))
                    }
                    other => *other == Invocation::ListAt(*revision),
                }
        };
        if *revision <= history.until && !is_right() {
            wrong.push(format!("{done:?} does not agree with the history, which has {:?}", at(before)));
        }
        if matches!(done.invocation, Invocation::Txn(..)) {
            let earlier =
                highest.iter().rev().find(|(ended, _)| *ended < done.began).map_or(0, |(_, revision)| *revision);
            if before < earlier {
                wrong.push(format!("{done:?} began after a transaction had returned revision {earlier}"));
            }
            let (ended, so_far) = highest.last().copied().unwrap_or_default();
            highest.push((done.ended.max(ended), so_far.max(*revision)));
        }
    }
    wrong
}

fn writes(done: &Exchange) -> &[(String, Option<String>)] {
    if let Invocation::Txn(_, writes) = &done.invocation { writes } else { &[] }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::{CoordinationBuilder, found};

    const BOTH: &[(&str, Option<&str>)] = &[("_t/0", Some("a")), ("_t/2", Some("a"))];

    fn txn(expected: u64) -> Invocation {
        Invocation::Txn(
            vec![("_t/0".into(), expected)],
            BOTH.iter().map(|(key, value)| ((*key).into(), value.map(Into::into))).collect(),
        )
    }

    fn listed(succeeded: bool, revision: u64, keys: &[&str]) -> Reply {
        Reply::Listed(succeeded, revision, keys.iter().map(|key| ((*key).into(), found("a", 2))).collect())
    }

    #[test]
    fn each_defect_of_a_write_is_found() {
        let violations = |invocation, reply, changes| {
            check(&CoordinationBuilder::default().asked(1, invocation, reply).changed(1, 2, changes).record).len()
        };
        let acked = || listed(true, 2, &[]);
        let unknown = || Reply::Unknown(String::new());
        assert_eq!(
            [
                violations(txn(0), acked(), BOTH),
                violations(txn(0), unknown(), BOTH),
                violations(txn(0), unknown(), &[])
            ],
            [0; 3]
        );
        assert_ne!(violations(txn(0), acked(), &BOTH[..1]), 0, "applied in part");
        assert_ne!(violations(txn(0), acked(), &[]), 0, "lost");
        assert_ne!(violations(txn(7), unknown(), BOTH), 0, "its condition did not hold");
        assert_ne!(violations(txn(0), Reply::Failed(String::new()), BOTH), 0, "refused and applied");
        let always = Invocation::Txn(Vec::new(), vec![("_t/0".into(), Some("a".into()))]);
        let twice = CoordinationBuilder::default().asked(1, always, unknown()).changed(1, 2, &BOTH[..1]).changed(
            1,
            3,
            &BOTH[..1],
        );
        assert_eq!(check(&twice.record).len(), 1, "applied twice");
    }

    #[test]
    fn each_defect_of_a_read_is_found() {
        let written = CoordinationBuilder::default().asked(1, txn(0), listed(true, 2, &[])).changed(1, 2, BOTH);
        let violations = |invocation, reply| check(&written.clone().asked(2, invocation, reply).record).len();
        let read = |expected| Invocation::Txn(vec![("_t/0".into(), expected)], Vec::new());
        assert_eq!(
            [
                violations(read(2), listed(true, 2, &["_t/0", "_t/2"])),
                violations(Invocation::ListAt(1), listed(true, 1, &[]))
            ],
            [0; 2]
        );
        assert_eq!(violations(read(2), listed(true, 2, &["_t/0"])), 1, "half a transaction");
        assert_eq!(violations(read(2), listed(false, 2, &["_t/0", "_t/2"])), 1, "the wrong branch");
        assert_eq!(violations(read(0), listed(true, 1, &[])), 1, "stale");
        assert_eq!(
            violations(Invocation::ListAt(1), listed(true, 1, &["_t/0", "_t/2"])),
            1,
            "the current value instead of the old one"
        );
    }
}
