//! A term must have only one leader. This is election safety in Ongaro and Ousterhout, "In search of an understandable
//! consensus algorithm" (2014), figure 3.

use std::collections::BTreeMap;

use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut terms = BTreeMap::new();
    let mut wrong = Vec::new();
    for leader_report in &record.leader_reports {
        let first = *terms.entry(leader_report.term).or_insert(leader_report.leader);
        if first != leader_report.leader {
            wrong.push(format!("{first} and {} both led in term {}", leader_report.leader, leader_report.term));
        }
    }
    wrong.sort();
    wrong.dedup();
    wrong
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::history::record::LeaderReport;

    #[test]
    fn two_leaders_of_a_term_are_found() {
        let leader_report = |term, leader| LeaderReport { term, leader: Uuid::from_u128(leader), at: 0 };
        let count_violations = |leader_reports: &[LeaderReport]| {
            check(&Record { leader_reports: leader_reports.to_vec(), ..Record::default() }).len()
        };
        assert_eq!(
            count_violations(&[leader_report(1, 1), leader_report(1, 1), leader_report(2, 2), leader_report(3, 1)]),
            0
        );
        assert_eq!(
            count_violations(&[leader_report(1, 1), leader_report(2, 2), leader_report(1, 2), leader_report(1, 2)]),
            1
        );
    }
}
