//! Decides whether a starting node may vote, based on its own disk, the records that other members have of it, and
//! which other members may exist.
//!
//! 1. If a member has recorded a later incarnation, term or log index for this node than the node's disk contains, the
//!    disk was rolled back. The node never votes again.
//! 2. If a quorum of the voters (including this node) or one confirmed voter has responded, and no response shows such
//!    a later state, the node votes. A single unconfirmed voter is not enough, because its own disk may be an old copy
//!    with outdated records.
//! 3. If this node is the only voter according to its disk:
//!    - If there is no sign of other members, it votes immediately.
//!    - If a member of its cluster responds and knows no later membership, it votes.
//!    - If it knows addresses of other members but reaches none of them, it votes after [`SINGLE_VOTER_WAIT`].
//!    - If a registry lists a live member, or a member knows of other voters, it waits without a timeout until it
//!      reaches those nodes.
//! 4. Otherwise it waits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use crate::raft::wire::{DurableState, PeerRecord};

/// How long a node that is the only voter tries to reach the members from its previous run before it votes without
/// them. This is long enough for the registries to report which members are alive, and for the other nodes to restart.
pub(crate) const SINGLE_VOTER_WAIT: Duration = Duration::from_secs(20);

/// What the join procedure knows about other members, apart from gossip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberHints {
    /// The peer addresses from the previous run and from `--join`.
    pub known_addresses: Vec<String>,
    /// Whether the registries list other members of this node's cluster.
    pub registries: RegistryListing,
}

/// What the registries report about other members of this node's cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistryListing {
    /// No registry is configured.
    NotConfigured,
    /// No registry has responded since this node started.
    NoResponse,
    /// The registries list no other live member.
    NoOtherMembers,
    /// A registry lists another live member.
    HasOtherMembers,
}

/// The result of asking the other members once, with `Recall` requests, what they have recorded about this node's disk.
#[derive(Debug)]
pub(super) struct RecallRound {
    pub(super) me: Uuid,
    /// This node's current incarnation, or 0 before gossip knows it.
    pub(super) incarnation: u64,
    /// The voters according to this node's log. `membership_index` is the index of that membership entry.
    pub(super) voters: BTreeSet<Uuid>,
    pub(super) membership_index: Option<u64>,
    /// The responses, by member.
    pub(super) responses: BTreeMap<Uuid, PeerRecord>,
    /// The peer addresses of live nodes that belong to other clusters.
    pub(super) foreign_nodes: BTreeSet<String>,
    /// The nodes that were permitted to rebuild themselves, which gives them a new id.
    pub(super) rebuilt: BTreeSet<Uuid>,
}

impl RecallRound {
    /// Returns the voters of the latest known membership, from this node's log or from a response.
    pub(super) fn latest_voters(&self) -> BTreeSet<Uuid> {
        let later = self.responses.values().filter(|record| record.membership_index > self.membership_index);
        let latest = later.max_by_key(|record| record.membership_index);
        latest.map_or_else(|| self.voters.clone(), |latest| latest.voters.iter().copied().collect())
    }
}

/// The result of the check whether this node may vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The node may not vote yet. The text gives the reason.
    Wait(String),
    /// The node may vote. Contains a warning if that is only because a timeout has expired.
    Vote(Option<String>),
    /// The disk was rolled back. The text gives the evidence.
    RolledBack(String),
}

/// Decides whether this node may vote, using the rules in the module documentation. `on_disk` is what the disk
/// contained when this node started to query its peers, and `waited` is the time since then.
pub(super) fn decide_if_node_may_vote(
    round: &RecallRound,
    on_disk: DurableState,
    others: Option<&MemberHints>,
    waited: Duration,
) -> Verdict {
    // Rule 1: one member that has recorded a later state than the disk contains is enough to detect a rollback.
    if let Some(why) = round.responses.iter().find_map(|(id, record)| find_rollback_evidence(on_disk, *id, record)) {
        return Verdict::RolledBack(why);
    }

    // Rule 2: the disk is current if a quorum has responded, or one voter whose own disk is confirmed to be current.
    let latest = round.latest_voters();
    let heard = round.responses.keys().filter(|id| **id != round.me && latest.contains(id)).count();
    let majority = heard > 0 && (heard + usize::from(latest.contains(&round.me))) * 2 > latest.len();
    let votes = |(id, record): (&Uuid, &PeerRecord)| *id != round.me && record.confirmed && record.votes;
    if majority || round.responses.iter().any(votes) {
        return Verdict::Vote(None);
    }

    // Rules 3 and 4: too few voters have responded, so wait, unless this node is the only voter according to its disk.
    if round.voters.len() != 1 || !round.voters.contains(&round.me) {
        let text = "this node has just started and has not heard from enough of the other voters of its cluster yet";
        return Verdict::Wait(text.to_owned());
    }
    decide_if_sole_voter_may_vote(round, others, waited)
}

