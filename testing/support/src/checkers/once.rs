//! A repeated write must be applied only once. All responses to its idempotency key must be the same, and its value
//! must appear at one revision only. The store's revision must not grow by more than the number of writes that were
//! applied or may have been.

use std::collections::{HashMap, HashSet};

use super::write::{Write, WriteOutcome, found_by, writes};
use crate::history::operation::Seen;
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut responses: HashMap<&str, &Seen> = HashMap::new();
    for done in &record.operations {
        let Some(again) = done.call.again().filter(|_| done.seen.is_definite()) else { continue };
        let first = responses.entry(again).or_insert(&done.seen);
        if **first != done.seen {
            wrong.push(format!("{:?} was answered with both {first:?} and {:?}", done.call, done.seen));
        }
    }
    let mut revisions: HashMap<(&str, &str), u64> = HashMap::new();
    let copies = record.copies.iter().flat_map(|copy| copy.found.iter().map(|(key, found)| (key.as_str(), found)));
    for (key, found) in record.operations.iter().flat_map(found_by).chain(copies) {
        let first = *revisions.entry((key, &found.value)).or_insert(found.revision);
        if first != found.revision {
            wrong.push(format!(
                "{} was written to {key} twice, at revisions {first} and {}",
                found.value, found.revision
            ));
        }
    }
    wrong.sort();
    wrong.dedup();
    wrong.extend(grown(record));
    wrong
}

/// Compares the number of writes with the growth of the revision between the first read and the end.
fn grown(record: &Record) -> Option<String> {
    let first = record.operations.iter().filter(|done| done.view().is_some()).min_by_key(|done| done.ended)?;
    // A new store moves from revision 0 to 1 without a write, when its first leader begins the history.
    let start = first.view()?.0.max(1);
    let end = record.copies.iter().map(|copy| copy.revision).max()?;
    let later: Vec<_> = writes(record).into_iter().filter(|write| write.began >= first.ended).collect();
    let earlier = record.operations.iter().any(|done| done.call.writes() && done.began < first.ended);
    if earlier {
        return None;
    }
    // The other clients' writes are in their history. Without a complete one they cannot be counted.
    let history = record.coordination.history();
    if record.coordination.watches.iter().any(|watch| watch.completed() > history.until) {
        return None;
    }
    // A delete that finds nothing names the revision of another write.
    let revisions = later.iter().filter_map(Write::revision).chain(history.changes.keys().copied());
    let applied = revisions.filter(|revision| *revision > start).collect::<HashSet<_>>().len() as u64;
    let maybe = later.iter().filter(|write| write.outcome == WriteOutcome::Unknown).count() as u64;
    let grown = end.checked_sub(start)?;
    let right = (applied..=applied + maybe).contains(&grown);
    (!right).then(|| {
        format!("{applied} writes were applied and {maybe} may have been, but there are {grown} new revisions")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::{HistoryBuilder, found};
    use crate::history::operation::Freshness::Local;
    use crate::history::record::Copy;

    #[test]
    fn a_write_applied_twice_is_found() {
        let twice = |second| {
            HistoryBuilder::default()
                .put("k", "a", 0..1, Some(1))
                .again("x")
                .put_as("k", "a", 2..3, second)
                .again("x")
                .record
        };
        let wrote = |revision| Seen::Wrote { revision, existed: false };
        assert_eq!(check(&twice(wrote(1))), Vec::<String>::new());
        assert_eq!(check(&twice(Seen::Failed(String::new()))), Vec::<String>::new());
        assert_eq!(check(&twice(wrote(2))).len(), 1, "applied twice according to the answers");
        assert_eq!(check(&twice(Seen::Refused { current: None })).len(), 1, "another response");
        let moved =
            HistoryBuilder::default().get("k", Some(("a", 1)), 0..1, Local).get("k", Some(("a", 4)), 2..3, Local);
        assert_eq!(check(&moved.record).len(), 1, "applied twice according to the reads");
    }

    #[test]
    fn deleting_a_prefix_takes_one_revision() {
        let cleared = |revision, deleted| {
            let begun =
                HistoryBuilder::default().get_at("k", None, 0, None, 0..1, Local).put("p/1", "a", 2..3, Some(1));
            let removed = begun.put("p/2", "b", 4..5, Some(2)).clear("p/", 6..7, Some((3, 2))).again("x");
            let mut record = removed.clear("p/", 8..9, Some((3, deleted))).again("x").record;
            record.copies.push(Copy { node: 0, revision, found: Vec::new() });
            check(&record).len()
        };
        assert_eq!([cleared(3, 2), cleared(4, 2), cleared(3, 1)], [0, 1, 1]);
    }

    #[test]
    fn a_new_store_reaches_revision_one_without_a_write() {
        let end = |revision| {
            let empty = HistoryBuilder::default().get_at("k", None, 0, None, 0..1, Local);
            let mut record = empty.put("k", "a", 2..3, Some(2)).record;
            record.copies.push(Copy { node: 0, revision, found: Vec::new() });
            check(&record).len()
        };
        assert_eq!([end(2), end(3)], [0, 1]);
    }

    #[test]
    fn surplus_revisions_are_found() {
        let end = |revision| {
            let mut record = HistoryBuilder::default()
                .get_at("k", None, 10, None, 0..1, Local)
                .put("k", "a", 2..3, Some(11))
                .put("k", "b", 4..5, None)
                .record;
            record.copies.push(Copy { node: 0, revision, found: vec![("k".to_owned(), found("a", 11))] });
            check(&record).len()
        };
        assert_eq!([end(10), end(11), end(12), end(13)], [1, 0, 0, 1]);
    }
}
