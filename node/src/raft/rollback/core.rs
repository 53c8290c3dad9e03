//! The decisions of the rollback guard, as a function of what it hears. It knows no clock, no network and no disk.
//!
//! ```text
//!                      a majority of the voters knows nothing newer
//!   waiting to vote ------------------------------------------------> voting
//!      |    ^                                                           |
//!      |    | the duplicate is gone                                     |
//!      |    +------------------------ Duplicate <-----------------------+ two nodes run under this identity
//!      |                                                                |
//!      +--> RolledBack: for good, a peer knows more than the disk <-----+
//!      +--> Replaced: until a restart, another cluster took the place --+ only if that happened before this start
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;
use uuid::Uuid;

use super::disqualification::Disqualification;
use super::memory::Mark;
use super::verdict::{
    Others, Round, Verdict, barred, check, goes_on_without, knows_later_voters, leaves_no_majority, newer,
};
use crate::raft::wire::PeerRecord;

/// How long a duplicate must be silent before it counts as gone. A live one contradicts this node's gossip within a few
/// seconds. Gossip then reports both for as long as both live, and for a minute more.
const QUIET: Duration = Duration::from_secs(10);

/// How a cluster continues from copies.
const CONTINUE: &str = "stop all nodes, delete the file `witness` in each data dir, and start them: the cluster \
                        continues with the older data";

/// The rights of this node, and the reasons if it has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eligibility {
    /// Whether it grants votes and acknowledges entries.
    pub may_vote: bool,
    /// Whether it campaigns as well.
    pub may_campaign: bool,
    /// A reason why it must not vote.
    pub disqualification: Option<Disqualification>,
    /// The condition that it waits for before it votes; for people.
    waits_for: String,
    /// Other voters that must not vote, by their last answers. This node asks them while there is no leader.
    pub(in crate::raft) barred: BTreeSet<Uuid>,
    /// The voters of a later membership than this node knows, by the same answers.
    pub(in crate::raft) later_voters: Option<BTreeSet<Uuid>>,
    /// The membership that this node had at those answers.
    pub(in crate::raft) membership_index: Option<u64>,
    /// Without this node and those, no majority is left to elect a leader.
    leaves_no_majority: bool,
    /// Its disk was rolled back, and the cluster has a leader without it: the data can be set aside.
    pub replaceable: bool,
    /// It was removed from the cluster.
    pub removed: bool,
}

impl Default for Eligibility {
    fn default() -> Self {
        Self {
            may_vote: false,
            may_campaign: false,
            disqualification: None,
            waits_for: "this node has just started".to_owned(),
            barred: BTreeSet::new(),
            later_voters: None,
            membership_index: None,
            leaves_no_majority: false,
            replaceable: false,
            removed: false,
        }
    }
}

impl Eligibility {
    /// Why this node does not vote, for people.
    pub(in crate::raft) fn why_no_vote(&self) -> String {
        self.why_barred().unwrap_or_else(|| self.waits_for.clone())
    }

    /// Why this node must not vote, if so, and what to do; for people.
    pub fn why_barred(&self) -> Option<String> {
        let disqualification = self.disqualification.as_ref()?;
        match disqualification {
            Disqualification::RolledBack(why) if self.leaves_no_majority => Some(format!(
                "the data dir is an old copy ({why}), and too few other voters may vote to elect a leader. If their \
                 disks are old copies too, {CONTINUE}"
            )),
            Disqualification::RolledBack(_) | Disqualification::Duplicate(_) | Disqualification::Replaced(_) => {
                Some(disqualification.to_string())
            }
        }
    }

    pub(super) fn has_duplicate(&self) -> bool {
        matches!(self.disqualification, Some(Disqualification::Duplicate(_)))
    }
}