/// Returns the evidence of a rollback if a member has recorded a later incarnation, term or log index for this node
/// than the node's disk contains.
pub(super) fn find_rollback_evidence(on_disk: DurableState, id: Uuid, record: &PeerRecord) -> Option<String> {
    let theirs = record.mark;
    let index = theirs.index.max(record.acknowledged);
    let what = if theirs.incarnation > on_disk.incarnation {
        format!(
            "incarnation {} of this node, but the disk only has incarnation {}",
            theirs.incarnation, on_disk.incarnation
        )
    } else if theirs.term > on_disk.term {
        format!("a vote of this node in term {}, but the disk only has term {}", theirs.term, on_disk.term)
    } else if index > on_disk.index {
        format!("committed entry {index} on this node, but the log on disk ends at {}", on_disk.index)
    } else {
        return None;
    };
    Some(format!("peer {id} has seen {what}"))
}

fn decide_if_sole_voter_may_vote(round: &RecallRound, others: Option<&MemberHints>, waited: Duration) -> Verdict {
    let wait = |why: &str| Verdict::Wait(format!("this node is the only voter according to its disk, but {why}"));
    let Some(others) = others else {
        return wait("it has not checked for other members yet");
    };
    if peer_knows_newer_voters(round) {
        return wait("a peer reports a newer membership; waiting to hear from its voters");
    }
    if !round.responses.is_empty() {
        return Verdict::Vote(None);
    }
    let remembers_members = others.known_addresses.iter().any(|address| !round.foreign_nodes.contains(address));
    match others.registries {
        RegistryListing::HasOtherMembers => {
            return wait("a registry lists another live member; waiting until that member responds or is deregistered");
        }
        RegistryListing::NotConfigured | RegistryListing::NoOtherMembers if !remembers_members => {
            return Verdict::Vote(None);
        }
        RegistryListing::NotConfigured | RegistryListing::NoResponse | RegistryListing::NoOtherMembers => {}
    }
    if waited < SINGLE_VOTER_WAIT {
        return wait("other members may exist; looking for them before continuing as the only voter");
    }
    Verdict::Vote(Some(format!(
        "this node is the only voter according to its disk, and it reached none of the other members within \
         {SINGLE_VOTER_WAIT:?}; continuing as the only voter"
    )))
}

/// Whether any peer knows a newer membership than this node does, and that membership has a voter other than this node.
pub(super) fn peer_knows_newer_voters(round: &RecallRound) -> bool {
    let later = |record: &PeerRecord| {
        record.membership_index > round.membership_index && record.voters.iter().any(|id| *id != round.me)
    };
    round.responses.values().any(later)
}

/// Returns the leader, if exactly one peer leads and is not disqualified.
pub(super) fn find_leader(round: &RecallRound) -> Option<Uuid> {
    let mut leaders = round.responses.iter().filter(|(_, record)| record.leads && record.confirmed);
    match (leaders.next(), leaders.next()) {
        (Some((id, _)), None) => Some(*id),
        _ => None,
    }
}

/// Whether a peer's record of this node no longer matters, because this node's log ends in a later term. The log then
/// has all that the cluster has kept of the recorded term. Disqualifying this node would bring nothing back, and would
/// endanger the writes that it has acknowledged since.
///
/// The exception is a peer whose voters have a quorum without this node's `voters`, and may have kept their own history.
pub(super) fn is_record_superseded(record: &PeerRecord, last_log_term: u64, voters: &BTreeSet<Uuid>) -> bool {
    let unknown_voters = record.voters.iter().filter(|id| !voters.contains(id)).count();
    record.mark.term < last_log_term && unknown_voters * 2 <= record.voters.len()
}

