//! The bully algorithm: handles `Election`, `Answer` and `Victory` messages, and decides whether to campaign.

use uuid::Uuid;

use super::core::{Election, NextStep, Phase};
use super::io::{Activity, Output};
use super::message::{Message, Stance};
use super::rank::Rank;
use crate::time::Mono;

impl Election {
    pub(super) fn handle_message(&mut self, now: Mono, from: Uuid, message: Message) {
        // The transport has identified the sender as `from`. A message that claims a different id is forged or
        // misrouted.
        if message.sender() != from || from == self.rank.id {
            return;
        }
        self.electorate.record_peer_rank(message.rank());
        match message {
            Message::Election { round, rank, .. } => self.handle_election_message(now, round, rank),
            Message::Answer { round, rank, stance, .. } => self.handle_answer_message(now, round, rank, stance),
            // Only accept a `Victory` message for a new term. Otherwise a leader could stay in power through
            // announcements alone, even though its log entries no longer arrive.
            Message::Victory { term, rank } if term > self.term => {
                self.try_follow_leader(now, rank.id, term);
            }
            Message::Victory { .. } => {}
        }
    }

    /// Replies to an `Election` message, in which a peer that has no leader asks which nodes outrank it.
    fn handle_election_message(&mut self, now: Mono, round: u64, asker: Rank) {
        if !self.electorate.contains(asker.id) || !self.electorate.contains_self() || matches!(self.phase, Phase::Idle)
        {
            return;
        }
        if self.leader == Some(asker.id) {
            // A leader that sends an `Election` message is no longer leading, for example because it was restarted.
            self.clear_leader();
            self.pause_before_election(now, self.config.base_answer_timeout(), Activity::Pausing);
        }
        // Always answer, even to a higher-ranked peer, so that it does not have to wait for a timeout.
        let stance = match self.leader {
            Some(leader) => Stance::Follows { leader, term: self.term },
            None if self.electorate.can_reach_quorum() => Stance::Contends,
            None => Stance::Abstains,
        };
        let message = Message::Answer { round, term: self.term, rank: self.rank, stance };
        self.push_output(Output::Send { to: asker.id, message });
        match (&self.phase, asker > self.rank) {
            // The asking peer has lost contact with the leader that this node still follows, so suspect that leader.
            (Phase::Following { .. }, _) => {
                if let Some(leader) = self.leader {
                    self.suspect_leader(leader);
                }
            }
            // The asking peer outranks this node, so wait for that peer to campaign. If this node is already waiting
            // (`Deferring`), the wait is not restarted, so that repeated messages cannot extend it.
            (Phase::Pausing { .. } | Phase::Asking { .. } | Phase::Campaigning { .. }, true) => {
                self.wait_for_other_candidate(now, NextStep::Campaign);
            }
            (Phase::Pausing { then: NextStep::Ask, .. }, false) if self.electorate.can_reach_quorum() => {
                self.shorten_pause(now)
            }
            (
                Phase::Idle
                | Phase::Leading
                | Phase::Pausing { .. }
                | Phase::Asking { .. }
                | Phase::Deferring { .. }
                | Phase::Campaigning { .. },
                _,
            ) => {}
        }
    }

    fn handle_answer_message(&mut self, now: Mono, round: u64, rank: Rank, stance: Stance) {
        let Phase::Asking { answers, .. } = &mut self.phase else { return };
        if round != self.round || !self.electorate.contains(rank.id) {
            return;
        }
        // The peer may still follow a leader that we know is gone: either a dead node, or this node, which no longer
        // leads. In both cases, treat the peer as having no leader and not campaigning.
        let dead = self.dead_leader.map(|death| death.id);
        let stance = match stance {
            Stance::Follows { leader, .. } if Some(leader) == dead || leader == self.rank.id => Stance::Abstains,
            other @ (Stance::Follows { .. } | Stance::Contends | Stance::Abstains) => other,
        };
        answers.insert(rank.id, stance);
        match stance {
            Stance::Contends if rank > self.rank => self.wait_for_other_candidate(now, NextStep::Campaign),
            // The peer follows a leader that this node has not heard from yet.
            Stance::Follows { term, .. } if term > self.term => self.wait_for_other_candidate(now, NextStep::Ask),
            Stance::Contends | Stance::Abstains | Stance::Follows { .. } => self.decide_once_all_peers_replied(now),
        }
    }

    /// Enters the deferring phase, in which this node waits for another node to win. `then` is the next step if no node
    /// wins in time.
    fn wait_for_other_candidate(&mut self, now: Mono, then: NextStep) {
        let until = now + self.vote_timeout(self.config.base_victory_timeout()) + self.rank_based_delay();
        self.phase = Phase::Deferring { until, then };
    }

    /// Whether a reachable peer has not yet answered this node's `Election` message.
    fn is_awaiting_peer_replies(&self) -> bool {
        let Phase::Asking { answers, .. } = &self.phase else { return false };
        let dead = self.dead_leader.map(|death| death.id);
        // On the first attempt, stop waiting for the old leader's reply as soon as another peer has replied. The old
        // leader is unlikely to reply, since its silence is what triggered this election.
        let silent = if self.attempts == 0 && !answers.is_empty() { self.last_leader } else { None };
        self.electorate
            .peers()
            .filter(|id| Some(*id) != dead && Some(*id) != silent && self.electorate.is_reachable(*id))
            .any(|id| !answers.contains_key(&id))
    }

    pub(super) fn decide_once_all_peers_replied(&mut self, now: Mono) {
        if matches!(self.phase, Phase::Asking { .. }) && !self.is_awaiting_peer_replies() {
            self.decide_whether_to_campaign(now);
        }
    }

    /// Decides whether to campaign, after all peers have replied or the wait has timed out. At this point, no
    /// contending peer is known to outrank this node.
    pub(super) fn decide_whether_to_campaign(&mut self, now: Mono) {
        let missing = self.is_awaiting_peer_replies();
        let Phase::Asking { answers, .. } = &self.phase else { return };
        let unanswered = answers.is_empty() && missing;
        let following = answers.values().filter(|stance| matches!(stance, Stance::Follows { .. })).count();
        let cannot_win = self.electorate.len() - following < self.electorate.majority();
        if cannot_win {
            // This node cannot win: voters that still follow a leader would reject it, and the remaining voters are not
            // a quorum.
            self.pause_with_backoff(now, Activity::OthersFollow);
        } else if unanswered && !self.waited_for_missing_replies {
            // No peer has answered although some are reachable. Wait longer once, then campaign anyway.
            self.waited_for_missing_replies = true;
            let until = now + self.config.no_reply_delay() + self.rank_based_delay();
            self.phase = Phase::Pausing { until, then: NextStep::Campaign, why: Activity::Unanswered };
        } else if missing {
            // A peer that has not answered may outrank this node and be starting its own election, so let it go first.
            let until = now + self.rank_based_delay();
            self.phase = Phase::Pausing { until, then: NextStep::Campaign, why: Activity::Pausing };
        } else {
            self.start_campaign(now);
        }
    }
}
