//! A lock must have one holder at a time. A client holds it from the response until it begins to release it, or until
//! its lease may have ended. A library that renews the lease is taken at its word about that time. Later holders must
//! have higher tokens, so the tokens that holders write to a key never fall.

use super::leases::{LIFE, lease_of};
use crate::history::coordination::{FENCED, Invocation, Reply};
use crate::history::record::Record;

/// Returns the violations in a record.
pub fn check(record: &Record) -> Vec<String> {
    let exchanges = &record.coordination.exchanges;
    let mut held = Vec::new();
    for done in exchanges {
        let Reply::Locked(token, lease) = done.reply else { continue };
        let started =
            exchanges.iter().filter(|other| lease_of(other) == Some((lease, true))).map(|other| other.began).max();
        let released =
            exchanges.iter().filter(|other| other.invocation == Invocation::Unlock(token)).map(|other| other.began);
        let promised = exchanges.iter().filter_map(|other| match other.reply {
            Reply::Remaining(time) if time > 0 && other.invocation == Invocation::Renew(lease) => {
                Some(other.began + time)
            }
            _ => None,
        });
        let expires = promised.chain(started.map(|started| started + LIFE)).max();
        let until = released.chain(expires).min().unwrap_or(0);
        // A response may arrive after its lease has ended.
        held.extend((done.ended < until).then_some((done.ended, until, token)));
    }
    held.sort_unstable();
    let clash = |pair: &[(u64, u64, u64)]| {
        let (from, until, token) = pair[0];
        let (next_from, _, next) = pair[1];
        (next_from < until || next <= token)
            .then(|| format!("token {token} held the lock from {from} to {until}, and token {next} from {next_from}"))
    };
    let history = record.coordination.history();
    let fenced = history.changes.values().flatten().filter(|change| change.key == FENCED);
    let tokens: Vec<u64> = fenced.filter_map(|change| change.value.as_ref()?.parse().ok()).collect();
    let fell = tokens
        .windows(2)
        .filter(|pair| pair[1] < pair[0])
        .map(|pair| format!("token {} wrote after token {}", pair[1], pair[0]));
    held.windows(2).filter_map(clash).chain(fell).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::builder::CoordinationBuilder;

    fn locked(builder: CoordinationBuilder, at: u64, token: u64) -> CoordinationBuilder {
        builder.asked(at, Invocation::Lock, Reply::Locked(token, token.to_string().parse().unwrap()))
    }

    #[test]
    fn two_holders_and_falling_tokens_are_found() {
        let first = || locked(CoordinationBuilder::default(), 0, 5);
        let violations = |builder: CoordinationBuilder| check(&builder.record).len();
        assert_eq!(violations(locked(first(), 2, 6)), 0, "the lease may have ended");
        assert_eq!(violations(locked(first().asked(1, Invocation::Unlock(5), Reply::Done), 1, 6)), 0);
        assert_eq!(violations(locked(first(), 1, 6)), 1, "two holders");
        assert_eq!(
            violations(locked(first().asked(1, Invocation::Renew("5".parse().unwrap()), Reply::Done), 2, 6)),
            1,
            "renewed"
        );
        let promised = |time| first().asked(2, Invocation::Renew("5".parse().unwrap()), Reply::Remaining(time));
        assert_eq!(violations(locked(promised(1_000_000), 3, 6)), 0);
        assert_eq!(violations(locked(promised(1_500_000), 3, 6)), 1, "the library did not report the loss");
        assert_eq!(violations(locked(first(), 2, 4)), 1, "a lower token");
        assert_eq!(violations(first().changed(1, 7, &[(FENCED, Some("6"))]).changed(1, 8, &[(FENCED, Some("5"))])), 1);
    }
}
