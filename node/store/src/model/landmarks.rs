//! Landmarks: the first entries of each term, which identify a log by its content even after it was purged.
//!
//! ```text
//!   n1   1:empty 1:run 7f  a  b | 2:empty 2:run c4  left
//!   n2   1:empty 1:run 7f  a  b | 2:empty 2:run 19  right      term 2 was used twice, after a disk was rolled back
//! ```
//!
//! Raft assumes that two entries with the same term and index are equal, and that so are all entries before them. A
//! rolled-back disk breaks that assumption. So a leader's first write names the *run id* of its process, which is random.
//! Each entry of a term up to that write is a landmark. A process leads a term only once, so two logs with the same
//! landmarks also agree on the rest of the term, as far as both have it.
//!
//! - The landmarks are a function of the log, and are part of the replicated state.
//! - They begin with the first entry of the log, and only the latest ones are kept.

use serde::{Deserialize, Serialize};

use super::Position;

/// The most landmarks that are kept. A term usually has two.
const MAX_LANDMARKS: usize = 512;

/// What distinguishes an entry from others at the same position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Fingerprint {
    /// The run id of the leader that has appended the entry.
    RunId(u64),
    /// The checksum of an entry without a run id.
    Checksum(u64),
}

/// The latest landmarks of a log, in its order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Landmarks(Vec<(Position, Fingerprint)>);

impl Landmarks {
    /// Whether `term` is the last term and has its run id, so that its remaining entries are no landmarks.
    pub fn has_identified(&self, term: u64) -> bool {
        matches!(self.0.last(), Some((last, Fingerprint::RunId(_))) if last.term == term)
    }

    /// Handles the next entry of the log. Returns whether it is a landmark.
    pub fn record_entry(&mut self, position: Position, run_id: Option<u64>, checksum: impl FnOnce() -> u64) -> bool {
        if self.has_identified(position.term) {
            return false;
        }
        if self.0.len() >= MAX_LANDMARKS {
            self.0.remove(0);
        }
        self.0.push((position, run_id.map_or_else(|| Fingerprint::Checksum(checksum()), Fingerprint::RunId)));
        true
    }

    /// Returns the entries that the log is known to contain: the landmarks, and the last entry of each finished term.
    pub fn known_entries(&self) -> Vec<Position> {
        let mut known: Vec<Position> = Vec::new();
        for (position, _) in &self.0 {
            if let Some(&Position { term, .. }) = known.last() {
                known.push(Position { term, index: position.index.saturating_sub(1) });
            }
            known.push(*position);
        }
        known
    }

    /// Returns an entry at which two logs differ, although they share its term or a later term. Only a rollback can cause
    /// that, and Raft would not notice it.
    pub fn find_fork(&self, other: &Self) -> Option<Position> {
        let shares_term = |(own, _): &(Position, _)| {
            let (theirs, _) = other.0.iter().rfind(|(theirs, _)| theirs.term == own.term)?;
            Some(own.index.min(theirs.index))
        };
        let last = self.0.iter().rev().find_map(shares_term)?;
        let first = self.0.first()?.0.index.max(other.0.first()?.0.index);
        let find_unmatched = |one: &Self, other: &Self| {
            let mut comparable = one.0.iter().filter(|(position, _)| (first..=last).contains(&position.index));
            comparable.find(|landmark| !other.0.contains(landmark)).map(|(position, _)| *position)
        };
        find_unmatched(self, other).or_else(|| find_unmatched(other, self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is an entry: its term, and then a capital letter for a run id or any other character for its content.
    fn parse(log: &str) -> Landmarks {
        let mut landmarks = Landmarks::default();
        for (index, word) in (0..).zip(log.split_whitespace()) {
            let (term, content) = word.split_at(word.len() - 1);
            let content = content.as_bytes()[0];
            let run_id = content.is_ascii_uppercase().then_some(content.into());
            landmarks.record_entry(Position { term: term.parse().unwrap(), index }, run_id, || content.into());
        }
        landmarks
    }

    #[test]
    fn only_a_term_that_was_used_twice_is_a_fork() {
        for (case, one, other, is_fork) in [
            ("a follower that lags", "1A 1x", "1A 1x 1y 2- 2B", false),
            ("a follower that lacks the run id", "1A 2-", "1A 2- 2B 2B", false),
            ("entries that Raft replaces", "1A 1x 2- 2B", "1A 3- 3C", false),
            ("entries before the first run id", "1x 2- 2y", "1x 2- 2z 2B", true),
            ("another run id", "1A 2- 2B", "1A 2- 2C", true),
            ("a later term on one side", "1A 2- 2B", "1A 2- 2C 3- 3D", true),
            ("the same empty entry after the fork", "1A 2- 2B 3-", "1A 2- 2C 3-", true),
            ("another beginning of the term", "1A 2- 2B 2x", "1A 1x 1y 2-", true),
            ("another term before the shared one", "1A 2- 4-", "1A 3- 4-", true),
            ("another membership before the run id", "1A 2- 2m", "1A 2- 2n", true),
        ] {
            assert_eq!(parse(one).find_fork(&parse(other)).is_some(), is_fork, "{case}");
            assert_eq!(parse(other).find_fork(&parse(one)).is_some(), is_fork, "{case}, reversed");
        }
    }

    #[test]
    fn forgotten_landmarks_prove_nothing() {
        let log = |terms| parse(&String::from_iter((1..=terms).map(|term| format!("{term}- {term}A {term}x "))));
        let leader = log(MAX_LANDMARKS);
        assert_eq!(leader.0.len(), MAX_LANDMARKS);
        for terms in [1, MAX_LANDMARKS / 2, MAX_LANDMARKS / 2 + 1, MAX_LANDMARKS - 1] {
            assert_eq!(log(terms).find_fork(&leader), None);
        }
    }

    #[test]
    fn the_end_of_each_term_is_known() {
        let known = parse("1A 1x 1y 3-").known_entries();
        assert_eq!(known, [(1, 0), (1, 2), (3, 3)].map(|(term, index)| Position { term, index }));
    }
}
