//! A read must show the key as it was at the revision that the response names. A local read may be outdated, but it
//! must match a real state of the store. So there must be no other write of the key between the write that it found and
//! the named revision.

use std::collections::BTreeMap;

use super::write::{Write, WriteOutcome, by_key};
use crate::history::operation::Operation;
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let writes = by_key(record);
    let mut wrong = Vec::new();
    for (key, reads) in record.by_key() {
        let Some(writes) = writes.get(key) else { continue };
        let of: BTreeMap<u64, &Write<'_>> =
            writes.iter().filter_map(|write| Some((write.revision()?, write))).collect();
        for read in reads {
            wrong.extend(of_read(key, read, writes, &of));
        }
    }
    wrong
}

fn of_read(key: &str, read: &Operation, writes: &[Write<'_>], of: &BTreeMap<u64, &Write<'_>>) -> Option<String> {
    let (applied, _) = read.view()?;
    let found = read.saw(key)?;
    let last = of.range(..=applied).next_back().map(|(revision, write)| (*revision, *write));
    let what = format!("client {} read {key} at {} with applied revision {applied}", read.client, read.began);
    match (found, last) {
        (None, Some((revision, Write { value: Some(value), .. }))) => {
            let deletes = |write: &Write<'_>| {
                write.value.is_none() && write.outcome == WriteOutcome::Unknown && write.began < read.ended
            };
            let excused = writes.iter().any(deletes);
            (!excused).then(|| format!("{what}: absent, but {value} was put at {revision}"))
        }
        (Some(found), _) if found.revision > applied => Some(format!("{what}: found revision {}", found.revision)),
        (Some(found), Some((revision, _))) if revision > found.revision => {
            Some(format!("{what}: found revision {}, but it was written at {revision}", found.revision))
        }
        (Some(found), Some((revision, write))) if revision == found.revision && write.value != Some(&found.value) => {
            Some(format!("{what}: found {} at {revision}, where {:?} was written", found.value, write.value))
        }
        (Some(found), _) if of.get(&found.revision).is_none() => {
            Some(format!("{what}: found {} at revision {}, which did not write it", found.value, found.revision))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::HistoryBuilder;
    use crate::history::operation::Freshness::Local;

    #[test]
    fn impossible_reads_are_found() {
        let count_violations = || {
            HistoryBuilder::default().put("k", "a", 0..1, Some(1)).put("k", "b", 2..3, Some(3)).delete(
                "k",
                4..5,
                Some(6),
            )
        };
        let read =
            |what, applied| check(&count_violations().get_at("k", what, applied, None, 7..8, Local).record).len();
        assert_eq!((read(None, 0), read(Some(("a", 1)), 2), read(Some(("b", 3)), 5), read(None, 9)), (0, 0, 0, 0));
        assert_eq!(read(Some(("a", 1)), 3), 1, "older than the named revision");
        assert_eq!(read(None, 3), 1, "lost");
        assert_eq!(read(Some(("b", 3)), 6), 1, "present after its deletion");
        assert_eq!(read(Some(("b", 3)), 2), 1, "newer than the named revision");
        assert_eq!(read(Some(("b", 1)), 2), 1, "a value with the revision of another");
        assert_eq!(read(Some(("x", 2)), 2), 1, "from nowhere");
    }

    #[test]
    fn a_partly_visible_deletion_is_found() {
        let read = |what, applied| {
            let both = HistoryBuilder::default().put("p/1", "a", 0..1, Some(1)).put("p/2", "b", 2..3, Some(2));
            let removed = both.clear("p/", 4..5, Some((3, 2)));
            check(&removed.get_at("p/2", what, applied, None, 4..5, Local).record).len()
        };
        assert_eq!((read(Some(("b", 2)), 2), read(None, 3)), (0, 0));
        assert_eq!((read(Some(("b", 2)), 3), read(None, 2)), (1, 1));
    }
}
