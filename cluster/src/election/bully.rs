//! The messages between cores: questions, answers and announced victories.

use uuid::Uuid;

use super::core::{Election, Next, Phase};
use super::io::{Activity, Output};
use super::message::{Message, Stance};
use super::rank::Rank;
use crate::time::Mono;

impl Election {
    pub(super) fn handle_message(&mut self, now: Mono, from: Uuid, message: Message) {
        // The transport has identified the sender. A message with another id is forged or misrouted.
        if message.sender() != from || from == self.rank.id {
            return;
        }
        self.electorate.set_rank(message.rank());
        match message {
            Message::Election { round, rank, .. } => self.handle_question(now, round, rank),
            Message::Answer { round, rank, stance, .. } => self.handle_answer(now, round, rank, stance),
            // Only a new victory counts. Otherwise a leader could keep its place by announcements alone, although its
            // entries no longer arrive.
            Message::Victory { term, rank } if term > self.term => {
                self.follow(now, rank.id, term);
            }
            Message::Victory { .. } => {}
        }
    }

    /// A peer has no leader and asks which nodes outrank it.
    fn handle_question(&mut self, now: Mono, round: u64, asker: Rank) {
        if !self.electorate.contains(asker.id) || !self.electorate.includes_me() || matches!(self.phase, Phase::Idle) {
            return;
        }
        if self.leader == Some(asker.id) {
            // A leader that asks for a leader has stopped leading, for example because it was restarted.
            self.forget_leader();
            self.pause(now, self.config.answer(), Activity::Pausing);
        }
        let stance = match self.leader {
            Some(leader) => Stance::Follows { leader, term: self.term },
            None if self.electorate.reaches_majority() => Stance::Contends,
            None => Stance::WaitPermit,
        };
        let message = Message::Answer { round, term: self.term, rank: self.rank, stance };
        self.push(Output::Send { to: asker.id, message });
        match (&self.phase, asker > self.rank) {
            // The asker has lost the leader that this node still follows.
            (Phase::Following { .. }, _) => {
                if let Some(leader) = self.leader {
                    self.suspect(leader);
                }
            }
            // The asker outranks this node. A node that already defers does not start its wait again.
            (Phase::Pausing { .. } | Phase::Asking { .. } | Phase::Campaigning { .. }, true) => {
                self.defer(now, Next::Campaign);
            }
            (Phase::Pausing { then: Next::Ask, .. }, false) if self.electorate.reaches_majority() => self.hurry(now),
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

    fn handle_answer(&mut self, now: Mono, round: u64, rank: Rank, stance: Stance) {
        let Phase::Asking { answers, .. } = &mut self.phase else { return };
        if round != self.round || !self.electorate.contains(rank.id) {
            return;
        }
        // A peer may still follow the dead leader, or this node from before it stopped leading.
        let dead = self.death.map(|death| death.id);
        let stance = match stance {
            Stance::Follows { leader, .. } if Some(leader) == dead || leader == self.rank.id => Stance::WaitPermit,
            other @ (Stance::Follows { .. } | Stance::Contends | Stance::WaitPermit) => other,
        };
        answers.insert(rank.id, stance);
        match stance {
            Stance::Contends if rank > self.rank => self.defer(now, Next::Campaign),
            // The peer follows a leader that this node has not heard from yet.
            Stance::Follows { term, .. } if term > self.term => self.defer(now, Next::Ask),
            Stance::Contends | Stance::WaitPermit | Stance::Follows { .. } => self.decide_if_all_answered(now),
        }
    }

    /// Waits for the victory of another node.
    fn defer(&mut self, now: Mono, then: Next) {
        let until = now + self.wait_for_vote(self.config.victory()) + self.stagger();
        self.phase = Phase::Deferring { until, then };
    }

    /// Whether an answer is missing that may still arrive.
    fn is_answer_missing(&self) -> bool {
        let Phase::Asking { answers, .. } = &self.phase else { return false };
        let dead = self.death.map(|death| death.id);
        // The first attempt does not wait for the old leader, whose silence started the election. At least one peer has
        // to answer, though.
        let silent = self.last_leader.filter(|_| self.attempts == 0 && !answers.is_empty());
        self.electorate
            .peers()
            .filter(|id| Some(*id) != dead && Some(*id) != silent && self.electorate.is_reachable(*id))
            .any(|id| !answers.contains_key(&id))
    }

    pub(super) fn decide_if_all_answered(&mut self, now: Mono) {
        if matches!(self.phase, Phase::Asking { .. }) && !self.is_answer_missing() {
            self.decide(now);
        }
    }

    /// Decides whether to campaign, once all answers are in or the wait for them is over. No peer that contends
    /// outranks this node.
    pub(super) fn decide(&mut self, now: Mono) {
        let missing = self.is_answer_missing();
        let Phase::Asking { answers, .. } = &self.phase else { return };
        let unanswered = answers.is_empty() && missing;
        let following = answers.values().filter(|stance| matches!(stance, Stance::Follows { .. })).count();
        let cannot_win = self.electorate.len() - following < self.electorate.majority();
        if cannot_win {
            self.back_off(now, Activity::OthersFollow);
        } else if unanswered && !self.fell_back {
            self.fell_back = true;
            let until = now + self.config.fallback() + self.stagger();
            self.phase = Phase::Pausing { until, then: Next::Campaign, why: Activity::Unanswered };
        } else if missing {
            // The silent peer may outrank this node, and may have asked at the same time.
            let until = now + self.stagger();
            self.phase = Phase::Pausing { until, then: Next::Campaign, why: Activity::Pausing };
        } else {
            self.campaign(now);
        }
    }
}
