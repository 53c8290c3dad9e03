//! How candidates are compared: by their log, then by priority, then by id.
//!
//! The log comes first because a candidate with a shorter log cannot win a majority vote.

use uuid::Uuid;

/// The term and index of a node's last log entry, compared in that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LastLogPosition {
    /// The term of the last entry.
    pub term: u64,
    /// The index of the last entry.
    pub index: u64,
}

/// A candidate's rank. The derived order compares the fields from top to bottom.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Rank {
    /// The term and index of the candidate's last log entry.
    pub last_log: LastLogPosition,
    /// The priority that the operator has configured for the candidate. Higher values win.
    pub priority: i32,
    /// The candidate's id, which breaks ties.
    pub id: Uuid,
}

impl Rank {
    /// The rank of a node with an empty log and the default priority.
    pub fn with_empty_log(id: Uuid) -> Self {
        Self { last_log: LastLogPosition::default(), priority: 0, id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rank(term: u64, index: u64, priority: i32, id: u128) -> Rank {
        Rank { last_log: LastLogPosition { term, index }, priority, id: Uuid::from_u128(id) }
    }

    #[test]
    fn ranks_compare_log_then_priority_then_id() {
        let ascending = [
            rank(1, 9, 9, 9),
            rank(2, 1, 0, 9),
            rank(2, 2, -1, 9),
            rank(2, 2, 0, 1),
            rank(2, 2, 0, 2),
            rank(2, 2, 1, 0),
        ];
        assert!(ascending.is_sorted());
        assert!(ascending.windows(2).all(|pair| pair[0] != pair[1]));
    }
}