/// Whether a voter can be part of a quorum without a recovery. A voter with a duplicate id votes again once the
/// duplicate has stopped, and may even be committing as the leader. A recovery could lose its writes for no reason.
fn is_eligible(record: &PeerRecord) -> bool {
    record.votes || record.has_duplicate_id
}

/// Returns the voters that report themselves as disqualified.
pub(super) fn find_disqualified_voters(round: &RecallRound) -> BTreeSet<Uuid> {
    let voters = round.latest_voters();
    let barred = round.responses.iter().filter(|(id, record)| !record.votes && voters.contains(id));
    barred.map(|(id, _)| *id).collect()
}

/// Whether too few [eligible](is_eligible) voters are left to elect a leader without this node and the rebuilt voters.
pub(super) fn has_too_few_eligible_voters(round: &RecallRound) -> bool {
    let voters = round.latest_voters();
    let can_elect = |id: &Uuid| match round.responses.get(id) {
        Some(record) => is_eligible(record),
        // A silent voter may return, unless it was rebuilt under a new id.
        None => !round.rebuilt.contains(id),
    };
    let able = voters.iter().filter(|id| **id != round.me && can_elect(id)).count();
    !round.responses.is_empty() && able * 2 <= voters.len()
}

/// Whether logs conflict in such a way that no voter has a quorum that would elect it and follow it. Without a rollback,
/// the most up-to-date log conflicts with no other. `own` describes this node.
pub(super) fn is_deadlocked(round: &RecallRound, own: &PeerRecord) -> bool {
    let voters = round.latest_voters();
    // Assume the best about a voter that has not responded.
    let unknown = PeerRecord { votes: true, ..PeerRecord::default() };
    let record_of = |id: &Uuid| if *id == round.me { own } else { round.responses.get(id).unwrap_or(&unknown) };
    let eligible =
        Vec::from_iter(voters.iter().map(|id| (id, record_of(id))).filter(|(_, record)| is_eligible(record)));
    let is_viable = |(id, candidate): &(&Uuid, &PeerRecord)| {
        let is_up_to_date =
            |voter: &PeerRecord| candidate.last_entry.is_none() || candidate.last_entry >= voter.last_entry;
        let supporters = eligible.iter().filter(|(_, voter)| is_up_to_date(voter) && !voter.conflicts.contains(id));
        supporters.count() * 2 > voters.len()
    };
    eligible.iter().any(|(_, record)| !record.conflicts.is_empty()) && !eligible.iter().any(is_viable)
}

