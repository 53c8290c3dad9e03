//! A node that is cut off from the majority must say so within 5 s, even if it still hears the former leader.

use std::time::Duration;

use crate::history::record::Record;

/// After this time, a node in a minority names no leader and is not ready.
pub const NOTICED_WITHIN: Duration = Duration::from_secs(5);

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut wrong = Vec::new();
    for minority in &record.minorities {
        for (at, claim) in &minority.claims {
            let after = Duration::from_micros(at - minority.began);
            if after >= NOTICED_WITHIN {
                wrong.push(format!("{claim}, {after:?} after it lost the majority at {}", minority.began));
            }
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::Minority;

    #[test]
    fn a_node_that_stays_ready_is_found() {
        let violations = |at| {
            let claims = vec![(at, "n2 is ready".to_owned())];
            let minority = Minority { began: 1_000_000, ended: 9_000_000, is_outage: false, claims };
            check(&Record { minorities: vec![minority], ..Record::default() }).len()
        };
        assert_eq!([violations(5_900_000), violations(6_000_000)], [0, 1]);
    }
}
