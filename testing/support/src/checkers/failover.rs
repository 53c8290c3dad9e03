//! The Python client must hide the death of a leader from the application: no call may raise an exception until the run
//! has had a fault of another kind.

use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let other_fault = record.injections.iter().find(|injection| injection.fault != "kill-leader");
    let mut wrong = Vec::new();
    for call in &record.failed_calls {
        if other_fault.is_none_or(|fault| call.at < fault.began) {
            wrong.push(format!("a call of {} failed at {}: {}", call.client, call.at, call.error));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::record::{FailedCall, Injection};

    fn violations(fault: &str, failed_at: u64) -> usize {
        let (on, evidence, client, error) = Default::default();
        let injection = Injection { fault: fault.to_owned(), on, began: 5, ended: 7, recovered: Some(8), evidence };
        let failed_calls = vec![FailedCall { client, at: failed_at, error }];
        check(&Record { injections: vec![injection], failed_calls, ..Record::default() }).len()
    }

    #[test]
    fn only_other_faults_excuse_a_failed_call() {
        assert_eq!([violations("kill-leader", 6), violations("kill-all", 4), violations("kill-all", 6)], [1, 1, 0]);
    }
}
