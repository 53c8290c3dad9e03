//! Findings about the leader, and about nodes that have none.

use std::collections::BTreeSet;

use muster_api::cluster::Status;
use muster_api::health::LeaderFaultKind;
use uuid::Uuid;

use super::faults::DISK_FULL_ADVICE;
use super::{Code, Evidence, Level, OUTAGE_MS, Report, node_statuses};
use crate::RESTORED_DISKS_ADVICE;

const NOTHING_LOST: &str =
    "No data is lost meanwhile. (If their disks are permanently lost, see docs/operations/recovery.md.)";

/// What the responses say about the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leadership {
    Held(Uuid),
    /// No member has responded, or an election has just begun.
    Unknown,
    /// The responding nodes have had no leader for some time, but the silent voters could have elected one.
    Unreachable,
    Lost,
}

impl Report<'_> {
    pub(super) fn check_leadership(&mut self, evidence: &Evidence) {
        let all: Vec<&Status> = node_statuses(evidence).filter(|status| status.cluster_id.is_some()).collect();
        if all.is_empty() {
            return;
        }
        self.leadership = self.assess_leadership(&all);
        let needs_recovery = |status: &&Status| status.has_condition(&Code::NEEDS_RECOVERY);
        if all.iter().any(|status| status.leader == Some(status.id) && needs_recovery(status)) {
            let what = "the leader's disk is an old copy, and too few voters are left to elect another leader";
            return self.add(Code::NEEDS_RECOVERY.critical(what, format!("{RESTORED_DISKS_ADVICE}.")));
        }
        let (what, first_step) = match self.leadership {
            Leadership::Held(_) => return,
            Leadership::Unknown => {
                self.no_leader = Some(self.findings.len());
                let what = "whether writes work: the leader was lost a moment ago";
                return self.add_unchecked("", what, "An election usually takes less than a second. Check again.");
            }
            Leadership::Unreachable => (
                format!("there is no leader for {}, so writes fail there", self.member_names(&self.reached)),
                "The other voters could not be checked, and may have a leader. Ask them with --endpoint, and \
                 check the network. Only if they are down: ",
            ),
            Leadership::Lost => ("there is no leader, so writes fail".to_owned(), ""),
        };
        let advice = if all.iter().any(needs_recovery) {
            format!("{RESTORED_DISKS_ADVICE}.")
        } else if all.iter().any(|status| status.disk.refuses_deletes) {
            format!("A node with a full disk may look down, so check the disks of all voters. {DISK_FULL_ADVICE}")
        } else {
            format!("{first_step}{}", self.advice_for_no_leader())
        };
        let code = if all.iter().any(needs_recovery) { Code::NEEDS_RECOVERY } else { Code::NO_LEADER };
        self.no_leader = Some(self.findings.len());
        self.add(code.critical(format!("{what}{}", self.explain_missing_leader(&all)), advice));
    }

    /// Reports a leader that has a quorum for its heartbeats, but is slow or cannot get its work done.
    pub(super) fn check_leader_fault(&mut self) {
        let Leadership::Held(leader) = self.leadership else { return };
        let Some(fault) = self.best.and_then(|best| best.health_of(leader)?.leader_fault.as_ref()) else { return };
        let (level, effect) = match fault.kind {
            LeaderFaultKind::CannotReplicate | LeaderFaultKind::Stalled => (Level::Critical, ", so writes fail"),
            LeaderFaultKind::CannotBeCalled => (Level::Critical, ", so writes through those nodes fail"),
            LeaderFaultKind::Slow | LeaderFaultKind::Other => (Level::Warning, ""),
        };
        let code = if level == Level::Critical { Code::LEADER_STUCK } else { Code::LEADER_SLOW };
        let advice = match &fault.stays_because {
            Some(why) => format!(
                "It stays the leader, because {why}. Repair the broken links, and start any voter that is down."
            ),
            None if fault.kind == LeaderFaultKind::Stalled => "Run `muster cluster transfer-leader`. Then check the \
                voters' disks, and whether the network cuts off long transfers."
                .to_owned(),
            None if level == Level::Critical => "It is about to hand over. Repair its links.".to_owned(),
            None => "Check its CPU and its disk. If the other nodes are faster, run `muster cluster transfer-leader`."
                .to_owned(),
        };
        self.add(
            code.at(level, format!("the leader {} {}{effect}", self.name_and_id(leader), fault.message), advice)
                .about(self.member_name(leader)),
        );
    }

    fn assess_leadership(&self, all: &[&Status]) -> Leadership {
        // A follower names only a leader that it has just heard. But a leader that has lost its quorum no longer names
        // itself, although its followers still may.
        let leads =
            |id: &Uuid| self.unchecked.contains(id) || all.iter().any(|it| it.id == *id && it.leader == Some(*id));
        let named = all.iter().filter_map(|status| Some((status.term, status.leader.filter(leads)?)));
        if let Some((_, leader)) = named.max() {
            return Leadership::Held(leader);
        }

        let voters = self.voters();
        let is_quorum = |count: usize| count * 2 > voters.len();
        let is_stopped = |id: &Uuid| self.standing_by.contains(id) || (self.refused.contains(id) && !self.is_up(*id));
        let candidates = Vec::from_iter(voters.iter().filter(|id| !is_stopped(id) && !self.old_disks.contains(*id)));
        if (!voters.is_empty() && !is_quorum(candidates.len()))
            || all.iter().any(|it| it.has_condition(&Code::NEEDS_RECOVERY))
        {
            return Leadership::Lost;
        }

        // One node that is cut off must not turn the others' election into an outage.
        let waiting = all.iter().filter(|status| has_lost_leader(status)).count();
        if waiting * 2 < all.len() {
            Leadership::Unknown
        } else if is_quorum(candidates.iter().filter(|id| !self.reached.contains(**id)).count()) {
            Leadership::Unreachable
        } else {
            Leadership::Lost
        }
    }

    fn voters(&self) -> BTreeSet<Uuid> {
        self.best.iter().flat_map(|best| &best.voters).map(|voter| voter.id).collect()
    }

    pub(super) fn check_nodes_without_leader(&mut self, evidence: &Evidence) {
        for status in node_statuses(evidence) {
            if self.no_leader.is_none() && status.cluster_id.is_some() && status.leader.is_none() {
                let why = status.no_leader_reason.as_deref().map_or(String::new(), |why| format!(": {why}"));
                let what = format!("{} has no leader, although other nodes have one{why}", self.name_and_id(status.id));
                let (code, advice) = if self.old_disks.contains(&status.id) {
                    (Code::OUTDATED_DISK, "Keep the node running. See docs/operations/machine-snapshots.md.")
                } else {
                    let advice =
                        "The node only serves local reads, whose data grows older. Check which nodes it cannot reach.";
                    (Code::NO_LEADER, advice)
                };
                self.add_unless_explained(status.id, code.warning(what, advice));
            }
        }
    }

    fn explain_missing_leader(&self, all: &[&Status]) -> String {
        let others = all.iter().filter(|status| !self.old_disks.contains(&status.id));
        let mut reasons: BTreeSet<String> = others.filter_map(|status| status.no_leader_reason.clone()).collect();
        if !self.old_disks.is_empty() {
            reasons.insert(format!("nodes with outdated disks must not vote: {}", self.member_names(&self.old_disks)));
        }
        let reasons = reasons.into_iter().collect::<Vec<_>>().join("; ");
        if reasons.is_empty() { reasons } else { format!(" ({reasons})") }
    }

    fn advice_for_no_leader(&mut self) -> String {
        let voters = self.voters();
        let missing: Vec<Uuid> = voters.iter().copied().filter(|id| !self.is_up(*id)).collect();
        let needed = voters.len() / 2 + 1;
        let old = voters.intersection(&self.old_disks).count();
        if old > 0 && voters.len() - old < needed {
            return format!("{RESTORED_DISKS_ADVICE}.");
        }
        // Our count of live voters may be based on an outdated voter set, because a node that is down may have a newer
        // one. So also check whether the most up-to-date node itself reports missing voters.
        let lacks_quorum = self.best.is_some_and(|best| best.has_condition(&Code::TOO_FEW_VOTERS));
        if voters.is_empty() || voters.len() - missing.len() - old >= needed {
            if lacks_quorum {
                return format!(
                    "Start the voters that are not seen, or check that the others can reach them. {NOTHING_LOST}"
                );
            }
            return "Enough voters are up. Check below which of them cannot reach each other. An election takes less \
                than a second."
                .to_owned();
        }
        if missing.iter().any(|id| self.standing_by.contains(id)) {
            return "Some voters are running, but cannot serve. See the findings about them.".to_owned();
        }
        self.explained.extend(&missing);
        format!(
            "{needed} of {} voters must be up. Bring back {}{}. {NOTHING_LOST}",
            voters.len(),
            if missing.len() == 1 { "" } else { "enough of " },
            missing.iter().map(|id| self.name_and_id(*id)).collect::<Vec<_>>().join(", ")
        )
    }
}

/// Whether a node has had no leader for longer than an election takes.
pub(super) fn has_lost_leader(status: &Status) -> bool {
    status.leader.is_none() && status.no_leader_ms.is_some_and(|ms| ms >= OUTAGE_MS)
}
