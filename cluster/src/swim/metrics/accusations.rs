//! Counts how often each member has suspected each other member (an *accusation*), and how those suspicions ended. This
//! helps to find a member that wrongly suspects all others, or a bad link.
//!
//! Only the most recently used pairs are kept. The counts of evicted pairs are added to one total, so the sums never
//! decrease.

use std::collections::BTreeMap;

use uuid::Uuid;

/// The maximum number of (accuser, accused) pairs that are tracked, enough for all pairs in a cluster of sixteen.
const MAX_PAIRS: usize = 256;

/// The number of accusations against a member, and of each outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AccusationCounts {
    /// How often the member was accused.
    pub accused: u64,
    /// How often the accused member refuted the accusation.
    pub refuted: u64,
    /// How often the accused member was declared failed or left the cluster.
    pub upheld: u64,
}

/// The accusations that one member has made against another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accusations {
    /// The accuser.
    pub by: Uuid,
    /// The accused, which may be this member.
    pub of: Uuid,
    /// The number of accusations, and of each outcome.
    pub counts: AccusationCounts,
}

#[derive(Debug, Clone, Copy, Default)]
struct PairCounts {
    counts: AccusationCounts,
    used: u64,
}

/// The accusation counts for each (accuser, accused) pair.
#[derive(Debug, Default)]
pub(crate) struct AccusationLog {
    pairs: BTreeMap<(Uuid, Uuid), PairCounts>,
    uses: u64,
    /// The totals of the evicted pairs.
    others: AccusationCounts,
}

/// What happened to a suspicion: it was raised, the suspect refuted it, or the suspect failed or left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccusationEvent {
    Accused,
    Refuted,
    Upheld,
}

impl AccusationLog {
    pub(crate) fn record(&mut self, by: Uuid, of: Uuid, note: AccusationEvent) {
        if self.pairs.len() >= MAX_PAIRS && !self.pairs.contains_key(&(by, of)) {
            self.evict_least_recent_pair();
        }
        self.uses += 1;
        let line = self.pairs.entry((by, of)).or_default();
        line.used = self.uses;
        match note {
            AccusationEvent::Accused => line.counts.accused += 1,
            AccusationEvent::Refuted => line.counts.refuted += 1,
            AccusationEvent::Upheld => line.counts.upheld += 1,
        }
    }

    fn evict_least_recent_pair(&mut self) {
        let oldest = self.pairs.iter().min_by_key(|(_, line)| line.used).map(|(pair, _)| *pair);
        let Some(PairCounts { counts: verdicts, .. }) = oldest.and_then(|pair| self.pairs.remove(&pair)) else {
            return;
        };
        self.others.accused += verdicts.accused;
        self.others.refuted += verdicts.refuted;
        self.others.upheld += verdicts.upheld;
    }

    pub(crate) fn counts_by_pair(&self) -> Vec<Accusations> {
        self.pairs.iter().map(|(&(by, of), pair)| Accusations { by, of, counts: pair.counts }).collect()
    }

    pub(crate) const fn evicted_totals(&self) -> AccusationCounts {
        self.others
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_pair_is_dropped_but_stays_in_the_sum() {
        let mut accusation_log = AccusationLog::default();
        let first = Uuid::from_u128(1);
        let second = Uuid::from_u128(2);
        accusation_log.record(first, second, AccusationEvent::Accused);
        accusation_log.record(second, first, AccusationEvent::Accused);
        accusation_log.record(first, second, AccusationEvent::Refuted);
        for number in 10..10 + MAX_PAIRS as u128 - 1 {
            accusation_log.record(Uuid::from_u128(number), first, AccusationEvent::Upheld);
        }
        let pairs = accusation_log.counts_by_pair();
        assert_eq!(pairs.len(), MAX_PAIRS);
        let kept = pairs.iter().find(|line| line.by == first).expect("it was used last");
        assert_eq!(kept.counts, AccusationCounts { accused: 1, refuted: 1, upheld: 0 });
        assert_eq!(accusation_log.evicted_totals(), AccusationCounts { accused: 1, refuted: 0, upheld: 0 });
    }
}
