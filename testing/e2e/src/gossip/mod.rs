//! Gossip without a store. The benchmarks evaluate the events of simulated members in the same way.
//!
//! ```text
//! agents, each in a network namespace --lines--> real --> Seen --> detection, false positives
//! ```

pub mod agent;
pub mod real;

use std::collections::BTreeSet;
use std::time::Duration;

use muster_cluster::swim::{Lifeguard, Parameters};

/// Settings of all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settings {
    /// The preset for one data centre, five times as fast: the protocol period is 200 ms.
    Lifeguard,
    /// The same without Lifeguard: SWIM with suspicion.
    Plain,
}

impl Settings {
    /// The settings as parameters of the protocol.
    pub fn parameters(self) -> Parameters {
        let lifeguard = match self {
            Self::Lifeguard => Lifeguard::ALL,
            Self::Plain => Lifeguard::NONE,
        };
        Parameters {
            probe_interval: Duration::from_millis(200),
            probe_timeout: Duration::from_millis(80),
            probe_timeout_min: Duration::from_millis(10),
            gossip_interval: Duration::from_millis(40),
            exchange_interval: Duration::from_secs(6),
            exchange_timeout: Duration::from_secs(2),
            dead_probe_interval: Duration::from_secs(1),
            seed_interval: Duration::from_secs(3),
            lifeguard,
            ..Parameters::LAN
        }
    }

    /// Name in tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lifeguard => "Lifeguard",
            Self::Plain => "plain",
        }
    }
}

/// An event that one member reports about another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The member joined.
    Joined,
    /// The member did not answer.
    Suspected,
    /// The member refuted a suspicion.
    Refuted,
    /// The member was declared failed.
    Failed,
}

/// An event with its time and members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    /// Time since the start of the measurement.
    pub at: Duration,
    /// Number of the member that reports the event.
    pub by: usize,
    /// The event.
    pub what: EventKind,
    /// Number of the member concerned.
    pub subject: usize,
    /// Incarnation of the member concerned.
    pub life: u64,
}

/// How long the cluster took to detect the death of a member.
#[derive(Debug, Clone, Copy)]
pub struct Detection {
    /// Time until the first suspicion.
    pub suspected: Duration,
    /// Time until the first member declared it failed.
    pub failed: Duration,
    /// Time until all members had declared it failed.
    pub known: Duration,
}

/// How long `survivors` took to detect the death of `victim` at `since`; `None` while any of them has not.
///
/// Only the last event of each survivor counts. A member suspected before its death may be declared failed, return
/// because of a refutation that it sent just before it died, and be declared failed again. Counting the first
/// declaration would make the detection look too fast. A member restarted in between would also not be seen to join.
pub fn detection(seen: &[Seen], victim: usize, since: Duration, survivors: &BTreeSet<usize>) -> Option<Detection> {
    let of = || seen.iter().filter(|seen| seen.subject == victim && survivors.contains(&seen.by));
    let gave_up = |by: usize| {
        let last = of().filter(|seen| seen.by == by).max_by_key(|seen| seen.at)?;
        (last.what == EventKind::Failed && last.at >= since).then_some(last.at)
    };
    let all: Vec<Duration> = survivors.iter().map(|by| gave_up(*by)).collect::<Option<_>>()?;
    let failed = *all.iter().min()?;
    let known = *all.iter().max()?;
    let suspicions = of().filter(|seen| seen.what == EventKind::Suspected && seen.at >= since);
    // A failure may be reported without a previous suspicion. Then both times are the same.
    let suspected = suspicions.map(|seen| seen.at).min().unwrap_or(failed).min(failed);
    Some(Detection { suspected: suspected - since, failed: failed - since, known: known - since })
}

/// Number of false accusations while all members were alive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FalsePositives {
    /// Incarnations that were suspected.
    pub suspected: usize,
    /// Incarnations that were declared failed.
    pub failed: usize,
}

/// Counts false accusations from `since` on. Each incarnation counts once, however many members report it.
pub fn false_positives(seen: &[Seen], since: Duration) -> FalsePositives {
    let lives = |what: EventKind| -> usize {
        let hits = seen.iter().filter(|seen| seen.what == what && seen.at >= since);
        hits.map(|seen| (seen.subject, seen.life)).collect::<BTreeSet<_>>().len()
    };
    FalsePositives { suspected: lives(EventKind::Suspected), failed: lives(EventKind::Failed) }
}

/// When the last of `members` had seen all others, counting from `since`; `None` if one of them has not.
pub fn joined(seen: &[Seen], members: usize, since: Duration) -> Option<Duration> {
    let mut last = since;
    for by in 0..members {
        for subject in (0..members).filter(|subject| *subject != by) {
            let hit = |seen: &&Seen| {
                seen.what == EventKind::Joined && seen.by == by && seen.subject == subject && seen.at >= since
            };
            last = last.max(seen.iter().find(hit)?.at);
        }
    }
    Some(last - since)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_death_is_detected_when_it_is_the_last_event_of_all() {
        let survivors = BTreeSet::from([0, 1]);
        let word = |millis, by, what, life| Seen { at: Duration::from_millis(millis), by, what, subject: 2, life };
        let since = Duration::from_millis(1_000);
        let mut seen = vec![
            word(10, 0, EventKind::Joined, 1),
            word(10, 1, EventKind::Joined, 1),
            word(900, 0, EventKind::Suspected, 1),
            // The victim was killed at 1,000, after it had refuted this. Member 1 receives the refutation at 1,500.
            word(1_400, 0, EventKind::Failed, 1),
            word(1_410, 1, EventKind::Failed, 1),
            word(1_500, 1, EventKind::Joined, 2),
        ];
        assert!(detection(&seen, 2, since, &survivors).is_none(), "member 1 considers it alive");
        seen.extend([word(2_400, 1, EventKind::Suspected, 2), word(3_000, 1, EventKind::Failed, 2)]);
        let death = detection(&seen, 2, since, &survivors).unwrap();
        assert_eq!((death.failed.as_millis(), death.known.as_millis()), (400, 2_000));
        assert!(detection(&seen[..4], 2, since, &survivors).is_none(), "member 1 has not reported it");
    }
}
