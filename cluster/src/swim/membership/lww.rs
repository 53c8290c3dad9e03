//! The replicated data: a last-writer-wins element set of members.
//!
//! - Only a member itself can add an *incarnation* of itself, with a new timestamp.
//! - A *suspicion* is about one incarnation and all earlier ones.
//! - A *removal* ends one incarnation and all earlier ones. So an old accusation has no effect on a newer
//!   incarnation, and no other member can bring a dead member back.
//!
//! Merging is commutative, associative and idempotent, and reads no clock. [`state_takes_precedence`] defines the
//! precedence between states.
//!
//! Expired tombstones are deleted by `membership`, and implausible timestamps are rejected by `wire`.

use std::net::SocketAddr;
use std::sync::Arc;

use super::hlc::HlcTimestamp;
use super::member::MemberState;
use crate::swim::wire::{Statement, VersionRange};

/// What a member announces about itself under one timestamp. If two incarnations have the same timestamp, which a
/// correct member never causes, the derived ordering breaks the tie.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Incarnation {
    pub(crate) timestamp: HlcTimestamp,
    /// The random number that the member picks each time it starts.
    pub(crate) boot: u64,
    pub(crate) address: SocketAddr,
    pub(crate) versions: VersionRange,
    /// Boxed to save memory, because thousands of incarnations are kept.
    pub(crate) metadata: Box<[u8]>,
}

/// Why an incarnation ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RemovalReason {
    /// The member did not refute a suspicion in time.
    Failed,
    /// The member left.
    Left,
}

impl RemovalReason {
    pub(crate) const fn to_member_state(self) -> MemberState {
        match self {
            Self::Failed => MemberState::Failed,
            Self::Left => MemberState::Left,
        }
    }
}

/// A record that an incarnation has ended, because the member failed or left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Removal {
    /// The timestamp of the incarnation.
    pub(crate) timestamp: HlcTimestamp,
    pub(crate) reason: RemovalReason,
}

/// Everything that is known about one member. The suspicion and removal data is boxed to keep a row at 16 bytes,
/// because most members have neither.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Row {
    /// The latest incarnation.
    pub(crate) incarnation: Option<Arc<Incarnation>>,
    accusations: Option<Box<Accusations>>,
}

/// What other members have claimed about a member: that it is suspected, or that it has been removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Accusations {
    /// The timestamp of the latest incarnation that was suspected.
    suspected: Option<HlcTimestamp>,
    /// The latest removal, which records that an incarnation failed or left.
    removal: Option<Removal>,
}

/// Whether the received state `theirs` takes precedence over the local state `mine` for the same incarnation.
///
/// This is the order of SWIM, section 4.2, with one more state: a member that left is not reported as failed.
pub(crate) fn state_takes_precedence(theirs: MemberState, mine: MemberState) -> bool {
    use MemberState::{Alive, Failed, Left, Suspect};
    match (mine, theirs) {
        (Alive, Alive) => false,
        (Alive, Suspect | Failed | Left) => true,
        (Suspect, Alive | Suspect) => false,
        (Suspect, Failed | Left) => true,
        (Failed, Alive | Suspect | Failed) => false,
        (Failed, Left) => true,
        (Left, Alive | Suspect | Failed | Left) => false,
    }
}

impl Row {
    /// Returns the timestamp of the latest incarnation that was suspected.
    fn last_suspected_timestamp(&self) -> Option<HlcTimestamp> {
        self.accusations.as_ref()?.suspected
    }

    /// Returns the latest removal, even if the member has since returned with a newer incarnation.
    pub(crate) fn removal(&self) -> Option<Removal> {
        self.accusations.as_ref()?.removal
    }

    /// Deletes the removal. Returns whether there was one.
    pub(crate) fn clear_removal(&mut self) -> bool {
        let Some(accusations) = &mut self.accusations else { return false };
        let removed = accusations.removal.take().is_some();
        if accusations.suspected.is_none() {
            self.accusations = None;
        }
        removed
    }

    /// Whether a statement would change the row.
    pub(crate) fn is_new_information(&self, statement: &Statement) -> bool {
        match statement {
            Statement::Alive { incarnation, .. } => self.is_newer_incarnation(incarnation),
            Statement::Suspect { timestamp, .. } => self.is_newer_suspicion(*timestamp),
            Statement::Removed { removal, .. } => self.is_newer_removal(*removal),
        }
    }

    fn is_newer_incarnation(&self, incarnation: &Incarnation) -> bool {
        self.incarnation.as_ref().is_none_or(|mine| *incarnation > **mine)
    }

    fn is_newer_suspicion(&self, timestamp: HlcTimestamp) -> bool {
        self.last_suspected_timestamp().is_none_or(|mine| timestamp > mine)
    }

    fn is_newer_removal(&self, removal: Removal) -> bool {
        self.removal().is_none_or(|mine| {
            removal.timestamp > mine.timestamp
                || (removal.timestamp == mine.timestamp
                    && state_takes_precedence(removal.reason.to_member_state(), mine.reason.to_member_state()))
        })
    }

    /// Adds an incarnation. Returns whether the row changed.
    pub(crate) fn merge_incarnation(&mut self, incarnation: Arc<Incarnation>) -> bool {
        let newer = self.is_newer_incarnation(&incarnation);
        if newer {
            self.incarnation = Some(incarnation);
        }
        newer
    }

    /// Adds a suspicion. Returns whether the row changed.
    pub(crate) fn merge_suspicion(&mut self, timestamp: HlcTimestamp) -> bool {
        let newer = self.is_newer_suspicion(timestamp);
        if newer {
            self.accusations.get_or_insert_default().suspected = Some(timestamp);
        }
        newer
    }

