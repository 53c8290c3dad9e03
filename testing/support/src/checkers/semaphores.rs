//! A lock with a limit must never have more holders than the smallest limit among them, and no client may overtake
//! another. The first is judged by the clients' clocks, and the second by the history of the lock's keys.

use crate::history::coordination::{Admission, SEMAPHORE_QUEUE};
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let admissions = &record.coordination.admissions;
    let history = record.coordination.history();
    let queues = history.states(SEMAPHORE_QUEUE);
    let mut wrong = Vec::new();
    for new in admissions {
        let holders = holders_when_admitted(admissions, new);
        if holders.iter().any(|holder| holders.len() > holder.limit) {
            wrong.push(format!("too many held the semaphore at {}: {holders:?}", new.from));
        }
        if new.revision > history.until {
            continue;
        }
        // The keys ahead are those that existed when the holder's key was created, and have existed ever since.
        let mut since = queues.range(new.token..=new.revision).map(|(_, queue)| queue);
        let mut ahead = since.next().cloned().unwrap_or_default();
        ahead.remove(&new.key);
        since.for_each(|queue| ahead.retain(|key, _| queue.contains_key(key)));
        let limits = ahead.values().map(|found| found.value.parse().unwrap_or(1));
        if limits.chain([new.limit]).any(|limit| ahead.len() >= limit) {
            wrong.push(format!("{new:?} has overtaken one of {ahead:?}"));
        }
    }
    wrong
}

/// Returns the clients that were certain to hold the semaphore when `new` was admitted, including `new` itself.
pub fn holders_when_admitted<'a>(admissions: &'a [Admission], new: &Admission) -> Vec<&'a Admission> {
    admissions.iter().filter(|holder| (holder.from..holder.until).contains(&new.from)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::CoordinationBuilder;

    fn key(token: u64) -> String {
        format!("{SEMAPHORE_QUEUE}{token}")
    }

    /// Queues contenders with these limits, and with the tokens from 2 on.
    fn queued(limits: &[&str]) -> CoordinationBuilder {
        let add = |builder: CoordinationBuilder, (token, limit): (u64, &&str)| {
            builder.changed(0, token, &[(&key(token), Some(*limit))])
        };
        (2..).zip(limits).fold(CoordinationBuilder::default(), add)
    }

    fn violations(mut builder: CoordinationBuilder, admissions: &[(u64, usize, u64, std::ops::Range<u64>)]) -> usize {
        builder.record.coordination.admissions.extend(admissions.iter().map(|(token, limit, revision, held)| {
            Admission {
                key: key(*token),
                token: *token,
                limit: *limit,
                revision: *revision,
                from: held.start,
                until: held.end,
            }
        }));
        check(&builder.record).len()
    }

    #[test]
    fn too_many_holders_are_found() {
        let three = |limit, from| {
            violations(CoordinationBuilder::default(), &[(2, limit, 9, 0..5), (3, 3, 9, 1..9), (4, 3, 9, from..9)])
        };
        assert_eq!([three(3, 4), three(2, 5), three(2, 4)], [0, 0, 1]);
    }

    #[test]
    fn overtaking_is_found() {
        let third = [(4, 2, 5, 0..1)];
        assert_eq!(violations(queued(&["2", "2", "2"]).changed(0, 5, &[(&key(3), None)]), &third), 0);
        assert_eq!(violations(queued(&["2", "2", "2", "2"]), &third), 1);
        assert_eq!(violations(queued(&["1", "2", "2"]).changed(0, 5, &[(&key(3), None)]), &third), 1, "a plain lock");
    }
}
