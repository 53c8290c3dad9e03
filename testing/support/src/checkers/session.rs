//! A user of the client library must read its own writes and never go back in time, whichever nodes answer: Terry and
//! others, "Session guarantees for weakly consistent replicated data" (1994), sections 3.1 and 3.2.

use std::collections::{BTreeMap, BTreeSet};

use super::write::{Write, by_key};
use crate::history::operation::{Call, Operation, Seen};
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut sessions: BTreeMap<usize, Vec<&Operation>> = BTreeMap::new();
    for done in record.operations.iter().filter(|done| done.node.is_none()) {
        sessions.entry(done.client).or_default().push(done);
    }
    let delete = |write: &Write<'_>| write.value.is_none();
    let deleted: BTreeSet<&str> =
        by_key(record).into_iter().filter(|(_, writes)| writes.iter().any(delete)).map(|(key, _)| key).collect();
    let mut wrong = Vec::new();
    for (client, mut operations) in sessions {
        operations.sort_by_key(|done| done.began);
        let mut written = 0;
        let mut read = 0;
        // The newest revision of each key that the client has written, or seen in the refusal of a condition.
        let mut known: BTreeMap<&str, u64> = BTreeMap::new();
        for done in operations {
            for (key, revision) in &known {
                let missed = match done.saw(key) {
                    Some(Some(found)) => found.revision < *revision,
                    Some(None) => !deleted.contains(*key),
                    None => false,
                };
                if missed {
                    wrong.push(format!(
                        "client {client} read {key} at {} and missed revision {revision}, which it had written or seen",
                        done.began
                    ));
                }
            }
            let count_violations = match (&done.call, &done.seen) {
                (Call::Put { key, .. }, Seen::Wrote { revision, .. }) => Some((key, *revision)),
                (Call::Put { key, .. } | Call::Delete { key, .. }, Seen::Refused { current: Some(current) }) => {
                    read = read.max(*current);
                    Some((key, *current))
                }
                _ => None,
            };
            if let Some((key, revision)) = count_violations {
                let newest = known.entry(key).or_default();
                *newest = revision.max(*newest);
            }
            if let Some((applied, _)) = done.view() {
                if applied < written {
                    wrong.push(format!(
                        "client {client} read revision {applied} at {} after it had written {written}",
                        done.began
                    ));
                }
                if applied < read {
                    wrong.push(format!(
                        "client {client} read revision {applied} at {} after it had seen {read}",
                        done.began
                    ));
                }
                read = read.max(applied);
            }
            written = written.max(done.acked().unwrap_or(0));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::HistoryBuilder;
    use crate::history::operation::Condition;
    use crate::history::operation::Freshness::Local;

    #[test]
    fn a_refused_condition_counts_as_a_read() {
        let refused = |current| {
            let seen = Seen::Refused { current };
            HistoryBuilder::default().put_if("a", "1", Condition::At(4), 0..1, seen).by(1)
        };
        let then = |applied| check(&refused(Some(57)).get_at("b", None, applied, None, 2..3, Local).by(1).record).len();
        assert_eq!([then(57), then(56)], [0, 1]);
        let older = refused(Some(57)).get_at("a", Some(("0", 50)), 57, None, 2..3, Local).by(1);
        assert_eq!(check(&older.record).len(), 1, "the key is older than in the refusal");
        let absent = refused(None).get_at("b", None, 3, None, 2..3, Local).by(1);
        assert_eq!(check(&absent.record), Vec::<String>::new(), "the answer had no revision");
    }

    #[test]
    fn missed_writes_and_steps_back_are_found() {
        let then = |applied| {
            let builder = HistoryBuilder::default()
                .put("a", "1", 0..1, Some(5))
                .by(1)
                .get_at("b", None, 7, None, 2..3, Local)
                .by(1);
            check(&builder.get_at("b", None, applied, None, 4..5, Local).by(1).record).len()
        };
        assert_eq!([then(7), then(6), then(4)], [0, 1, 2]);
        let of_another =
            HistoryBuilder::default().put("a", "1", 0..1, Some(5)).by(1).get_at("b", None, 3, None, 2..3, Local).by(2);
        assert_eq!(check(&of_another.record), Vec::<String>::new());
        let blind =
            HistoryBuilder::default().put("a", "1", 0..1, Some(5)).by(1).get_at("a", None, 5, None, 2..3, Local).by(1);
        assert_eq!(check(&blind.record).len(), 1, "its own write is missing");
    }
}
