//! Deliberate defects, which show that the checkers work.

use super::operation::{Call, Freshness, Micros};

/// A deliberate defect in the clients, the disks or the operation of the cluster. It simulates a defect of the server
/// that the checkers must find, which shows that they work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Control {
    /// Sends linearizable reads as local ones, like a server that skips the read index, and reads of the ring to a
    /// single owner.
    StaleReads,
    /// Sends each retry as a new write, like a server that applies retries again.
    TwiceApplied,
    /// Like `TwiceApplied`, but the client reports the first response, so that only the data reveals the defect.
    TwiceUnreported,
    /// Disks ignore syncs but report success, like a server that skips the fsync. A power failure reveals it.
    Unsynced,
    /// A disconnected node is recovered as the only survivor, and continues alone while the majority does so too. This
    /// simulates a server that accepts any group of nodes that see each other as a majority.
    Minority,
}

impl Control {
    /// Finds a control by name.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "stale-reads" => Some(Self::StaleReads),
            "twice-applied" => Some(Self::TwiceApplied),
            "twice-unsaid" => Some(Self::TwiceUnreported),
            "unsynced" => Some(Self::Unsynced),
            "minority" => Some(Self::Minority),
            _ => None,
        }
    }

    /// Whether a report of this checker proves that the control was found.
    pub fn is_found_by(self, checker: &str) -> bool {
        match self {
            Self::StaleReads | Self::Minority => matches!(checker, "order" | "linearizable"),
            Self::TwiceApplied | Self::TwiceUnreported => matches!(checker, "once" | "linearizable"),
            Self::Unsynced => matches!(checker, "order" | "durable" | "linearizable"),
        }
    }

    /// Replaces a call that began at `began` by a defective one.
    pub fn apply_defect(self, call: &Call, behind: usize, began: Micros) -> Call {
        let mut bent = call.clone();
        match (self, &mut bent) {
            (Self::StaleReads, Call::Get { freshness, .. } | Call::List { freshness, .. }) => {
                *freshness = Freshness::Local;
            }
            (
                Self::TwiceApplied | Self::TwiceUnreported,
                Call::Put { again: Some(again), .. }
                | Call::Delete { again: Some(again), .. }
                | Call::DeletePrefix { again: Some(again), .. },
            ) => {
                again.push_str(&format!("-{behind}-{began}"));
            }
            (_, _) => {}
        }
        bent
    }
}