    /// Adds a removal. Returns whether the row changed.
    pub(crate) fn merge_removal(&mut self, removal: Removal) -> bool {
        let newer = self.is_newer_removal(removal);
        if newer {
            self.accusations.get_or_insert_default().removal = Some(removal);
        }
        newer
    }

    /// Merges another row of the same member. Returns whether this one changed.
    #[cfg(test)]
    pub(crate) fn merge(&mut self, theirs: &Self) -> bool {
        let added = theirs.incarnation.clone().is_some_and(|incarnation| self.merge_incarnation(incarnation));
        let suspected = theirs.last_suspected_timestamp().is_some_and(|timestamp| self.merge_suspicion(timestamp));
        let removed = theirs.removal().is_some_and(|removal| self.merge_removal(removal));
        added || suspected || removed
    }

    /// The state of the latest incarnation, if one is known.
    pub(crate) fn state(&self) -> Option<MemberState> {
        let incarnation = self.incarnation.as_ref()?;
        // A suspicion or removal also applies if it names a newer incarnation than we know, whose `Alive` statement has
        // not arrived yet.
        let mut state = MemberState::Alive;
        if self.last_suspected_timestamp().is_some_and(|timestamp| timestamp >= incarnation.timestamp) {
            state = MemberState::Suspect;
        }
        if let Some(removal) = self.current_removal()
            && state_takes_precedence(removal.reason.to_member_state(), state)
        {
            state = removal.reason.to_member_state();
        }
        Some(state)
    }

    /// Returns the timestamp of the suspected incarnation, if the member is currently suspected.
    pub(crate) fn active_suspicion(&self) -> Option<HlcTimestamp> {
        if self.state() == Some(MemberState::Suspect) { self.last_suspected_timestamp() } else { None }
    }

    /// Returns the member's removal, unless the member has since returned with a newer incarnation.
    pub(crate) fn current_removal(&self) -> Option<Removal> {
        self.removal().filter(|removal| {
            self.incarnation.as_ref().is_none_or(|incarnation| removal.timestamp >= incarnation.timestamp)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lives() -> impl Strategy<Value = Incarnation> {
        (0..6_u64, 0..2_u64, 1..3_u16).prop_map(|(timestamp, boot, port)| Incarnation {
            timestamp: HlcTimestamp::from_bits(timestamp),
            boot,
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            versions: VersionRange { min: 1, max: 1 },
            metadata: Box::default(),
        })
    }

    fn removals() -> impl Strategy<Value = Removal> {
        (0..6_u64, any::<bool>()).prop_map(|(timestamp, left)| Removal {
            timestamp: HlcTimestamp::from_bits(timestamp),
            reason: if left { RemovalReason::Left } else { RemovalReason::Failed },
        })
    }

    fn rows() -> impl Strategy<Value = Row> {
        (prop::option::of(lives()), prop::option::of(0..6_u64), prop::option::of(removals())).prop_map(
            |(incarnation, suspected, removal)| {
                let suspected = suspected.map(HlcTimestamp::from_bits);
                let accusations =
                    (suspected.is_some() || removal.is_some()).then(|| Box::new(Accusations { suspected, removal }));
                Row { incarnation: incarnation.map(Arc::new), accusations }
            },
        )
    }

    fn merged(a: &Row, b: &Row) -> Row {
        let mut out = a.clone();
        out.merge(b);
        out
    }

    proptest! {
        #[test]
        fn commutative(a in rows(), b in rows()) {
            prop_assert_eq!(merged(&a, &b), merged(&b, &a));
        }

        #[test]
        fn associative(a in rows(), b in rows(), c in rows()) {
            prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
        }

        #[test]
        fn idempotent(a in rows(), b in rows()) {
            let once = merged(&a, &b);
            let mut twice = once.clone();
            prop_assert!(!twice.merge(&b), "reported a change");
            prop_assert_eq!(twice, once);
        }

        #[test]
        fn merge_reports_changes(a in rows(), b in rows()) {
            let mut out = a.clone();
            prop_assert_eq!(out.merge(&b), out != a);
        }

        /// A removed member stays removed until it adds a newer incarnation itself.
        #[test]
        fn others_cannot_revive_a_removed_member(dead in rows(), said in prop::collection::vec(rows(), 0..8)) {
            let Some(removal) = dead.current_removal() else { return Ok(()) };
            let mut row = dead;
            for other in &said {
                row.merge(other);
            }
            let mut incarnations = said.iter().filter_map(|row| row.incarnation.as_ref());
            let returned = incarnations.any(|incarnation| incarnation.timestamp > removal.timestamp);
            prop_assert!(returned || row.state().is_none_or(|state| !state.is_live()), "{row:?}");
        }

        /// The timestamp after the highest accusation is always enough.
        #[test]
        fn a_higher_timestamp_refutes(accused in rows(), mut incarnation in lives()) {
            let highest = [
                accused.incarnation.as_ref().map(|incarnation| incarnation.timestamp),
                accused.last_suspected_timestamp(),
                accused.removal().map(|removal| removal.timestamp),
            ];
            incarnation.timestamp = highest.into_iter().flatten().max().unwrap_or_default().next();
            let mut row = accused;
            row.merge_incarnation(Arc::new(incarnation));
            prop_assert_eq!(row.state(), Some(MemberState::Alive));
        }
    }

    #[test]
    fn a_row_takes_16_bytes() {
        assert_eq!(size_of::<Row>(), 16);
    }

    #[test]
    fn precedence_is_a_total_order() {
        use MemberState::{Alive, Failed, Left, Suspect};
        let order = [Alive, Suspect, Failed, Left];
        for (i, a) in order.into_iter().enumerate() {
            for (j, b) in order.into_iter().enumerate() {
                assert_eq!(state_takes_precedence(a, b), i > j, "{a:?} over {b:?}");
            }
        }
    }
}
