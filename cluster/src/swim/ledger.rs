//! Which members accused which, and with what result. It helps to find a member that wrongly suspects all others, or
//! a bad link.
//!
//! The latest pairs are kept. The counts of earlier pairs go into one sum, so totals never fall.

use std::collections::BTreeMap;

use uuid::Uuid;

/// The largest number of pairs: all of a cluster of sixteen members.
const PAIRS: usize = 256;

/// The results of accusations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verdicts {
    /// How often the member was accused.
    pub accused: u64,
    /// How often it refuted, so the accuser was wrong.
    pub refuted: u64,
    /// How often it was declared failed, or left.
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
struct Line {
    verdicts: Verdicts,
    used: u64,
}

/// The accusations by pair.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    lines: BTreeMap<(Uuid, Uuid), Line>,
    uses: u64,
    /// The sums of the deleted lines.
    others: Verdicts,
}

/// An event to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Note {
    Accused,
    Refuted,
    Upheld,
}

impl Ledger {
    pub(super) fn note(&mut self, by: Uuid, of: Uuid, note: Note) {
        if self.lines.len() >= PAIRS && !self.lines.contains_key(&(by, of)) {
            self.make_room();
        }
        self.uses += 1;
        let line = self.lines.entry((by, of)).or_default();
        line.used = self.uses;
        match note {
            Note::Accused => line.verdicts.accused += 1,
            Note::Refuted => line.verdicts.refuted += 1,
            Note::Upheld => line.verdicts.upheld += 1,
        }
    }

    fn make_room(&mut self) {
        let oldest = self.lines.iter().min_by_key(|(_, line)| line.used).map(|(pair, _)| *pair);
        let Some(Line { verdicts, .. }) = oldest.and_then(|pair| self.lines.remove(&pair)) else { return };
        self.others.accused += verdicts.accused;
        self.others.refuted += verdicts.refuted;
        self.others.upheld += verdicts.upheld;
    }

    pub(super) fn lines(&self) -> Vec<Accusations> {
        let line = |(&(by, of), line): (&(Uuid, Uuid), &Line)| Accusations { by, of, verdicts: line.verdicts };
        self.lines.iter().map(line).collect()
    }

    pub(super) const fn others(&self) -> Verdicts {
        self.others
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_pair_is_dropped_but_stays_in_the_sum() {
        let mut ledger = Ledger::default();
        let first = Uuid::from_u128(1);
        let second = Uuid::from_u128(2);
        ledger.note(first, second, Note::Accused);
        ledger.note(second, first, Note::Accused);
        ledger.note(first, second, Note::Refuted);
        for number in 10..10 + PAIRS as u128 - 1 {
            ledger.note(Uuid::from_u128(number), first, Note::Upheld);
        }
        let lines = ledger.lines();
        assert_eq!(lines.len(), PAIRS);
        let kept = lines.iter().find(|line| line.by == first).expect("it was used last");
        assert_eq!(kept.verdicts, Verdicts { accused: 1, refuted: 1, upheld: 0 });
        assert_eq!(ledger.others(), Verdicts { accused: 1, refuted: 0, upheld: 0 });
    }
}
