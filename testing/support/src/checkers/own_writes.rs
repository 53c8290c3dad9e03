//! A node's reads must include every write that the same node has acknowledged before, to any client.
//!
//! After a crash, that holds once the node has caught up. Until then its reads name no staleness.

use std::collections::BTreeMap;

use crate::history::operation::Micros;
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut operations = Vec::from_iter(&record.operations);
    operations.sort_by_key(|done| done.ended);
    // For each node and moment, the highest revision that the node has acknowledged by then.
    let mut acknowledged = BTreeMap::<usize, BTreeMap<Micros, u64>>::new();
    let mut wrong = Vec::new();
    for done in operations {
        let Some(node) = done.node else { continue };
        let highest = acknowledged.entry(node).or_default();
        if let Some(revision) = done.acked() {
            let before = highest.values().next_back().copied().unwrap_or(0);
            highest.insert(done.ended, revision.max(before));
        }
        if let Some((applied, Some(_staleness))) = done.view()
            && let Some((at, written)) = highest.range(..done.began).next_back()
            && applied < *written
        {
            wrong.push(format!(
                "node {node} acknowledged revision {written} at {at}, and read revision {applied} at {}",
                done.began
            ));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::HistoryBuilder;
    use crate::history::operation::Freshness::Local;

    #[test]
    fn a_read_that_misses_its_nodes_write_is_found() {
        let violations = |node, applied, staleness, when| {
            let builder = HistoryBuilder::default().put("a", "1", 0..2, Some(5)).through(0);
            check(&builder.get_at("b", None, applied, staleness, when, Local).through(node).record).len()
        };
        assert_eq!(violations(0, 4, Some(9), 3..4), 1);
        assert_eq!(violations(0, 5, Some(9), 3..4), 0);
        assert_eq!(violations(1, 4, Some(9), 3..4), 0, "another node");
        assert_eq!(violations(0, 4, Some(9), 1..4), 0, "the write had no answer yet");
        assert_eq!(violations(0, 4, None, 3..4), 0, "the node has restarted");
    }
}
