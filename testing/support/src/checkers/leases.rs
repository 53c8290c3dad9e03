//! A lease must live for its whole time after each request that granted or renewed it, and so must a key with a TTL.
//! Without further renewals, its key must be deleted soon after that. An outage of the cluster does not count
//! against a lease, because its client could not renew it.

use std::collections::BTreeMap;

use muster_api::lease::LeaseId;

use crate::history::coordination::{Exchange, Invocation, Message, QUEUE, Reply, TTL};
use crate::history::operation::Micros;
use crate::history::record::Record;

pub(super) const LIFE: Micros = TTL.as_micros() as Micros;
/// A lease may end this much late: a new leader starts its time again, and the watches need a moment.
const LATE: Micros = LIFE + 3_000_000;

/// The lease that a request was about, and whether the request started its time.
pub(super) fn lease_of(done: &Exchange) -> Option<(LeaseId, bool)> {
    match (&done.invocation, &done.reply) {
        (_, Reply::Granted(id) | Reply::Locked(_, id)) => Some((*id, true)),
        (Invocation::Renew(id), reply) => Some((*id, *reply == Reply::Done)),
        (Invocation::Attach(_, id), _) => id.map(|id| (id, false)),
        _ => None,
    }
}

/// The earliest end of a lease whose time began after `started`.
fn deadline(record: &Record, started: Micros) -> Micros {
    let usual = started + LIFE;
    let mut outages = record.minorities.iter().filter(|minority| minority.is_outage);
    let interrupting = outages.find(|outage| (started..usual).contains(&outage.began));
    usual + interrupting.map_or(0, |outage| outage.ended - outage.began)
}

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let exchanges = &record.coordination.exchanges;
    let history = record.coordination.history();
    let mut deleted = BTreeMap::new();
    let mut watched_until = 0;
    for (at, message) in record.coordination.watches.iter().flat_map(|watch| &watch.messages) {
        match message {
            Message::Event(change) if change.value.is_none() => {
                let first = deleted.entry(change.key.as_str()).or_insert(*at);
                *first = (*first).min(*at);
            }
            Message::Completed(revision) if *revision <= history.until => watched_until = watched_until.max(*at),
            _ => {}
        }
    }
    let mut by_lease = BTreeMap::<LeaseId, Vec<&Exchange>>::new();
    exchanges
        .iter()
        .filter_map(|done| Some((lease_of(done)?.0, done)))
        .for_each(|(id, done)| by_lease.entry(id).or_default().push(done));
    let mut wrong = Vec::new();
    for done in exchanges {
        let (key, uses) = match (&done.invocation, &done.reply) {
            (Invocation::Attach(key, Some(id)), _) => (key.clone(), by_lease[id].clone()),
            (Invocation::Attach(key, None), Reply::Done) => (key.clone(), vec![done]),
            (_, Reply::Locked(_, id)) => (format!("{QUEUE}{id}"), by_lease[id].clone()),
            _ => continue,
        };
        let is_released = |at| {
            exchanges.iter().any(|other| match (&other.invocation, &done.reply) {
                (Invocation::Unlock(unlocked), Reply::Locked(token, _)) => unlocked == token && other.began < at,
                _ => false,
            })
        };
        let started = uses
            .iter()
            .filter(|done| lease_of(done).is_none_or(|(_, starts)| starts))
            .map(|done| done.began)
            .max()
            .unwrap_or(0);
        let refused =
            uses.iter().filter(|done| done.reply == Reply::Gone && done.began > started).map(|done| done.ended);
        let seen = deleted.get(key.as_str()).copied();
        let earliest_end = if lease_of(done).is_some() { deadline(record, started) } else { started + LIFE };
        // The simulation's clock has whole milliseconds. Its recorder adds microseconds only to order the events.
        if let Some(ended) = refused.chain(seen.filter(|at| !is_released(*at))).min()
            && ended / 1_000 < earliest_end / 1_000
        {
            wrong.push(format!("the lease of {key} had ended at {ended}, although it had time until {earliest_end}"));
        }
        // Each fault may start its time again.
        let last = uses.iter().map(|done| done.ended).max().unwrap_or(0);
        let recovered = record.injections.iter().fold(last, |recovered, fault| {
            match fault.began < recovered.saturating_add(LIFE + LATE) {
                true => recovered.max(fault.recovered.unwrap_or(Micros::MAX)),
                false => recovered,
            }
        });
        let exists = matches!(done.reply, Reply::Done | Reply::Locked(..));
        if exists && seen.unwrap_or(watched_until) > recovered.saturating_add(LIFE + LATE) {
            wrong.push(format!("{key} was last renewed before {last}, and was deleted at {seen:?}"));
        }
    }
    wrong
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::CoordinationBuilder;
    use crate::history::record::{Injection, Minority};

    fn id() -> LeaseId {
        "1".parse().unwrap()
    }

    fn renewed(reply: Reply) -> CoordinationBuilder {
        let granted = CoordinationBuilder::default().asked(0, Invocation::Grant, Reply::Granted(id()));
        granted
            .asked(0, Invocation::Attach("_l/a".into(), Some(id())), Reply::Done)
            .changed(0, 2, &[("_l/a", Some(""))])
            .asked(1, Invocation::Renew(id()), reply)
    }

    fn deleted(builder: CoordinationBuilder, at: u64) -> usize {
        check(&builder.changed(at, 3, &[("_l/a", None)]).record).len()
    }

    #[test]
    fn an_early_end_is_found() {
        assert_eq!([deleted(renewed(Reply::Done), 3), deleted(renewed(Reply::Unknown(String::new())), 2)], [0; 2]);
        assert_eq!(deleted(renewed(Reply::Done), 2), 1, "the renewal was forgotten");
        assert_eq!(deleted(renewed(Reply::Gone), 3), 1, "a renewal in time was refused");
        let with_ttl = || CoordinationBuilder::default().asked(5, Invocation::Attach("_l/a".into(), None), Reply::Done);
        assert_eq!([deleted(with_ttl(), 6), deleted(with_ttl(), 7)], [1, 0]);
    }

    #[test]
    fn an_end_because_of_an_outage_is_found() {
        let interrupted = |is_outage| {
            let mut builder = renewed(Reply::Done);
            builder.record.minorities.push(Minority {
                began: 2_000_000,
                ended: 6_000_000,
                is_outage,
                claims: Vec::new(),
            });
            builder
        };
        assert_eq!([deleted(interrupted(true), 6), deleted(interrupted(true), 7)], [1, 0]);
        assert_eq!(deleted(interrupted(false), 6), 0, "the majority could take renewals");
    }

    #[test]
    fn a_late_end_is_found() {
        assert_eq!([deleted(renewed(Reply::Done), 8), deleted(renewed(Reply::Done), 9)], [0, 1]);
        assert_eq!(check(&renewed(Reply::Done).changed(9, 3, &[]).record).len(), 1, "never");
        let mut builder = renewed(Reply::Done);
        let (fault, on, evidence) = Default::default();
        builder.record.injections.push(Injection {
            fault,
            on,
            began: 0,
            ended: 0,
            recovered: Some(5_000_000),
            evidence,
        });
        assert_eq!([deleted(builder.clone(), 12), deleted(builder, 13)], [0, 1]);
    }
}