/// Whether a majority of the latest voters, this node not counted, says that this node was removed.
pub(super) fn majority_confirms_removal(round: &RecallRound) -> bool {
    let voters = round.latest_voters();
    let others = voters.iter().filter(|id| **id != round.me).count();
    let agrees = |(id, record): &(&Uuid, &PeerRecord)| record.removed && **id != round.me && voters.contains(id);
    round.responses.iter().filter(agrees).count() * 2 > others
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Uuid = Uuid::from_u128(1);
    const OTHER: Uuid = Uuid::from_u128(2);
    const HELD: DurableState = DurableState { incarnation: 10, term: 3, index: 50 };

    fn says(mark: DurableState) -> PeerRecord {
        PeerRecord { mark, ..PeerRecord::default() }
    }

    fn round(voters: &[Uuid], responses: &[(Uuid, PeerRecord)]) -> RecallRound {
        RecallRound {
            me: ME,
            incarnation: 0,
            voters: voters.iter().copied().collect(),
            membership_index: Some(1),
            responses: responses.iter().cloned().collect(),
            foreign_nodes: BTreeSet::new(),
            rebuilt: BTreeSet::new(),
        }
    }

    fn ask(
        voters: &[Uuid],
        responses: &[(Uuid, PeerRecord)],
        others: Option<(RegistryListing, bool)>,
        waited: Duration,
    ) -> Verdict {
        let others = others.map(|(registries, somebody)| MemberHints {
            known_addresses: if somebody { vec!["10.0.0.2:1".to_owned()] } else { Vec::new() },
            registries,
        });
        decide_if_node_may_vote(&round(voters, responses), HELD, others.as_ref(), waited)
    }

    fn waits(verdict: &Verdict) -> bool {
        matches!(verdict, Verdict::Wait(_))
    }

    #[test]
    fn a_member_that_remembers_more_reveals_a_rollback() {
        for more in [
            DurableState { incarnation: 11, ..HELD },
            DurableState { term: 4, ..HELD },
            DurableState { index: 51, ..HELD },
        ] {
            for voters in [&[ME][..], &[ME, OTHER], &[]] {
                let verdict = ask(voters, &[(OTHER, says(more))], None, Duration::ZERO);
                assert!(matches!(verdict, Verdict::RolledBack(_)), "{more:?}: {verdict:?}");
            }
        }
        let leader = PeerRecord { acknowledged: 51, ..says(HELD) };
        assert!(matches!(ask(&[ME, OTHER], &[(OTHER, leader)], None, Duration::ZERO), Verdict::RolledBack(_)));
        for no_more in [HELD, DurableState::default(), DurableState { incarnation: 9, term: 2, index: 49 }] {
            let verdict = ask(&[ME, OTHER], &[(OTHER, says(no_more))], None, Duration::ZERO);
            assert_eq!(verdict, Verdict::Vote(None));
        }
    }

    #[test]
    fn a_voter_needs_an_answer_from_another_voter() {
        let day = Duration::from_secs(86_400);
        let learner = Uuid::from_u128(9);
        assert!(waits(&ask(&[ME, OTHER], &[], Some((RegistryListing::NoOtherMembers, false)), day)));
        assert!(waits(&ask(
            &[ME, OTHER],
            &[(learner, says(HELD))],
            Some((RegistryListing::NoOtherMembers, false)),
            day
        )));
        // The voters have changed since this node's log ends.
        let promoted = PeerRecord { votes: true, membership_index: Some(2), voters: vec![ME, learner], ..says(HELD) };
        assert_eq!(ask(&[ME, OTHER], &[(learner, promoted)], None, Duration::ZERO), Verdict::Vote(None));
    }

    #[test]
    fn a_voter_that_has_just_started_counts_only_in_a_majority() {
        let [a, b, c] = [2, 3, 4].map(Uuid::from_u128);
        let five = [ME, a, b, c, Uuid::from_u128(5)];
        let starting = || PeerRecord { votes: true, ..says(HELD) };
        assert!(waits(&ask(&five, &[(a, starting())], None, Duration::ZERO)), "it may be an old copy itself");
        let two = [(a, starting()), (b, starting())];
        assert_eq!(ask(&five, &two, None, Duration::ZERO), Verdict::Vote(None));
        let votes = PeerRecord { confirmed: true, ..starting() };
        assert_eq!(ask(&five, &[(a, votes.clone())], None, Duration::ZERO), Verdict::Vote(None));
        let against = [(a, votes), (b, says(DurableState { term: 4, ..HELD }))];
        assert!(matches!(ask(&five, &against, None, Duration::ZERO), Verdict::RolledBack(_)));
    }

    #[test]
    fn a_lone_voter_waits_for_others_that_it_may_have() {
        let soon = Duration::ZERO;
        let late = SINGLE_VOTER_WAIT;
        let lone = |others, waited| ask(&[ME], &[], others, waited);
        assert_eq!(
            lone(Some((RegistryListing::NotConfigured, false)), soon),
            Verdict::Vote(None),
            "a node that never had a peer"
        );
        assert_eq!(lone(Some((RegistryListing::NoOtherMembers, false)), soon), Verdict::Vote(None));
        assert!(waits(&lone(None, late)), "not before it knows which members it remembers");
        for unknown in [
            (RegistryListing::NotConfigured, true),
            (RegistryListing::NoOtherMembers, true),
            (RegistryListing::NoResponse, false),
        ] {
            assert!(waits(&lone(Some(unknown), soon)), "{unknown:?}");
            assert!(matches!(lone(Some(unknown), late), Verdict::Vote(Some(_))), "{unknown:?}");
        }
        assert!(
            waits(&lone(Some((RegistryListing::HasOtherMembers, false)), late * 100)),
            "others are alive: no time limit"
        );
    }

    #[test]
    fn a_later_term_supersedes_a_record_unless_the_cluster_may_have_forked() {
        let three = [1, 2, 3].map(Uuid::from_u128);
        let record = PeerRecord { voters: three.to_vec(), ..says(HELD) };
        assert!(!is_record_superseded(&record, HELD.term, &three.into()));
        assert!(is_record_superseded(&record, HELD.term + 1, &three.into()));
        assert!(!is_record_superseded(&record, HELD.term + 1, &[ME].into()), "this node has elected itself");
    }

    #[test]
    fn old_copies_can_leave_no_majority() {
        let [a, b] = [2, 3].map(Uuid::from_u128);
        let says = |votes| PeerRecord { votes, ..says(HELD) };
        let of = |responses: &[(Uuid, PeerRecord)]| {
            let round = round(&[ME, a, b], responses);
            (find_disqualified_voters(&round).len(), has_too_few_eligible_voters(&round))
        };
        assert_eq!(of(&[]), (0, false), "the others may be down");
        assert_eq!(of(&[(a, says(true))]), (0, false), "the other one may return");
        assert_eq!(of(&[(a, says(true)), (b, says(true))]), (0, false));
        assert_eq!(of(&[(a, says(true)), (b, says(false))]), (1, true));
    }

    #[test]
    fn one_member_alone_cannot_declare_a_node_removed() {
        let [a, b, non_member] = [2, 3, 9].map(Uuid::from_u128);
        let voters = [ME, a, b];
        let says = |removed| PeerRecord { removed, membership_index: Some(1), voters: vec![ME, a, b], ..says(HELD) };
        let removed = |responses: &[(Uuid, PeerRecord)]| majority_confirms_removal(&round(&voters, responses));
        assert!(!removed(&[]), "no answer");
        assert!(!removed(&[(a, says(true))]), "one of two others");
        assert!(!removed(&[(a, says(true)), (b, says(false))]));
        assert!(!removed(&[(non_member, says(true)), (a, says(true))]), "the answer of a non-member does not count");
        assert!(removed(&[(a, says(true)), (b, says(true))]));
        // Since this node's log ends, only one of them votes.
        let later = PeerRecord { membership_index: Some(7), voters: vec![a], ..says(true) };
        assert!(removed(&[(a, later)]));
    }

    #[test]
    fn a_lone_voter_waits_for_later_voters_only() {
        let listed = Some((RegistryListing::HasOtherMembers, true));
        let knows = |index| PeerRecord { membership_index: Some(index), voters: vec![ME, OTHER], ..says(HELD) };
        let learner = Uuid::from_u128(9);
        assert!(waits(&ask(&[ME], &[(learner, knows(2))], listed, SINGLE_VOTER_WAIT * 100)));
        assert_eq!(ask(&[ME], &[(learner, knows(0))], listed, Duration::ZERO), Verdict::Vote(None));
    }

    #[test]
    fn only_conflicts_that_leave_no_candidate_are_a_deadlock() {
        let third = Uuid::from_u128(3);
        let voter = |index, conflicts: &[Uuid]| PeerRecord {
            votes: true,
            last_entry: Some(muster_store::model::Position { term: 2, index }),
            conflicts: conflicts.to_vec(),
            ..PeerRecord::default()
        };
        let disqualified = || Some(PeerRecord::default());
        for (case, own, third_voter, expected) in [
            ("this node only lags", voter(5, &[]), disqualified(), false),
            ("the two eligible voters conflict", voter(5, &[OTHER]), disqualified(), true),
            ("the third voter may return", voter(5, &[OTHER]), None, false),
            ("the other two agree", voter(5, &[OTHER, third]), Some(voter(8, &[])), false),
            ("the two shorter logs agree", voter(5, &[OTHER]), Some(voter(4, &[OTHER])), false),
            ("three histories", voter(5, &[OTHER, third]), Some(voter(8, &[OTHER])), true),
        ] {
            let round = RecallRound {
                me: ME,
                incarnation: 1,
                voters: [ME, OTHER, third].into(),
                membership_index: None,
                responses: [(OTHER, voter(9, &[]))].into_iter().chain(third_voter.map(|it| (third, it))).collect(),
                foreign_nodes: BTreeSet::new(),
                rebuilt: BTreeSet::new(),
            };
            assert_eq!(is_deadlocked(&round, &own), expected, "{case}");
        }
    }
}
