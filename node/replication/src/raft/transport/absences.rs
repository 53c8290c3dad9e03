//! Decides whether to retain the log for nodes that are down. Every node retains the log, because any node may become
//! the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

/// How long the log is retained for a node that is down. After that, the node is unlikely to return.
const MAX_ABSENCE: Duration = Duration::from_secs(15 * 60);
/// How long the log is still retained after a node returns. Within this time, the leader learns which entries the node
/// lacks.
const RETENTION_AFTER_RETURN: Duration = Duration::from_secs(30);

/// The nodes that are down, or have just returned.
#[derive(Debug, Default)]
pub(super) struct Absences(BTreeMap<Uuid, Absence>);

#[derive(Debug)]
struct Absence {
    since: Instant,
    returned: Option<Instant>,
    /// The index of the last purged log entry at the time the node went down. If the log is purged any further, the
    /// node needs a snapshot anyway, so the log is no longer retained for it.
    purged: u64,
}

impl Absences {
    /// Records which nodes have gone down or returned. `members` says whether each member that gossip knows is alive. A
    /// node that was down and that gossip has since forgotten still counts as down.
    pub(super) fn update_from_gossip(&mut self, members: &BTreeMap<Uuid, bool>, purged: u64, now: Instant) {
        for (id, is_alive) in members {
            if !is_alive {
                self.0.entry(*id).or_insert(Absence { since: now, returned: None, purged }).returned = None;
            } else if let Some(absence) = self.0.get_mut(id) {
                absence.returned.get_or_insert(now);
            }
        }
        self.0.retain(|id, absence| match absence.returned {
            Some(returned) => now - returned < RETENTION_AFTER_RETURN,
            None => members.contains_key(id) || now - absence.since < MAX_ABSENCE,
        });
    }

    /// Returns the nodes that may still catch up from the log.
    pub(super) fn nodes_needing_log(&self, purged: u64, now: Instant) -> impl Iterator<Item = Uuid> {
        let is_awaited = move |absence: &Absence| absence.purged == purged && now - absence.since < MAX_ABSENCE;
        self.0.iter().filter(move |(_, absence)| is_awaited(absence)).map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has the minute, what gossip says, and the purged index.
    fn awaited<const N: usize>(steps: [(u64, Option<bool>, u64); N]) -> [usize; N] {
        let start = Instant::now();
        let mut absences = Absences::default();
        steps.map(|(minute, is_alive, purged)| {
            let now = start + Duration::from_secs(60 * minute);
            absences.update_from_gossip(
                &is_alive.map(|is_alive| (Uuid::nil(), is_alive)).into_iter().collect(),
                purged,
                now,
            );
            absences.nodes_needing_log(purged, now).count()
        })
    }

    #[test]
    fn the_log_is_kept_while_that_can_save_a_snapshot() {
        let [away, back, forgotten] = [Some(false), Some(true), None];
        assert_eq!(
            awaited([(0, back, 1), (1, away, 2), (6, forgotten, 2), (7, back, 2), (8, back, 2)]),
            [0, 1, 1, 1, 0]
        );
        assert_eq!(awaited([(0, away, 1), (15, away, 1), (16, away, 1)]), [1, 0, 0]);
        assert_eq!(awaited([(0, away, 1), (1, away, 2)]), [1, 0]);
    }
}
