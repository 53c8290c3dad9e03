//! The ring keyspace: one faulty node fails no request through the others.
//!
//! This is not among [`CHECKERS`](super::CHECKERS), because a busy machine may delay a response too long. Only
//! simulated runs treat its findings as violations.

use std::collections::BTreeMap;

use crate::history::record::{Injection, Record};
use crate::history::ring::RingOperation;

/// Counts failed requests without a fault, or during a single one that `is_tolerated` for the request. Each fault with
/// failures gives one line.
pub fn unserved(record: &Record, is_tolerated: impl Fn(&Injection, &RingOperation) -> bool) -> Vec<String> {
    let mut counts: BTreeMap<&str, (usize, Vec<&RingOperation>)> = BTreeMap::new();
    for done in &record.ring {
        let overlaps =
            |fault: &&Injection| fault.began <= done.ended && fault.recovered.is_none_or(|over| done.began <= over);
        let mut faults = record.injections.iter().filter(overlaps);
        let name = match (faults.next(), faults.next()) {
            (None, _) => "no fault",
            (Some(fault), None) if is_tolerated(fault, done) => &fault.fault,
            (Some(_), _) => continue,
        };
        let (all, failed) = counts.entry(name).or_default();
        *all += 1;
        failed.extend((!done.is_done()).then_some(done));
    }
    let line = |(name, (all, failed)): (&str, (usize, Vec<&RingOperation>))| {
        let first = failed.first()?;
        let count = failed.len();
        let took = (first.ended - first.began) / 1_000;
        let at = first.began / 1_000;
        let what = if first.write.is_some() { "write" } else { "read" };
        let response = &first.response;
        let through = first.asked.map_or("the library".to_owned(), |node| format!("node {node}"));
        Some(format!(
            "{name}: {count} of {all} requests failed; the first: a {what} through {through} at {at} ms, after \
             {took} ms: {response:?}"
        ))
    };
    counts.into_iter().filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::RingBuilder;

    #[test]
    fn failures_during_one_tolerated_fault_are_found() {
        let injection = |fault: &str, began, over| Injection {
            fault: fault.to_owned(),
            on: String::new(),
            began,
            ended: over,
            recovered: Some(over),
            evidence: String::new(),
        };
        let count_violations = |injections| {
            let builder = RingBuilder::default().put("a", 0..1).refused("b", 10..12);
            unserved(&Record { injections, ..builder.record }, |fault, _| fault.fault == "kill").len()
        };
        let kill = || injection("kill", 5, 20);
        let halves = || injection("halves", 11, 12);
        assert_eq!(
            [
                count_violations(vec![]),
                count_violations(vec![kill()]),
                count_violations(vec![halves()]),
                count_violations(vec![kill(), halves()])
            ],
            [1, 1, 0, 0]
        );
    }
}
