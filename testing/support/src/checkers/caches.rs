//! A cache must equal the store at the revision that it reports, and that revision must never fall. Once the faults
//! have ended, the cache must catch up.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::coordination::{ACCOUNTS, Cached, Invocation, Reply};
use crate::history::operation::{Found, Micros};
use crate::history::record::Record;

/// A watch needs up to 7 s to leave a silent node, and the cache may then have to list its keys again.
pub const CATCHES_UP_WITHIN: Duration = Duration::from_secs(10);

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let history = record.coordination.history();
    let states = history.states(ACCOUNTS);
    let mut wrong = Vec::new();
    for cache in &record.coordination.caches {
        let violations = [find_wrong_snapshot(cache, &states, history.until), find_lag(cache, record)];
        wrong.extend(violations.into_iter().flatten().map(|why| format!("the cache of {} {why}", cache.client)));
    }
    wrong
}

/// Returns whether every cache has shown the last acknowledged write in time.
pub fn have_caught_up(record: &Record) -> bool {
    record.coordination.caches.iter().all(|cache| find_lag(cache, record).is_none())
}

/// Compares the snapshots with `states`, which are known up to the revision `until`.
fn find_wrong_snapshot(cache: &Cached, states: &BTreeMap<u64, BTreeMap<String, Found>>, until: u64) -> Option<String> {
    let mut previous = 0;
    for (_, snapshot) in &cache.snapshots {
        let revision = snapshot.revision;
        if revision < previous {
            return Some(format!("went back from revision {previous} to {revision}"));
        }
        let (_, stored) = states.range(..=revision).next_back().expect("the states begin at revision 0");
        if revision <= until && snapshot.keys != *stored {
            return Some(format!("showed {:?} at revision {revision}, where the store had {stored:?}", snapshot.keys));
        }
        previous = revision;
    }
    None
}

fn find_lag(cache: &Cached, record: &Record) -> Option<String> {
    let (revision, mut since) = last_acknowledged_write(record)?;
    if let Some(fault) = record.injections.last() {
        // If the cluster has not recovered, the checker `live` reports that.
        since = since.max(fault.recovered?);
    }
    let deadline = since + CATCHES_UP_WITHIN.as_micros() as Micros;
    let in_time = cache.snapshots.iter().filter(|(at, _)| *at <= deadline);
    let reached = in_time.map(|(_, snapshot)| snapshot.revision).max();
    (reached < Some(revision)).then(|| format!("had reached {reached:?} instead of revision {revision} at {deadline}"))
}

/// Returns the revision of the last write to the cached keys, and the time of its response.
fn last_acknowledged_write(record: &Record) -> Option<(u64, Micros)> {
    let writes = record.coordination.exchanges.iter().filter_map(|done| match (&done.invocation, &done.reply) {
        (Invocation::Txn(_, writes), Reply::Listed(true, revision, _)) => {
            writes.iter().any(|(key, _)| key.starts_with(ACCOUNTS)).then_some((*revision, done.ended))
        }
        _ => None,
    });
    writes.max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::{CoordinationBuilder, found};
    use crate::history::coordination::Snapshot;
    use crate::history::record::Injection;

    const BOTH: &[&str] = &["_t/0", "_t/2"];

    /// Revision 2 writes two keys, and revision 4 is about another prefix. Each snapshot has a time in seconds, a
    /// revision and keys.
    fn builder(snapshots: &[(u64, u64, &[&str])]) -> Record {
        let write = Invocation::Txn(Vec::new(), vec![("_t/0".into(), Some("a".into()))]);
        let mut record = CoordinationBuilder::default()
            .asked(1, write, Reply::Listed(true, 2, Vec::new()))
            .changed(1, 2, &[("_t/0", Some("a")), ("_t/2", Some("a"))])
            .changed(2, 4, &[("_l/a", Some(""))])
            .record;
        let snapshots = snapshots.iter().map(|&(at, revision, keys)| {
            let keys = keys.iter().map(|key| ((*key).to_owned(), found("a", 2))).collect();
            (at * 1_000_000, Snapshot { revision, keys })
        });
        record.coordination.caches.push(Cached { client: "a client".to_owned(), snapshots: snapshots.collect() });
        record
    }

    #[test]
    fn each_wrong_snapshot_is_found() {
        let violations = |snapshots| check(&builder(snapshots)).len();
        assert_eq!(violations(&[(0, 1, &[]), (1, 2, BOTH), (2, 4, BOTH)]), 0);
        assert_eq!(violations(&[(1, 2, &["_t/0"])]), 1, "half a revision");
        assert_eq!(violations(&[(1, 1, BOTH), (1, 2, BOTH)]), 1, "the keys are ahead of the revision");
        assert_eq!(violations(&[(1, 2, BOTH), (2, 4, &[])]), 1, "empty while it lists again");
        assert_eq!(violations(&[(1, 4, BOTH), (2, 2, BOTH)]), 1, "an older revision");
    }

    #[test]
    fn a_cache_that_stays_behind_is_found() {
        assert_eq!(check(&builder(&[])).len(), 1, "never ready");
        assert_eq!(check(&builder(&[(0, 1, &[])])).len(), 1, "stuck");
        let mut late = builder(&[(12, 2, BOTH)]);
        assert_eq!(check(&late).len(), 1, "late");
        let (fault, on, evidence) = Default::default();
        late.injections.push(Injection { fault, on, began: 0, ended: 0, recovered: Some(3_000_000), evidence });
        assert_eq!(check(&late), Vec::<String>::new(), "in time after a fault");
    }
}
