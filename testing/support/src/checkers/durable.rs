//! At the end, every node must have all acknowledged writes, no refused ones, and no values that were never written.

use std::collections::{BTreeMap, BTreeSet};

use super::write::{Write, WriteOutcome, by_key};
use crate::history::operation::Found;
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let writes = by_key(record);
    let mut wrong = Vec::new();
    if record.copies.is_empty() {
        wrong.push("no node reported its data at the end".to_owned());
    }
    for copy in &record.copies {
        let there: BTreeMap<&str, &Found> = copy.found.iter().map(|(key, found)| (key.as_str(), found)).collect();
        let keys: BTreeSet<&str> = writes.keys().copied().chain(there.keys().copied()).collect();
        for key in keys {
            let of = writes.get(key).map_or(&[][..], Vec::as_slice);
            let why = of_key(of, there.get(key).copied());
            wrong.extend(why.map(|why| format!("node {}: {key}: {why}", copy.node)));
        }
    }
    wrong
}

fn of_key(writes: &[Write<'_>], there: Option<&Found>) -> Option<String> {
    let last = writes.iter().filter_map(|write| Some((write.revision()?, write))).max_by_key(|(revision, _)| *revision);
    match (there, last) {
        (None, Some((revision, Write { value: Some(value), .. }))) => {
            let excused = writes.iter().any(|write| write.value.is_none() && write.outcome == WriteOutcome::Unknown);
            (!excused).then(|| format!("{value}, acknowledged at revision {revision}, is lost"))
        }
        (None, _) => None,
        (Some(found), Some((revision, write))) => {
            let right = revision == found.revision && write.value == Some(&found.value);
            (!right).then(|| {
                format!(
                    "found {} at revision {}, expected {:?} at revision {revision}",
                    found.value, found.revision, write.value
                )
            })
        }
        (Some(found), None) => Some(format!("found {}, which was refused or never written", found.value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::{HistoryBuilder, found};
    use crate::history::operation::Seen;
    use crate::history::record::Copy;

    fn at_the_end(builder: HistoryBuilder, there: &[(&str, &str, u64)]) -> usize {
        let mut record = builder.record;
        let found = there.iter().map(|(key, value, revision)| ((*key).to_owned(), found(value, *revision))).collect();
        record.copies.push(Copy { node: 0, revision: 9, found });
        check(&record).len()
    }

    #[test]
    fn lost_and_unexpected_data_is_found() {
        let put = || HistoryBuilder::default().put("k", "a", 0..1, Some(1));
        assert_eq!(at_the_end(put(), &[("k", "a", 1)]), 0);
        assert_eq!(at_the_end(put(), &[]), 1, "lost");
        assert_eq!(at_the_end(put(), &[("k", "a", 2)]), 1, "written again");
        assert_eq!(at_the_end(put().delete("k", 2..3, Some(2)), &[("k", "a", 1)]), 1, "present after its deletion");
        assert_eq!(at_the_end(put().delete("k", 2..3, None), &[]), 0, "the outcome of the deletion is unknown");
        assert_eq!(
            at_the_end(put().put("k", "b", 2..3, None), &[("k", "b", 2)]),
            0,
            "the outcome of the put is unknown"
        );
        let refused = HistoryBuilder::default().put_as("k", "a", 0..1, Seen::Failed(String::new()));
        assert_eq!(at_the_end(refused, &[("k", "a", 1)]), 1, "refused and there");
        assert_eq!(at_the_end(put(), &[("k", "a", 1), ("x", "x", 2)]), 1, "from nowhere");
        assert_eq!(check(&put().record).len(), 1, "no data was recorded");
    }
}
