//! A call that gives up must destroy nothing and leave nothing behind. The [clients](crate::history::impatient) have
//! leases that outlast the run. So only a release may delete the key of a holder, and the node must delete a waiter's.

use std::collections::BTreeMap;

use muster_api::lease::LeaseId;

use crate::history::coordination::{Change, Exchange, Invocation, Reply};
use crate::history::operation::Micros;
use crate::history::record::{Injection, Record};

/// A node needs 2 s without a fault to delete a key.
const CLEANUP: Micros = 2_000_000;

/// The faults that end no process, and let nodes notice a client that hangs up.
const HARMLESS: [&[&str]; 5] = [
    &["pause", "pause-all", "alone", "halves", "one-way", "bridge", "ring", "gossip-cut", "streams-cut", "transfer"],
    &["lost-majority", "leader-in-minority"],
    // The simulation has its own names.
    &["Pause", "PauseAll", "CutOff", "Halves", "OneWay", "Ring", "GossipCut", "StreamsCut", "Transfer"],
    &["Lossy", "Slow", "Duplicated", "Clocks", "LateJoin", "LostMajority", "LeaderInMinority"],
    &["LargeLost", "NewConnectionsCut", "CallsCut"],
];

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let exchanges = &record.coordination.exchanges;
    let history = record.coordination.history();
    let mut by_client = BTreeMap::<_, Vec<&Change>>::new();
    for change in history.changes.values().flatten() {
        by_client.entry(lock_and_lease(&change.key)).or_default().push(change);
    }
    // The history has all writes that were complete when one of these transactions began.
    let is_in_history = |done: &&Exchange| match (&done.invocation, &done.reply) {
        (Invocation::Txn(..), Reply::Listed(_, revision, _)) => *revision <= history.until,
        _ => false,
    };
    let known_until = exchanges.iter().filter(is_in_history).map(|done| done.began).max().unwrap_or(0);
    let mut holders = BTreeMap::new();
    let mut wrong = Vec::new();
    for done in exchanges {
        let Invocation::LockWithin(name, lease, _) = &done.invocation else { continue };
        let changes = by_client.get(&Some((name.as_str(), *lease))).map_or(&[][..], Vec::as_slice);
        if let Reply::Held(token) = done.reply {
            holders.insert(name, lease);
            let deleted = changes.iter().find(|change| change.revision > token && change.value.is_none());
            if let Some(Change { key, revision, .. }) = deleted.filter(|_| !may_be_released(exchanges, name, token)) {
                wrong.push(format!("{key} held its lock with a live lease, and was deleted at revision {revision}"));
            }
        } else if done.reply == Reply::GaveUp
            && holders.get(name).is_some_and(|holder| *holder != lease)
            && let Some(Change { key, value: Some(_), .. }) = changes.last()
            && cleaned_up_by(&record.injections, done).is_some_and(|due| due < known_until)
        {
            wrong.push(format!("{key} has stayed in the queue, although its client gave up at {}", done.ended));
        }
    }
    wrong.dedup();
    wrong
}

fn lock_and_lease(key: &str) -> Option<(&str, LeaseId)> {
    let (name, lease) = key.strip_prefix("_locks/")?.split_once('/')?;
    Some((name, lease.parse().ok()?))
}

fn may_be_released(exchanges: &[Exchange], name: &str, token: u64) -> bool {
    let release = Invocation::Release(name.to_owned(), token);
    exchanges.iter().any(|done| done.invocation == release && done.reply != Reply::Gone)
}

/// The time at which the key of a call must be gone. `None`: its node may have died before that.
fn cleaned_up_by(faults: &[Injection], call: &Exchange) -> Option<Micros> {
    let mut due = call.ended + CLEANUP;
    for fault in faults {
        if fault.began > due || fault.recovered.is_some_and(|recovered| recovered < call.began) {
            continue;
        }
        if !fault.fault.split(" and ").all(|name| HARMLESS.iter().any(|names| names.contains(&name))) {
            return None;
        }
        // A fault in the second half of the time does not extend it. Otherwise a series of faults would excuse all
        // keys.
        if fault.began < due - CLEANUP / 2 {
            due = due.max(fault.recovered? + CLEANUP);
        }
    }
    Some(due)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checkers::builder::CoordinationBuilder;

    fn lock(lease: &str) -> Invocation {
        Invocation::LockWithin("a".to_owned(), lease.parse().unwrap(), Duration::ZERO)
    }

    fn held() -> CoordinationBuilder {
        CoordinationBuilder::default().changed(0, 2, &[("_locks/a/1", Some(""))]).asked(0, lock("1"), Reply::Held(2))
    }

    #[test]
    fn a_holder_that_loses_its_lock_is_found() {
        let deleted =
            |builder: CoordinationBuilder| check(&builder.changed(2, 3, &[("_locks/a/1", None)]).record).len();
        let released = |reply| held().asked(1, Invocation::Release("a".to_owned(), 2), reply);
        assert_eq!(deleted(held().asked(1, lock("1"), Reply::GaveUp)), 1);
        assert_eq!(deleted(released(Reply::Gone)), 1);
        assert_eq!(deleted(released(Reply::Done)), 0);
    }

    #[test]
    fn a_key_that_stays_behind_is_found() {
        let gave_up = || held().changed(1, 3, &[("_locks/a/2", Some(""))]).asked(1, lock("2"), Reply::GaveUp);
        let violations = |builder: CoordinationBuilder, end| {
            check(
                &builder.asked(end, Invocation::Txn(Vec::new(), Vec::new()), Reply::Listed(true, 3, Vec::new())).record,
            )
            .len()
        };
        let during = |fault: &str| {
            let mut builder = gave_up();
            let (on, evidence) = Default::default();
            let recovered = Some(5_000_000);
            builder.record.injections.push(Injection {
                fault: fault.into(),
                on,
                began: 0,
                ended: 0,
                recovered,
                evidence,
            });
            builder
        };
        assert_eq!([violations(gave_up(), 2), violations(gave_up(), 4)], [0, 1]);
        assert_eq!(violations(gave_up().changed(2, 4, &[("_locks/a/2", None)]), 4), 0);
        assert_eq!([violations(during("alone"), 6), violations(during("alone"), 8)], [0, 1]);
        assert_eq!(violations(during("Pause and Kill"), 8), 0);
    }
}
