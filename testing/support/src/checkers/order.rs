//! Revisions must grow in real time over the whole store, and no two writes may share one. A write must have a higher
//! revision than every write acknowledged before it began. A linearizable read must see all writes acknowledged before
//! it began. This is strict serializability with a known order, so it needs no search. Unlike [`super::linearizable`],
//! it covers several keys.

use std::collections::BTreeMap;

use super::write::writes;
use crate::history::operation::{Freshness, Micros};
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut owners = BTreeMap::new();
    // Writes and linearizable reads, each with its start, revision, whether it is a write, and a description. None may
    // be behind the writes acknowledged before its start.
    let mut later: Vec<(Micros, u64, bool, String)> = Vec::new();
    for write in writes(record) {
        let Some(revision) = write.revision() else { continue };
        let what = format!("{} to {:?}", write.key, write.value);
        let owns = !write.changed_nothing();
        if owns && let Some(other) = owners.insert(revision, what.clone()) {
            wrong.push(format!("revision {revision} belongs to two writes: {other} and {what}"));
        }
        later.push((write.began, revision, owns, what));
    }
    for read in record.operations.iter().filter(|done| done.call.freshness() == Some(Freshness::Linearizable)) {
        if let Some((applied, _)) = read.view() {
            later.push((read.began, applied, false, format!("a linearizable read by client {}", read.client)));
        }
    }
    later.sort();
    let acked = acked(record);
    let mut at = 0;
    let mut highest = 0;
    for (began, revision, writes, what) in later {
        while at < acked.len() && acked[at].0 < began {
            highest = highest.max(acked[at].1);
            at += 1;
        }
        if revision < highest || (writes && revision == highest) {
            wrong
                .push(format!("{what} began at {began} with revision {revision}, but {highest} had been acknowledged"));
        }
    }
    wrong
}

/// Acknowledgements with their time and revision, in the order of time.
pub(super) fn acked(record: &Record) -> Vec<(Micros, u64)> {
    let acked = |done: &crate::history::operation::Operation| Some((done.ended, done.acked()?));
    let mut acked: Vec<_> = record.operations.iter().filter_map(acked).collect();
    acked.sort_unstable();
    acked
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::HistoryBuilder;
    use crate::history::operation::Freshness::{Linearizable, Local};

    #[test]
    fn revisions_in_the_wrong_order_are_found() {
        let sound = || HistoryBuilder::default().put("a", "1", 0..10, Some(1)).put("b", "2", 5..20, Some(2));
        assert_eq!(check(&sound().get_at("c", None, 2, None, 21..22, Linearizable).record), Vec::<String>::new());
        assert_eq!(check(&sound().get_at("c", None, 1, None, 21..22, Local).record), Vec::<String>::new());
        assert_eq!(
            check(&sound().get_at("c", None, 1, None, 21..22, Linearizable).record).len(),
            1,
            "stale, compared with another key"
        );
        assert_eq!(check(&sound().put("c", "3", 21..22, Some(2)).record).len(), 2, "a duplicate revision");
        let early = HistoryBuilder::default().put("a", "1", 0..10, Some(5)).put("b", "2", 11..20, Some(4));
        assert_eq!(check(&early.record).len(), 1, "back in time");
    }
}
