//! No response may have status 500, which stands for a defect or a broken disk, except during a disk fault.

use crate::history::operation::Seen;
use crate::history::record::{Injection, Record};
use crate::history::ring::RingResponse;

/// The faults that break disks.
const BROKEN: [&str; 6] = ["failed-sync", "io-error", "read-error", "flipped-bit", "rot", "cut-file"];

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let broken = |injection: &&Injection| BROKEN.contains(&injection.fault.as_str());
    let broken: Vec<&Injection> = record.injections.iter().filter(broken).collect();
    let mut wrong = Vec::new();
    let log = record.operations.iter().filter_map(|done| match &done.seen {
        Seen::Failed(why) | Seen::Unknown(why) => Some((done.began, done.ended, done.client, done.node, why)),
        _ => None,
    });
    let ring = record.ring.iter().filter_map(|done| match &done.response {
        RingResponse::Failed(why) | RingResponse::Unknown(why) => {
            Some((done.began, done.ended, done.client, done.asked, why))
        }
        RingResponse::Found(_) | RingResponse::Stored(_) => None,
    });
    for (began, ended, client, node, why) in log.chain(ring) {
        let excused = broken.iter().any(|injection| began <= injection.ended && injection.began <= ended);
        if why.starts_with("500 ") && !excused {
            wrong.push(format!("client {client} received at {ended} from node {node:?}: {why}"));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::HistoryBuilder;

    #[test]
    fn a_failure_without_a_disk_fault_is_found() {
        let count_violations = |why: &str, fault: &str| {
            let mut record = HistoryBuilder::default().put_as("k", "a", 5..6, Seen::Unknown(why.to_owned())).record;
            let (on, evidence) = Default::default();
            record.injections.push(Injection {
                fault: fault.to_owned(),
                on,
                began: 1,
                ended: 5,
                recovered: Some(7),
                evidence,
            });
            check(&record).len()
        };
        assert_eq!(
            [
                count_violations("500 it failed", "kill"),
                count_violations("500 it failed", "rot"),
                count_violations("503 500", "kill")
            ],
            [1, 0, 0]
        );
    }
}
