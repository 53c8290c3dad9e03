//! Findings about one cause that breaks many links at once. They come first, and replace the findings about those links.

use std::collections::{BTreeMap, BTreeSet};

use muster_api::cluster::{Member, MemberState, Status};
use uuid::Uuid;

use super::leadership::has_lost_leader;
use super::{Code, Condition, Evidence, Level, Report, node_statuses};
use crate::views::current_members;

/// A node that was heard this much later than its first failed connection has not simply stopped.
const MIN_OVERLAP_MS: u64 = 2_000;
/// A running node sends a probe to each of a few peers within this time.
const RECENT_MS: u64 = 5_000;

impl Report<'_> {
    /// Reports the nodes that can send packets, but that their peers cannot reach at the addresses that they advertise.
    pub(super) fn check_advertised_addresses(&mut self, evidence: &Evidence) {
        // A new cluster waits for such a node.
        let level =
            if self.best.is_some_and(|best| best.assembling.is_some()) { Level::Critical } else { Level::Warning };
        for status in node_statuses(evidence) {
            if let Some(own) = status.conditions.iter().find(|it| it.code == Code::WRONG_ADDRESS) {
                let what = format!("{}: {}", status.name, own.what);
                let level = if status.cluster_id.is_none() { Level::Critical } else { level };
                self.add(Condition { level, what, ..own.clone() }.about(&status.name));
                // If the node has a leader, a firewall may affect only one link, which the later checks name.
                if status.leader.is_none() {
                    self.explain_isolation(status.id);
                }
            }
        }
        let silent = current_members(&self.members)
            .filter(|it| !self.reached.contains(&it.id) && !self.standing_by.contains(&it.id));
        for member in Vec::from_iter(silent.filter(|it| self.is_heard_but_unreachable(it)).cloned()) {
            let owner = self.find_owner_of_address(&member);
            let problem =
                owner.map_or("where no peer can reach it".to_owned(), |it| format!("which belongs to {}", it.name));
            let what = format!("{} is running, but advertises {}, {problem}", self.name_and_id(member.id), member.peer);
            let advice = "Correct --advertise on that node. If the address is right, open its ports for TCP and UDP.";
            self.unchecked.remove(&member.id);
            self.standing_by.insert(member.id);
            self.explain_isolation(member.id);
            self.add(Code::WRONG_ADDRESS.at(level, what, advice).about(member.name));
        }
    }

    /// Whether packets still arrive from a member that cannot be reached. Only the leader keeps trying to connect, so the
    /// errors of other nodes may be old.
    fn is_heard_but_unreachable(&self, member: &Member) -> bool {
        let Some(seen_ms) = member.last_seen_ms.filter(|ms| *ms < RECENT_MS && member.state != MemberState::Left)
        else {
            return false;
        };
        let is_shared = self.find_owner_of_address(member).is_some();
        if member.role.is_none() {
            // The cluster has not admitted it, and it has never responded to a probe.
            return member.round_trip_ms.is_none() && (member.state != MemberState::Alive || is_shared);
        }
        let leader = self.best.filter(|best| best.leader == Some(best.id));
        let link = leader.and_then(|leader| leader.network.iter().find(|link| link.id == member.id));
        // A connection that is declined has reached the member, unless the address is another node's.
        link.is_some_and(|link| (is_shared || !link.declined) && link.failing_ms > Some(seen_ms + MIN_OVERLAP_MS))
    }

    fn find_owner_of_address(&self, member: &Member) -> Option<&Member> {
        self.members.iter().find(|it| it.peer == member.peer && self.reached.contains(&it.id))
    }

    fn explain_isolation(&mut self, id: Uuid) {
        let others = Vec::from_iter(self.members.iter().map(|member| member.id).filter(|other| *other != id));
        self.explain_links(&[id], &others);
        self.explained.insert(id);
    }

    fn explain_links(&mut self, these: &[Uuid], those: &[Uuid]) {
        for &this in these {
            self.cut_links.extend(those.iter().flat_map(|&that| [(this, that), (that, this)]));
        }
    }

    /// Reports a zone whose nodes reach no node outside it, or whose nodes are all silent.
    pub(super) fn check_cut_off_zones(&mut self, evidence: &Evidence) {
        let statuses = BTreeMap::from_iter(node_statuses(evidence).map(|status| (status.id, status)));
        let members = Vec::from_iter(current_members(&self.members).cloned());
        for zone in BTreeSet::from_iter(members.iter().map(|member| &member.zone).filter(|zone| !zone.is_empty())) {
            let ids = |is_wanted: &dyn Fn(&Member) -> bool| {
                Vec::from_iter(members.iter().filter(|it| is_wanted(it)).map(|it| it.id))
            };
            let inside = ids(&|member| member.zone == *zone);
            let outside = ids(&|member| member.zone != *zone && statuses.contains_key(&member.id));
            let is_explained = |id: &Uuid| {
                // The finding about a missing leader names the voters that are down, but not their zone.
                let has_finding = self.no_leader.is_none() && self.explained.contains(id);
                has_finding || outside.iter().all(|other| self.cut_links.contains(&(*id, *other)))
            };
            if inside.iter().all(is_explained) {
                continue;
            }
            let is_cut_off = |id: &Uuid| {
                let misses_all = |status: &Status| outside.iter().all(|other| cannot_reach(status, *other));
                statuses.get(id).is_some_and(|status| has_lost_leader(status) && misses_all(status))
            };
            // A machine that refuses connections is reachable. And one node says little about its zone.
            let is_silent = |id: &Uuid| inside.len() > 1 && self.is_down(*id) && !self.refused.contains(id);
            let names = self.member_names(&inside);
            let what = if inside.iter().all(is_silent) {
                format!("zone {zone} is down or cut off: none of {names} responds")
            } else if inside.iter().all(|id| is_cut_off(id) || is_silent(id)) {
                format!("zone {zone} is cut off: {names} cannot reach the other zones")
            } else {
                continue;
            };
            let advice = "Check that zone, and the network that leads to it. Its nodes catch up by themselves.";
            self.explain_links(&inside, &outside);
            self.add_for_members(&inside, Code::ZONE_CUT_OFF.warning(what, advice).about(zone));
        }
    }

    pub(super) fn check_packet_loss(&mut self, evidence: &Evidence) {
        let reports = find_reports(evidence, &Code::PACKET_LOSS);
        if let Some(worst) = reports.iter().max_by_key(|report| report.level) {
            let subject = join_subjects(&reports);
            self.add(Condition { what: format!("{subject}: {}", worst.what), subject, ..(*worst).clone() });
        }
    }

    /// Turns a note about lost packets into a warning if they may have caused another finding, so that it comes first.
    pub(super) fn blame_packet_loss(&mut self) {
        let effects = [Code::NO_LEADER, Code::NO_FAILURE_TOLERATED, Code::LINK_BROKEN, Code::LINK_FLAPPING];
        if effects.iter().any(|code| self.has_found(code))
            && let Some(loss) = self.findings.iter_mut().find(|finding| finding.code == Code::PACKET_LOSS)
        {
            loss.level = Level::Warning;
        }
    }

    /// Reports all links that keep failing in one finding, because both ends of each notice it.
    pub(super) fn check_flapping_links(&mut self, evidence: &Evidence) {
        let reports = find_reports(evidence, &Code::LINK_FLAPPING);
        if let Some(first) = reports.first() {
            let what = Vec::from_iter(reports.iter().map(|it| format!("{} {}", it.subject, it.what))).join("; ");
            self.add(Condition { what, subject: join_subjects(&reports), ..(*first).clone() });
        }
    }
}

/// Returns the nodes' conditions with this code, ordered by the nodes' names.
fn find_reports<'a>(evidence: &'a Evidence, code: &Code) -> Vec<&'a Condition> {
    let mut reports =
        Vec::from_iter(node_statuses(evidence).flat_map(|it| &it.conditions).filter(|it| it.code == *code));
    reports.sort_by_key(|report| &report.subject);
    reports
}

fn join_subjects(reports: &[&Condition]) -> String {
    Vec::from_iter(reports.iter().map(|report| report.subject.as_str())).join(", ")
}

/// Whether a node's gossip has lost the member `to`, or its connections to that member fail.
fn cannot_reach(from: &Status, to: Uuid) -> bool {
    let mut replicas = from.voters.iter().chain(&from.learners);
    replicas.any(|it| it.id == to && matches!(it.state, Some(MemberState::Suspect | MemberState::Failed)))
        || from.network.iter().any(|link| link.id == to && link.last_error.is_some() && !link.declined)
}
