//! After a fault, writes must resume through every node without intervention.

use std::time::Duration;

use crate::history::record::Record;

/// 30 s from the end of a fault to a write through every node. An election and a restart take half a second each. The
/// rest is a reserve for a busy machine, and for nodes that must first refill an empty disk.
pub const RESUMES_WITHIN: Duration = Duration::from_secs(30);

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let mut wrong = Vec::new();
    for injection in &record.injections {
        match injection.recovered.map(|at| Duration::from_micros(at.saturating_sub(injection.ended))) {
            Some(took) if took <= RESUMES_WITHIN => {}
            Some(took) => wrong.push(format!("{took:?} without writes after {} on {}", injection.fault, injection.on)),
            None => wrong.push(format!("writes did not resume after {} on {}", injection.fault, injection.on)),
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::Injection;

    #[test]
    fn long_and_endless_outages_are_found() {
        let count_violations = |recovered| {
            let injection = Injection {
                fault: "kill".to_owned(),
                on: "n1".to_owned(),
                began: 0,
                ended: 1_000_000,
                recovered,
                evidence: String::new(),
            };
            check(&Record { injections: vec![injection], ..Record::default() }).len()
        };
        assert_eq!(
            [count_violations(Some(2_000_000)), count_violations(Some(40_000_000)), count_violations(None)],
            [0, 1, 1]
        );
    }
}