/// An event for the guard.
#[derive(Debug)]
pub(super) enum Input<'a> {
    /// This node has just founded its cluster, so no other node can know more of it.
    Bootstrapped,
    /// Joining has found out about other members.
    Others(Others),
    /// Peers have answered before this node votes and campaigns.
    Answers(&'a Round),
    /// This node votes and campaigns, in the life with this stamp.
    Voting { stamp: u64 },
    /// Peers have answered that this node did not reach before it voted.
    LateAnswers(&'a BTreeMap<Uuid, PeerRecord>),
    /// Two nodes run under this node's identity.
    Duplicate(String),
    /// Gossip sees only one node of this identity. `held` is what the disk holds now.
    NoDuplicate { held: Mark },
    /// Gossip knows a life of this node with the stamp `heard`, and the disk only one with the stamp `held`.
    LaterLife { heard: u64, held: u64 },
    /// The cluster `by` says that it replaced this node's own, so long ago.
    Replaced { own: Uuid, by: Uuid, ago: Duration },
    /// A majority of the voters says that this node was removed.
    Removed,
}

/// The state of the guard.
#[derive(Debug)]
pub(super) struct Core {
    started: Instant,
    /// The state of the disk when this node began to ask: at the start of the process, or when a duplicate was gone.
    held: Mark,
    others: Option<Others>,
    /// The stamp of this node's life when its peers confirmed the disk; 0: gossip did not know it yet.
    confirmed: Option<u64>,
    /// When a duplicate was last heard.
    duplicate_heard: Instant,
    /// It was logged that another cluster claims to have replaced this one.
    contested: bool,
    eligibility: Eligibility,
}

impl Core {
    /// `held` is what the disk held when the process started, before the engine changed any of it.
    pub(super) fn new(now: Instant, held: Mark) -> Self {
        let eligibility = Eligibility::default();
        Self { started: now, held, others: None, confirmed: None, duplicate_heard: now, contested: false, eligibility }
    }

    pub(super) fn eligibility(&self) -> &Eligibility {
        &self.eligibility
    }

    /// Takes one event in.
    pub(super) fn handle(&mut self, now: Instant, input: Input<'_>) {
        match input {
            Input::Bootstrapped => self.allow(true),
            Input::Others(others) => self.others = Some(others),
            Input::Answers(round) => self.answered(now, round),
            Input::Voting { stamp } => {
                // A founder was never confirmed, and gossip may have begun after the verdict.
                if self.confirmed.is_none_or(|confirmed| confirmed == 0) {
                    self.confirmed = Some(stamp);
                }
            }
            Input::LateAnswers(answers) => {
                // These peers have no report of this life. The acknowledgements of this life are no evidence against
                // it.
                let before = |record: &PeerRecord| PeerRecord { acknowledged: 0, ..record.clone() };
                if let Some(why) = answers.iter().find_map(|(id, record)| newer(self.held, *id, &before(record))) {
                    self.disqualify(Disqualification::RolledBack(why));
                }
            }
            Input::Duplicate(why) => {
                self.duplicate_heard = now;
                self.disqualify(Disqualification::Duplicate(why));
            }
            Input::NoDuplicate { held } => self.no_duplicate(now, held),
            Input::LaterLife { heard, held } => self.later_life(now, heard, held),
            Input::Replaced { own, by, ago } => self.replaced(now, own, by, ago),
            Input::Removed => self.eligibility.removed = true,
        }
    }

    fn answered(&mut self, now: Instant, round: &Round) {
        self.eligibility.barred = barred(round);
        self.eligibility.membership_index = round.membership_index;
        self.eligibility.later_voters = Some(round.latest_voters()).filter(|latest| *latest != round.voters);
        self.eligibility.leaves_no_majority = leaves_no_majority(round);
        match self.eligibility.disqualification {
            Some(Disqualification::RolledBack(_)) => self.eligibility.replaceable |= goes_on_without(round),
            Some(Disqualification::Duplicate(_) | Disqualification::Replaced(_)) => {}
            // This node waits for the membership that others know. A round without answers tells nothing about that.
            None if self.confirmed.is_some() => {
                if self.eligibility.may_vote && !round.answers.is_empty() && !knows_later_voters(round) {
                    self.allow(true);
                }
            }
            None => self.conclude(now, round),
        }
    }

    fn conclude(&mut self, now: Instant, round: &Round) {
        match check(round, self.held, self.others.as_ref(), now.duration_since(self.started)) {
            Verdict::RolledBack(why) => self.disqualify(Disqualification::RolledBack(why)),
            Verdict::Wait(why) => {
                if self.eligibility.waits_for != why {
                    log::info!("no vote yet: {why}");
                    self.eligibility.waits_for = why;
                }
            }
            Verdict::Vote(warning) => {
                if let Some(warning) = warning {
                    log::warn!("{warning}");
                }
                self.confirmed = Some(round.stamp);
                // A lone voter that hears of a later membership may follow a leader from it, but does not campaign.
                let alone = round.voters.len() == 1 && round.voters.contains(&round.me);
                self.allow(!alone || !knows_later_voters(round));
            }
        }
    }

    /// Starts over once a duplicate is gone: peers know what it did meanwhile in this node's name.
    fn no_duplicate(&mut self, now: Instant, held: Mark) {
        if !self.eligibility.has_duplicate() || now.duration_since(self.duplicate_heard) < QUIET {
            return;
        }
        // The stamps say nothing about whose life is whose, because each node had outranked the other.
        self.held = Mark { stamp: u64::MAX, ..held };
        self.confirmed = None;
        self.eligibility.disqualification = None;
        "a duplicate of this node was there until now".clone_into(&mut self.eligibility.waits_for);
        log::info!("no duplicate of this node is heard any more; this node votes once others have confirmed its disk");
    }

    /// If the disk was confirmed, another process lives the later life, under the same identity. The same holds after a
    /// duplicate, which may have come back. Otherwise, this node lived it before this start, and the disk has forgotten
    /// it.
    fn later_life(&mut self, now: Instant, heard: u64, held: u64) {
        let had_duplicate = self.held.stamp == u64::MAX;
        if self.confirmed.map_or(had_duplicate, |own| own != 0 && heard > own) {
            self.handle(now, Input::Duplicate(format!("its stamp is {heard}")));
        } else {
            self.disqualify(Disqualification::RolledBack(format!(
                "the cluster has seen a later life of this node ({heard}) than its disk knows ({held})"
            )));
        }
    }

    /// A node gives way if it started after the recovery, or if its disk is not confirmed yet. A cluster that ran all
    /// the time was not lost: its disk was recovered by mistake.
    fn replaced(&mut self, now: Instant, own: Uuid, by: Uuid, ago: Duration) {
        let what = format!("cluster {by} has replaced this node's cluster {own} in a restore or a recovery");
        if self.confirmed.is_none() || now.duration_since(self.started) < ago {
            self.disqualify(Disqualification::Replaced(what));
        } else if !self.contested {
            self.contested = true;
            log::error!(
                "{what}, while this node was running: both clusters go on separately. Stop the nodes of one of them"
            );
        }
    }

    /// Lets this node vote, and campaign as well, unless something forbids it.
    fn allow(&mut self, campaign: bool) {
        let allowed = self.eligibility.disqualification.is_none();
        self.eligibility.may_vote |= allowed;
        self.eligibility.may_campaign |= allowed && campaign;
    }

    /// Forbids this node to vote. Of two reasons, the graver one stays.
    fn disqualify(&mut self, new: Disqualification) {
        use Disqualification::{Duplicate, Replaced, RolledBack};
        self.eligibility.may_vote = false;
        self.eligibility.may_campaign = false;
        let is_news = match (&self.eligibility.disqualification, &new) {
            (None, Duplicate(_) | RolledBack(_) | Replaced(_))
            | (Some(Duplicate(_) | Replaced(_)), RolledBack(_))
            | (Some(Duplicate(_) | RolledBack(_)), Replaced(_)) => true,
            (Some(_), Duplicate(_)) | (Some(RolledBack(_)), RolledBack(_)) | (Some(Replaced(_)), Replaced(_)) => false,
        };
        if !is_news {
            return;
        }
        log::error!("{new}");
        if matches!(new, RolledBack(_)) {
            log::error!("if you restored the whole cluster from copies on purpose, {CONTINUE}");
        }
        self.eligibility.disqualification = Some(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: Uuid = Uuid::from_u128(1);
    const OTHER: Uuid = Uuid::from_u128(2);
    const HELD: Mark = Mark { stamp: 10, term: 3, index: 50 };
    const SECOND: Duration = Duration::from_secs(1);

    /// Another voter that votes by now and remembers this much of this node.
    fn round(mark: Mark) -> Round {
        let voters = vec![ME, OTHER];
        let record = PeerRecord { mark, votes: true, confirmed: true, voters, ..PeerRecord::default() };
        Round {
            me: ME,
            stamp: 11,
            voters: BTreeSet::from([ME, OTHER]),
            membership_index: Some(1),
            answers: BTreeMap::from([(OTHER, record)]),
            foreign_nodes: BTreeSet::new(),
        }
    }

    fn rights(core: &Core) -> (bool, bool) {
        (core.eligibility().may_vote, core.eligibility().may_campaign)
    }

    fn voting(now: Instant) -> Core {
        let mut core = Core::new(now, HELD);
        assert_eq!(rights(&core), (false, false));
        core.handle(now, Input::Answers(&round(HELD)));
        assert_eq!(rights(&core), (true, true));
        core
    }

    #[test]
    fn a_rolled_back_disk_never_votes_again() {
        let now = Instant::now();
        let mut core = Core::new(now, HELD);
        core.handle(now, Input::Answers(&round(Mark { index: 51, ..HELD })));
        for input in [Input::Answers(&round(HELD)), Input::Bootstrapped, Input::NoDuplicate { held: HELD }] {
            core.handle(now + QUIET * 2, input);
            assert_eq!(rights(&core), (false, false));
        }
        assert!(matches!(core.eligibility().disqualification, Some(Disqualification::RolledBack(_))));
        assert!(!core.eligibility().replaceable, "no other node leads");
        let mut led = round(HELD);
        led.answers.get_mut(&OTHER).unwrap().leads = true;
        led.answers.get_mut(&OTHER).unwrap().voters = vec![OTHER];
        core.handle(now, Input::Answers(&led));
        assert!(core.eligibility().replaceable);
    }

    #[test]
    fn a_majority_of_old_disks_is_told_the_remedy() {
        let now = Instant::now();
        let mut core = Core::new(now, HELD);
        let mut newer = round(Mark { index: 51, ..HELD });
        newer.voters.extend([3, 4, 5].map(Uuid::from_u128));
        core.handle(now, Input::Answers(&newer));
        let told = |core: &Core| core.eligibility().why_barred().unwrap().contains("delete the file `witness`");
        assert!(!told(&core), "the others can elect a leader");
        for id in [3, 4].map(Uuid::from_u128) {
            newer.answers.insert(id, PeerRecord::default());
        }
        core.handle(now, Input::Answers(&newer));
        assert!(told(&core), "two of five may vote");
    }

    #[test]
    fn a_voting_node_that_a_late_peer_contradicts_stops() {
        let now = Instant::now();
        let mut core = voting(now);
        let late = |mark, acknowledged| {
            BTreeMap::from([(Uuid::from_u128(3), PeerRecord { mark, acknowledged, ..PeerRecord::default() })])
        };
        core.handle(now, Input::LateAnswers(&late(HELD, 99)));
        assert_eq!(rights(&core), (true, true), "this life has acknowledged that");
        core.handle(now, Input::LateAnswers(&late(Mark { term: 4, ..HELD }, 0)));
        assert_eq!(rights(&core), (false, false));
    }

    #[test]
    fn a_duplicate_stops_the_vote_until_it_is_gone() {
        let now = Instant::now();
        let mut core = voting(now);
        core.handle(now, Input::LaterLife { heard: 12, held: 11 });
        assert!(core.eligibility().has_duplicate(), "a later life than the confirmed one is another process");
        core.handle(now, Input::Answers(&round(HELD)));
        core.handle(now + QUIET - SECOND, Input::NoDuplicate { held: HELD });
        assert_eq!(rights(&core), (false, false));
        core.handle(now + QUIET, Input::NoDuplicate { held: HELD });
        assert_eq!((rights(&core), &core.eligibility().disqualification), ((false, false), &None));
        core.handle(now + QUIET, Input::LaterLife { heard: 13, held: 12 });
        assert!(core.eligibility().has_duplicate(), "it is back before the disk was confirmed");
        core.handle(now + QUIET * 2, Input::NoDuplicate { held: HELD });
        core.handle(now + QUIET, Input::Answers(&round(Mark { stamp: 99, ..HELD })));
        assert_eq!(rights(&core), (true, true), "each of the two had a higher stamp in turn");
    }

    #[test]
    fn a_later_life_before_the_disk_was_confirmed_is_a_rollback() {
        let now = Instant::now();
        let mut core = Core::new(now, HELD);
        core.handle(now, Input::LaterLife { heard: 12, held: 10 });
        assert!(matches!(core.eligibility().disqualification, Some(Disqualification::RolledBack(_))));
        // Gossip did not know this life yet when the disk was confirmed.
        let mut core = Core::new(now, HELD);
        core.handle(now, Input::Answers(&Round { stamp: 0, ..round(HELD) }));
        core.handle(now, Input::LaterLife { heard: 12, held: 10 });
        assert!(matches!(core.eligibility().disqualification, Some(Disqualification::RolledBack(_))));
    }

    #[test]
    fn a_node_gives_way_to_a_recovery_before_its_start_only() {
        let now = Instant::now();
        let replaced = |ago| Input::Replaced { own: Uuid::nil(), by: OTHER, ago };
        let mut core = voting(now);
        core.handle(now + SECOND * 60, replaced(SECOND * 30));
        assert_eq!(rights(&core), (true, true), "this cluster ran all the time");
        core.handle(now + SECOND * 60, replaced(SECOND * 90));
        assert_eq!(rights(&core), (false, false));
        let mut starting = Core::new(now, HELD);
        starting.handle(now + SECOND * 60, replaced(SECOND * 30));
        assert!(matches!(starting.eligibility().disqualification, Some(Disqualification::Replaced(_))));
    }

    #[test]
    fn a_lone_voter_does_not_stand_against_later_voters() {
        let now = Instant::now();
        let mut later = Round { voters: BTreeSet::from([ME]), ..round(HELD) };
        later.answers.get_mut(&OTHER).unwrap().membership_index = Some(7);
        let mut core = Core::new(now, HELD);
        core.handle(now, Input::Answers(&later));
        assert_eq!(rights(&core), (true, false));
        core.handle(now, Input::Answers(&Round { answers: BTreeMap::new(), ..later }));
        assert_eq!(rights(&core), (true, false), "no answer tells nothing");
        core.handle(now, Input::Answers(&round(HELD)));
        assert_eq!(rights(&core), (true, true));
    }
}
