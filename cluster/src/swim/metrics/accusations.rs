//! Counts accusations by accuser and accused, along with their outcomes. This helps to find a member that wrongly
//! suspects all others, or a bad link.
//!
//! Only the most recently used pairs are kept. The counts of evicted pairs are added to one total, so the sums never
//! decrease.

use std::collections::BTreeMap;

use uuid::Uuid;

/// The maximum number of (accuser, accused) pairs that are tracked, enough for all pairs in a cluster of sixteen.
const PAIRS: usize = 256;

/// The results of accusations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verdicts {
    /// How often the member was accused.
    pub accused: u64,
    /// How often the accused member refuted the accusation.
    pub refuted: u64,
    /// How often the accused member was declared failed or left the cluster.
    pub upheld: u64,
}

/// One member's accusations of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accusations {
    /// The accuser.
    pub by: Uuid,
    /// The accused, which may be this member.
    pub of: Uuid,
    /// The results.
    pub verdicts: Verdicts,
}

#[derive(Debug, Clone, Copy, Default)]
struct PairCounts {
    verdicts: Verdicts,
    used: u64,
}

/// The accusations by pair.
#[derive(Debug, Default)]
pub(crate) struct AccusationLog {
    pairs: BTreeMap<(Uuid, Uuid), PairCounts>,
    uses: u64,
    /// The totals of the evicted pairs.
    others: Verdicts,
}

/// An event to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccusationEvent {
    Accused,
    Refuted,
    Upheld,
}

impl AccusationLog {
    pub(crate) fn note(&mut self, by: Uuid, of: Uuid, note: AccusationEvent) {
        if self.pairs.len() >= PAIRS && !self.pairs.contains_key(&(by, of)) {
            self.evict_least_recent_pair();
        }
        self.uses += 1;
        let line = self.pairs.entry((by, of)).or_default();
        line.used = self.uses;
        match note {
            AccusationEvent::Accused => line.verdicts.accused += 1,
            AccusationEvent::Refuted => line.verdicts.refuted += 1,
            AccusationEvent::Upheld => line.verdicts.upheld += 1,
        }
    }

    fn evict_least_recent_pair(&mut self) {
        let oldest = self.pairs.iter().min_by_key(|(_, line)| line.used).map(|(pair, _)| *pair);
        let Some(PairCounts { verdicts, .. }) = oldest.and_then(|pair| self.pairs.remove(&pair)) else { return };
        self.others.accused += verdicts.accused;
        self.others.refuted += verdicts.refuted;
        self.others.upheld += verdicts.upheld;
    }

    pub(crate) fn pairs(&self) -> Vec<Accusations> {
        self.pairs.iter().map(|(&(by, of), counts)| Accusations { by, of, verdicts: counts.verdicts }).collect()
    }

    pub(crate) const fn evicted_totals(&self) -> Verdicts {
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
        accusation_log.note(first, second, AccusationEvent::Accused);
        accusation_log.note(second, first, AccusationEvent::Accused);
        accusation_log.note(first, second, AccusationEvent::Refuted);
        for number in 10..10 + PAIRS as u128 - 1 {
            accusation_log.note(Uuid::from_u128(number), first, AccusationEvent::Upheld);
        }
        let pairs = accusation_log.pairs();
        assert_eq!(pairs.len(), PAIRS);
        let kept = pairs.iter().find(|line| line.by == first).expect("it was used last");
        assert_eq!(kept.verdicts, Verdicts { accused: 1, refuted: 1, upheld: 0 });
        assert_eq!(accusation_log.evicted_totals(), Verdicts { accused: 1, refuted: 0, upheld: 0 });
    }
}
