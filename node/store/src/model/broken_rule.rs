//! Deliberate bugs, which prove that the checkers of the simulation can detect them.

use std::cell::Cell;

thread_local! {
    static BROKEN: Cell<Option<BrokenRule>> = const { Cell::new(None) };
}

/// A defect that a test must notice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokenRule {
    /// A read skips read repair: it does not write its result back to the owners that lack the record.
    NoWriteBack,
    /// A new owner copies a slot from one owner instead of a majority.
    FillsFromOne,
    /// An owner removes all tombstones, without waiting for the horizon.
    NoHorizon,
    /// An owner accepts a delayed copy of a record that is older than the tombstone horizon.
    TakesLateCopies,
    /// The leader begins a move without checking that a quorum of the next owners can serve the slot.
    MovesToLaggingNodes,
    /// The leader waits no longer for the progress report of a slow node than for that of a silent one.
    DropsSlowReports,
    /// The leader refuses a rebuild whenever the ring needs the node, even if its ring files are intact.
    IntactFilesCountAsLost,
    /// The leader takes a timeline of the archive that it first saw half-created for abandoned.
    IgnoresHalfCreatedTimelines,
    /// After a restart of all nodes, the term does not jump.
    ReusesTerms,
    /// Like [`Self::ReusesTerms`], and a node also follows a leader that contradicts its committed entries.
    TrustsEveryLeader,
    /// A node compares no landmarks, and follows the leader of the next term without a comparison.
    TrustsNextTerm,
    /// A node ignores what its peers have seen of its ring files.
    TrustsOldRingFiles,
    /// A node hands off ring files that are behind the tombstone horizon.
    IgnoresAgeOfRingFiles,
    /// An owner ignores the tokens of writes to the ring, and so takes an attempt of a forgotten write for a new one.
    TrustsLateAttempts,
    /// No node checks its links, so health follows from heartbeats and probes alone.
    ChecksNoLinks,
}

impl BrokenRule {
    /// Runs a scenario in which every node on this thread has the defect.
    pub fn run_with_defect<T>(self, scene: impl FnOnce() -> T) -> T {
        BROKEN.set(Some(self));
        let result = scene();
        BROKEN.set(None);
        result
    }

    /// Returns whether the simulation has broken this rule.
    pub fn is_active(self) -> bool {
        BROKEN.get() == Some(self)
    }

    /// Returns `wrong` if the nodes have this defect, and `right` otherwise.
    pub fn pick_right_or_wrong<T>(self, right: T, wrong: T) -> T {
        if self.is_active() { wrong } else { right }
    }
}
