//! Turns the responses of nodes and registries into findings, most severe first.

mod archive;
mod causes;
mod faults;
mod integrity;
mod leadership;
mod network;
mod security;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_api::cluster::{Member, Members, Role, Status};
use muster_api::escape::shell_quote;
use muster_api::health::{Check, Code, Condition, HealthSummary, Level};
use muster_api::ring::{Ring, RingNode};
use uuid::Uuid;

use self::integrity::waiting_rebuilds;
use self::leadership::{Leadership, has_lost_leader};
use super::{Evidence, FENCED_ADVICE};
use crate::views::{self, NodeView, nodes_reachable_only_via_peers};
use crate::words::{describe_tombstones, format_age, format_count, format_short_id};

/// A move of ring slots is reported as stuck after this long without progress. One step of a move usually takes less
/// than a second.
const STUCK_MOVE_MS: u64 = 120_000;
/// The age at which a tombstone in the ring causes a warning. Tombstones are usually removed after a minute or two.
const OLD_TOMBSTONE_MS: u64 = 86_400_000;
/// An election or a stalled disk is an outage once it has lasted this long. A busy machine causes shorter ones.
const OUTAGE_MS: u64 = 5_000;

const NO_TOLERANCE_SUFFIX: &str = "; no further failure is tolerated";
const RETRY_ADVICE: &str = "The machine or the network may be slow. Run `muster doctor` with a longer --timeout.";

/// The conditions of nodes that a check combines with other evidence, instead of repeating them.
const COVERED_BY_CHECKS: [Code; 7] = [
    Code::TOO_FEW_VOTERS,
    Code::OUTDATED_DISK,
    Code::NEEDS_RECOVERY,
    Code::WRONG_ADDRESS,
    Code::PACKET_LOSS,
    Code::LINK_BROKEN,
    Code::LINK_FLAPPING,
];

/// Returns the findings, the worst first.
///
/// Each root cause is reported only once: the checks run from causes to consequences, and skip the members that an
/// earlier finding explains. Findings of the same severity stay in that order.
pub fn diagnose(evidence: &Evidence) -> Vec<Condition> {
    examine(evidence).0
}

/// Returns the conditions of one node that follow from the other fields of its status. They have the codes that
/// [`diagnose`] would use, and none is left out because it follows from another.
pub fn diagnose_node(status: &Status) -> Vec<Condition> {
    let mut own = status.clone();
    own.health.retain(|member| member.id == status.id);
    let evidence = &Evidence { nodes: vec![NodeView::with_status(String::new(), own)], ..Evidence::default() };
    let mut report = Report::new(evidence);
    if status.leader == Some(status.id) {
        report.leadership = Leadership::Held(status.id);
        report.check_leader_fault();
    } else if status.cluster_id.is_some() && has_lost_leader(status) {
        report.add(Code::NO_LEADER.warning("has no leader", "`muster doctor` names the cause."));
    }
    // These two share `explained`, so that a full disk is listed once.
    report.check_full_or_stalled_disks(evidence);
    report.check_faults(evidence);
    for check in [
        Report::check_lag,
        Report::check_slow_or_nearly_full_disks,
        Report::check_scrubs_and_repairs,
        Report::check_archive,
        Report::check_security,
    ] {
        report.explained.clear();
        check(&mut report, evidence);
    }
    let own = report.findings.into_iter().filter(|finding| Code::OF_NODES.contains(&finding.code));
    own.map(|finding| finding.about(&status.name)).collect()
}

/// Like [`diagnose`], and also returns the state of the cluster on which the findings are based.
pub fn examine(evidence: &Evidence) -> (Vec<Condition>, HealthSummary) {
    let mut report = Report::new(evidence);
    // The other findings about a replaced cluster would only advise how to revive it.
    if report.check_replaced_cluster(evidence) || report.check_accidental_cluster(evidence) {
        let summary = report.summarize();
        return (report.findings, summary);
    }
    report.check_shared_addresses(evidence);
    report.check_advertised_addresses(evidence);
    report.check_cluster_ids(evidence);
    report.check_leadership(evidence);
    report.check_leader_fault();
    report.check_assembly(evidence);
    report.check_cut_off_zones(evidence);
    report.check_packet_loss(evidence);
    report.check_waiting_rebuilds(evidence);
    report.check_starting_nodes(evidence);
    report.check_node_conditions(evidence);
    report.check_ring_outage(evidence);
    report.check_unreachable_nodes(evidence);
    report.check_full_or_stalled_disks(evidence);
    report.check_faults(evidence);
    report.check_broken_links(evidence);
    report.check_flapping_links(evidence);
    report.check_peer_connections(evidence);
    report.check_lag(evidence);
    report.check_gossip_disagreements(evidence);
    report.check_slow_or_nearly_full_disks(evidence);
    report.check_nodes_without_leader(evidence);
    report.check_readiness(evidence);
    report.check_partial_responses(evidence);
    report.check_ring_degradation(evidence);
    report.check_restoration(evidence);
    report.check_failure_tolerance(evidence);
    report.check_scrubs_and_repairs(evidence);
    report.check_archive(evidence);
    report.check_security(evidence);
    report.check_versions(evidence);
    report.check_learner_progress(evidence);
    report.check_registries(evidence);
    report.blame_packet_loss();
    report.findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    let summary = report.summarize();
    (report.findings, summary)
}

struct Report<'a> {
    findings: Vec<Condition>,
    /// The status of the leader, or of the most up-to-date node if there is no leader. This status has the latest voter
    /// set.
    best: Option<&'a Status>,
    /// Every member that any node reported. If the member lists differ, the list of the node in `best` takes
    /// precedence.
    members: Vec<Member>,
    /// The nodes whose status is known.
    reached: BTreeSet<Uuid>,
    /// The other nodes that seem to work: they are connected to a node that has responded, or have responded in part.
    unchecked: BTreeSet<Uuid>,
    /// The nodes that respond, but have not opened their data or have left the cluster.
    standing_by: BTreeSet<Uuid>,
    /// The nodes at whose addresses nothing listens.
    refused: BTreeSet<Uuid>,
    leadership: Leadership,
    /// The nodes that know no leader and must not vote, because their disks are old copies.
    old_disks: BTreeSet<Uuid>,
    /// The members whose problems an earlier finding already explains.
    explained: BTreeSet<Uuid>,
    /// The pairs of nodes whose link has a finding, in both orders.
    cut_links: BTreeSet<(Uuid, Uuid)>,
    /// The index in `findings` of the "no leader" finding, or `None` if there is a leader.
    no_leader: Option<usize>,
    /// Whether a finding already says that no further failure is tolerated.
    has_reported_no_tolerance: bool,
}

impl<'a> Report<'a> {
    fn new(evidence: &'a Evidence) -> Self {
        let best = node_statuses(evidence).max_by_key(|status| (views::rank_as_source(status), status.last_log_index));
        let mut lists: Vec<&Members> = evidence.nodes.iter().filter_map(|node| node.members.as_ref().ok()).collect();
        lists.sort_by_key(|list| best.is_none_or(|best| best.id != list.local));
        let mut members: BTreeMap<Uuid, Member> = BTreeMap::new();
        for member in lists.into_iter().flat_map(|list| &list.members) {
            members.entry(member.id).or_insert_with(|| member.clone());
        }
        let is_old = |status: &&Status| status.leader.is_none() && status.has_condition(&Code::OUTDATED_DISK);
        let mut report = Self {
            findings: Vec::new(),
            best,
            members: members.into_values().collect(),
            reached: node_statuses(evidence).map(|status| status.id).collect(),
            unchecked: nodes_reachable_only_via_peers(&evidence.nodes),
            standing_by: BTreeSet::new(),
            refused: BTreeSet::new(),
            leadership: Leadership::Unknown,
            old_disks: node_statuses(evidence).filter(is_old).map(|status| status.id).collect(),
            explained: BTreeSet::new(),
            cut_links: BTreeSet::new(),
            no_leader: None,
            has_reported_no_tolerance: false,
        };
        report.classify_silent_nodes(evidence);
        report
    }

    fn summarize(&self) -> HealthSummary {
        let leader = if let Leadership::Held(id) = self.leadership { Some(id) } else { None };
        let checked = self.best.filter(|best| leader.is_some() && !self.has_unchecked_voter(best));
        HealthSummary {
            source: self.best.map(|best| best.id),
            leader,
            leader_lost: matches!(self.leadership, Leadership::Lost | Leadership::Unreachable),
            failures_tolerated: checked
                .map(|best| best.failures_tolerated.min(self.tolerated_voter_failures(best) as u32)),
            down: views::current_members(&self.members)
                .map(|member| member.id)
                .filter(|id| self.is_down(*id))
                .collect(),
        }
    }

    fn add(&mut self, finding: Condition) {
        self.findings.push(finding);
    }

    fn has_found(&self, code: &Code) -> bool {
        self.findings.iter().any(|finding| finding.code == *code)
    }

    /// Adds a finding about missing evidence. `what` completes the words "could not check".
    fn add_unchecked(&mut self, subject: &str, what: &str, advice: &str) {
        self.add(Code::UNCHECKED.warning(format!("could not check {what}"), advice).about(subject));
    }

    /// Adds a finding about the unhealthy member `id`, so that later checks skip that member. If the cluster cannot
    /// tolerate another failure, the message says so.
    fn add_for_member(&mut self, id: Uuid, finding: Condition) {
        self.add_for_members(&[id], finding.about(self.member_name(id)));
    }

    fn add_for_members(&mut self, ids: &[Uuid], mut finding: Condition) {
        if self.no_leader.is_none() && self.best.is_some_and(|best| self.tolerates_no_failure(best)) {
            finding.what += NO_TOLERANCE_SUFFIX;
            self.has_reported_no_tolerance = true;
        }
        self.explained.extend(ids);
        self.add(finding);
    }

    /// Adds a finding about the member `id`, unless an earlier finding already explains that member's problems.
    fn add_unless_explained(&mut self, id: Uuid, finding: Condition) {
        if self.explained.insert(id) {
            self.add(finding.about(self.member_name(id)));
        }
    }

    fn tolerates_no_failure(&self, best: &Status) -> bool {
        best.failures_tolerated == 0 || self.tolerated_voter_failures(best) == 0
    }

    /// Returns how many more voters may fail without losing quorum. This can be fewer than `best` reports, because the
    /// doctor may have seen a failure that this node has not noticed yet.
    fn tolerated_voter_failures(&self, best: &Status) -> usize {
        let up = best.voters.iter().filter(|voter| self.is_up(voter.id)).count();
        up.saturating_sub(best.voters.len() / 2 + 1).min(best.voter_failures_tolerated as usize)
    }

    /// Formats a member's name and short id. The id is needed because names and addresses can be reused.
    fn name_and_id(&self, id: Uuid) -> String {
        let short_id = format_short_id(id);
        self.find_name(id).map(|name| format!("{name} ({short_id})")).unwrap_or(short_id)
    }

    fn member_name(&self, id: Uuid) -> String {
        self.find_name(id).cloned().unwrap_or_else(|| format_short_id(id))
    }

    fn find_name(&self, id: Uuid) -> Option<&String> {
        let members = self.members.iter().map(|member| (member.id, &member.name));
        let replicas = self.best.into_iter().flat_map(|best| best.voters.iter().chain(&best.learners));
        let own = self.best.map(|best| (best.id, &best.name));
        let mut names = members.chain(replicas.map(|replica| (replica.id, &replica.name))).chain(own);
        names.find(|(named, name)| *named == id && !name.is_empty()).map(|(_, name)| name)
    }

    fn member_names<'i>(&self, ids: impl IntoIterator<Item = &'i Uuid>) -> String {
        ids.into_iter().map(|id| self.member_name(*id)).collect::<Vec<_>>().join(", ")
    }

    fn is_up(&self, id: Uuid) -> bool {
        self.reached.contains(&id) || self.unchecked.contains(&id)
    }

    /// Whether a node is known to be down. It is not enough that a minority misses it, which may be cut off itself.
    fn is_down(&self, id: Uuid) -> bool {
        let is_confirmed =
            matches!(self.leadership, Leadership::Held(_) | Leadership::Lost) || self.refused.contains(&id);
        is_confirmed && !self.is_up(id) && !self.standing_by.contains(&id)
    }

    fn has_unchecked_voter(&self, best: &Status) -> bool {
        best.voters.iter().any(|voter| self.unchecked.contains(&voter.id))
    }

    /// Reports the only node of a cluster that was bootstrapped by accident, and returns whether this is such a cluster.
    fn check_accidental_cluster(&mut self, evidence: &Evidence) -> bool {
        let mut conditions = node_statuses(evidence).flat_map(|status| &status.conditions);
        let Some(fenced) = conditions.find(|condition| condition.code == Code::FENCED) else { return false };
        self.add(Condition { what: format!("{} {}", fenced.subject, fenced.what), ..fenced.clone() });
        self.leadership = Leadership::Lost;
        true
    }

    /// Reports that the cluster was replaced, and returns true, if any of its nodes is fenced.
    fn check_replaced_cluster(&mut self, evidence: &Evidence) -> bool {
        let Some(successor) = node_statuses(evidence).find_map(|status| status.replaced_by) else { return false };
        let (fenced, others): (Vec<&Status>, Vec<&Status>) =
            node_statuses(evidence).partition(|it| it.replaced_by.is_some());
        let names = |nodes: &[&Status]| Vec::from_iter(nodes.iter().map(|status| status.name.as_str())).join(", ");
        let what = format!("cluster {successor} has replaced this cluster, and has fenced {}", names(&fenced));
        self.add(Code::FENCED.critical(what, FENCED_ADVICE).about(names(&fenced)));
        let leader = others.iter().find_map(|status| status.leader);
        self.leadership = leader.map_or(Leadership::Lost, Leadership::Held);
        if !others.is_empty() {
            let (code, danger) = match leader {
                Some(_) => (Code::SPLIT_BRAIN, "split brain: this cluster still has a leader, because "),
                None => (Code::FENCED, ""),
            };
            let what = format!("{danger}the takeover has not reached {}", names(&others));
            let advice = "Stop those nodes, or let them reach the successor through --join or a registry.";
            self.add(code.critical(what, advice).about(names(&others)));
        }
        true
    }

    fn check_cluster_ids(&mut self, evidence: &Evidence) {
        let mut clusters: BTreeMap<Uuid, Vec<&Status>> = BTreeMap::new();
        let mut waiting = Vec::new();
        for status in node_statuses(evidence) {
            match status.cluster_id {
                Some(id) => clusters.entry(id).or_default().push(status),
                None if self.explained.contains(&status.id) => {}
                None => waiting.push(status.name.as_str()),
            }
        }
        // A foreign node at a member's address is merely its new owner. Any other was named by the user or a registry.
        for node in evidence.nodes.iter().filter(|node| self.members.iter().all(|member| member.http != node.address)) {
            if let Some(status) = &node.foreign
                && status.replaced_by.is_none()
                && let Some(id) = status.cluster_id
            {
                clusters.entry(id).or_default().push(status);
            }
        }
        if clusters.len() > 1 {
            let sides: Vec<String> = clusters.iter().map(|(id, nodes)| describe_cluster(*id, nodes)).collect();
            self.add(Code::SEVERAL_CLUSTERS.critical(
                format!(
                    "the endpoints and registries lead to several clusters, which never merge: {}",
                    sides.join("; ")
                ),
                "Delete nothing. If each cluster is wanted, correct --endpoint or --registry-address. If they were \
                 meant to be one, the cluster that looks broken may have the only copy of the data: save each with \
                 `muster backup --stale --endpoint NODE FILE`, and see docs/operations/identity.md.",
            ));
        }
        if !waiting.is_empty() {
            let verb = if waiting.len() == 1 { "is" } else { "are" };
            let mut new = node_statuses(evidence).filter(|status| status.cluster_id.is_none());
            let advice =
                new.find_map(|status| Some(format!("{} says: {}", status.name, status.no_leader_reason.as_ref()?)));
            let advice = advice.unwrap_or_default();
            self.add(
                Code::NOT_JOINED
                    .critical(format!("{} {verb} in no cluster yet", waiting.join(", ")), advice)
                    .about(waiting.join(", ")),
            );
        }
    }

    fn check_assembly(&mut self, evidence: &Evidence) {
        let Some(why) = self.best.and_then(|best| best.assembling.as_ref()) else { return };
        self.explained.extend(node_statuses(evidence).map(|status| status.id));
        let advice = if self.has_found(&Code::WRONG_ADDRESS) {
            "Correct the address first."
        } else {
            "Start the missing nodes. To go on without them, restart the nodes with a lower --bootstrap-expect."
        };
        self.add(Code::ASSEMBLING.critical(why, advice));
    }

    fn check_failure_tolerance(&mut self, evidence: &Evidence) {
        // Skip this check if there is no leader, which `check_leadership` has already reported.
        let Some(best) = self.best.filter(|best| best.leader.is_some() && self.no_leader.is_none()) else { return };
        if best.assembling.is_some() || self.has_unchecked_voter(best) {
            return;
        }
        let voters = best.voters.len();
        let up = best.voters.iter().filter(|voter| self.is_up(voter.id)).count();
        let verb = if up == 1 { "is" } else { "are" };
        // Don't repeat the warning if an earlier finding is critical, or already says that no further failure is
        // tolerated.
        let is_explained =
            self.has_reported_no_tolerance || self.findings.iter().any(|finding| finding.level == Level::Critical);
        match (voters, self.tolerated_voter_failures(best)) {
            (0, _) => {}
            (1, _) => self.add(Code::FAILURE_TOLERANCE.note(
                "there is only one voter: if it stops, writes stop, and its disk holds the only copy",
                "Start two more nodes to tolerate one failure.",
            )),
            (_, 0) if is_explained => {}
            (_, 0) => self.add(Code::NO_FAILURE_TOLERATED.warning(
                format!("no failure is tolerated now: {up} of {voters} voters {verb} up"),
                self.advice_for_no_tolerance(best),
            )),
            (_, _) if best.failures_tolerated == 0 && !is_explained => self.add(Code::NO_FAILURE_TOLERATED.warning(
                "the ring tolerates no failure now: some slots lack a third healthy copy",
                "Stop no node until `muster wait safe-to-stop` succeeds.",
            )),
            (_, spare) => {
                let ring = match best.failures_tolerated as usize {
                    both if both < spare => format!(", but the ring tolerates {both}"),
                    _ => String::new(),
                };
                self.add(
                    Code::FAILURE_TOLERANCE
                        .note(format!("{up} of {voters} voters are up; {spare} of them may fail now{ring}"), ""),
                );
            }
        }
        self.check_zones(best, evidence);
    }

    fn advice_for_no_tolerance(&self, best: &Status) -> String {
        if best.voters.len() == 2 {
            return "Start another node: three voters tolerate one failure.".to_owned();
        }
        let voters = best.voters.iter().map(|voter| &voter.id);
        let late = self.member_names(voters.filter(|id| best.health_of(**id).is_some_and(|health| !health.up)));
        let cause = if !self.explained.is_empty() || !self.cut_links.is_empty() {
            "See the other findings.".to_owned()
        } else if late.is_empty() {
            "A voter is catching up, or the voters are changing.".to_owned()
        } else {
            format!("{} gets no timely response from {late}. Check the CPUs and disks of these nodes.", best.name)
        };
        format!("{cause} Stop no node until `muster wait safe-to-stop` succeeds.")
    }

    fn check_zones(&mut self, status: &Status, evidence: &Evidence) {
        let up: Vec<&Member> = self.members.iter().filter(|member| self.is_up(member.id) && !member.replica).collect();
        let zones: BTreeSet<&String> = up.iter().map(|member| &member.zone).filter(|zone| !zone.is_empty()).collect();
        let ring_needs = views::merge_ring_reports(&evidence.nodes).unwrap_or_default().needed_zones;
        let votes = |member: &Member| {
            status.voters.iter().any(|voter| voter.id == member.id)
                && views::member_faults(&evidence.nodes, member.id).is_empty()
        };
        let mut spare = Vec::new();
        let mut needed = Vec::new();
        for zone in &zones {
            let left = up.iter().filter(|member| member.zone != **zone && votes(member)).count();
            match (left * 2 > status.voters.len(), !ring_needs.contains(zone)) {
                (true, true) => spare.push(zone.to_string()),
                (true, false) => needed.push(format!("{zone} (the ring)")),
                (false, true) => needed.push(format!("{zone} (/kv)")),
                (false, false) => needed.push(format!("{zone} (/kv and the ring)")),
            }
        }
        let (level, advice) = match zones.len() {
            _ if !self.explained.is_empty() => (Level::Note, ""),
            ..=1 => (Level::Note, "Surviving a zone failure requires three zones."),
            2 => (Level::Warning, "Surviving a zone failure requires three zones. Start nodes in another zone."),
            _ => (
                Level::Warning,
                "The cluster spreads across zones automatically. Restart or replace the nodes that are down.",
            ),
        };
        if !needed.is_empty() {
            let subject =
                Vec::from_iter(zones.iter().filter(|zone| !spare.contains(zone)).map(|zone| zone.as_str())).join(", ");
            self.add(
                Code::ZONE_NEEDED
                    .at(level, format!("writes stop if one of these zones fails: {}", needed.join(", ")), advice)
                    .about(subject),
            );
        }
        // With a broken link, the remaining nodes may be too few although all of them are up.
        if !spare.is_empty() && self.cut_links.is_empty() {
            self.add(
                Code::FAILURE_TOLERANCE
                    .note(format!("any one of these zones may fail now: {}", spare.join(", ")), "")
                    .about(spare.join(", ")),
            );
        }
    }

    fn check_ring_outage(&mut self, evidence: &Evidence) {
        let Some(ring) = views::merge_ring_reports(&evidence.nodes).filter(|ring| ring.unavailable > 0) else { return };
        let verb = if ring.unavailable == 1 { "has" } else { "have" };
        let slots = format!("{} of {} slots of the ring {verb} too few live owners", ring.unavailable, ring.slots);
        let (awaited, others): (Vec<&RingNode>, Vec<_>) = down_slot_owners(&ring).partition(|owner| owner.awaited);
        if let Some(cause) = describe_owners(&awaited, "missing since a recovery") {
            self.explained.extend(awaited.iter().map(|owner| owner.id));
            let what = format!("{slots}, because {cause}: requests for their keys fail");
            self.add(Code::RING_UNAVAILABLE.critical(what, crate::AWAITED_DISKS_ADVICE));
            if others.is_empty() {
                return;
            }
        }
        let (down, mut running): (Vec<&RingNode>, Vec<_>) =
            others.into_iter().partition(|owner| self.is_down(owner.id) && !runs_without_serving(evidence, owner.id));
        if let Some(at) = self.no_leader
            && down.iter().all(|owner| self.explained.contains(&owner.id))
        {
            if self.leadership == Leadership::Lost {
                self.findings[at].what += &format!("; {slots}");
            }
            return;
        }
        // The report may come from a node that is slow or cut off, so each missing owner needs other evidence.
        let is_in_doubt = |id: &&Uuid| !self.standing_by.contains(*id) && !runs_without_serving(evidence, **id);
        let in_doubt = self.member_names(running.iter().map(|owner| &owner.id).filter(is_in_doubt));
        if !in_doubt.is_empty() {
            let what = format!("the ring: a node gets no timely response from {in_doubt}, which may be running");
            return self.add_unchecked("", &what, RETRY_ADVICE);
        }
        self.explained.extend(down.iter().map(|owner| owner.id));
        let lags = |id| views::member_faults(&evidence.nodes, id).iter().any(|fault| fault.code == Code::LAG);
        running.extend(ring.nodes.iter().filter(|node| node.alive && node.slots + node.filling > 0 && lags(node.id)));
        let causes = [describe_owners(&down, "down"), describe_owners(&running, "running but cannot serve them yet")];
        let cause = match causes {
            [Some(down), Some(running)] => format!("{down}, and {running}"),
            [Some(cause), None] | [None, Some(cause)] => cause,
            [None, None] => return self.add_unchecked("", "the ring: some owners are catching up", RETRY_ADVICE),
        };
        let advice = match down.len() {
            0 => "See the findings about these nodes, and stop no other node.".to_owned(),
            count => format!(
                "Start {} again, and stop no other node. No data is lost meanwhile. (If disks are permanently lost, \
                 see `muster cluster retire --help`.)",
                match (count, running.is_empty()) {
                    (_, false) => "each node that is down",
                    (1, true) => "it",
                    (_, true) => "them",
                }
            ),
        };
        self.add(
            Code::RING_UNAVAILABLE
                .critical(format!("{slots}, because {cause}: most requests for their keys fail"), advice),
        );
    }

    fn check_ring_degradation(&mut self, evidence: &Evidence) {
        let Some(ring) = views::merge_ring_reports(&evidence.nodes) else { return };
        // Report slot owners that are down. The checks of members can miss them, because a node that was replaced or
        // removed is no longer a member, but keeps its slots until they have moved.
        if ring.failures_tolerated == 0 {
            for owner in down_slot_owners(&ring) {
                if !self.is_down(owner.id) || runs_without_serving(evidence, owner.id) {
                    continue;
                }
                let what = format!(
                    "{} ({}) is down and still owns {} of the ring{NO_TOLERANCE_SUFFIX}",
                    owner.name,
                    format_short_id(owner.id),
                    format_count(owner.slots, "slot", "slots")
                );
                self.has_reported_no_tolerance |= !self.explained.contains(&owner.id);
                self.add_unless_explained(
                    owner.id,
                    Code::NODE_DOWN.warning(what, "Stop no other node until `muster wait safe-to-stop` succeeds."),
                );
            }
        }
        match format_count(ring.moving + ring.waiting, "slot of the ring is", "slots of the ring are") {
            _ if ring.moving + ring.waiting == 0 => {}
            slots if ring.unchanged_ms > STUCK_MOVE_MS && ring.unavailable == 0 => {
                let what = format!("{slots} still to move, but none has moved for {} min", ring.unchanged_ms / 60_000);
                let advice = "A move needs a leader, the new owners, and a majority of the old owners. If these \
                    nodes are up, check their logs for errors.";
                self.add(Code::RING_MOVING.warning(what, advice));
            }
            slots => self.add(Code::RING_MOVING.note(format!("{slots} still to move"), "")),
        }
        if let Some(kept) = ring.kept_deletes.as_ref().filter(|kept| kept.oldest_ms > OLD_TOMBSTONE_MS) {
            let advice = "Each deleted key takes some space until all nodes have received the delete. Start the nodes \
                that are down. Only if a node's disk is lost, run `muster cluster retire NODE --abandon-data`, which \
                gives up any ring writes that only this node has.";
            // After a long sleep or shutdown, all tombstones are old until the nodes have compared their data again.
            let is_blocked = ring.moving + ring.waiting > 0 || ring.nodes.iter().any(|node| !node.alive);
            let (level, advice) = if is_blocked { (Level::Warning, advice) } else { (Level::Note, "") };
            self.add(Code::OLD_TOMBSTONES.at(level, format!("in the ring, {}", describe_tombstones(kept)), advice));
        }
    }

    /// Reports the conditions of the nodes that no other check covers, including those with unknown codes. Each comes
    /// once, with all nodes that report it.
    fn check_node_conditions(&mut self, evidence: &Evidence) {
        let mut covered = Vec::from(COVERED_BY_CHECKS);
        // `check_registries` reports a registry that the doctor cannot reach either.
        if !evidence.registries.is_empty() && evidence.registries.iter().all(|view| view.response.is_err()) {
            covered.push(Code::REGISTRY_UNREACHABLE);
        }
        covered.extend(self.has_found(&Code::SEVERAL_CLUSTERS).then_some(Code::NAME_CONFLICT));
        let mut reporters: Vec<(Condition, BTreeSet<&str>)> = Vec::new();
        for status in node_statuses(evidence) {
            let derived = Vec::from_iter(diagnose_node(status).into_iter().map(|condition| condition.code));
            for condition in
                status.conditions.iter().filter(|it| !covered.contains(&it.code) && !derived.contains(&it.code))
            {
                let condition = condition.clone().about("");
                match reporters.iter_mut().find(|(known, _)| *known == condition) {
                    Some((_, names)) => drop(names.insert(&status.name)),
                    None => reporters.push((condition, [&*status.name].into())),
                }
            }
        }
        for (condition, names) in reporters {
            let subject = Vec::from_iter(names).join(", ");
            let client =
                condition.client.as_ref().map_or_else(String::new, |client| format!("; {client} holds the most"));
            self.add(Condition { what: format!("{subject}: {}{client}", condition.what), subject, ..condition });
        }
    }

    fn check_readiness(&mut self, evidence: &Evidence) {
        for node in &evidence.nodes {
            let Some(health) = &node.health else {
                // A status that another node has fetched has the verdict, but not the checks.
                if let Ok(status) = &node.status
                    && self.no_leader.is_none()
                    && status.health_of(status.id).is_some_and(|health| !health.ready)
                {
                    let what = format!("{} is not ready", self.name_and_id(status.id));
                    self.add_unless_explained(
                        status.id,
                        Code::NODE_UNREADY.warning(what, "Run `muster status ready` on its machine."),
                    );
                }
                continue;
            };
            let is_outdated = node.status.as_ref().is_ok_and(|status| self.old_disks.contains(&status.id));
            // If the missing leader has already been reported, skip the readiness checks that fail only for that
            // reason.
            let is_unexplained = |name: &str, check: &Check| {
                let needs_leader =
                    ["leader", "replica", "takeover"].contains(&name) || (name == "cluster" && is_outdated);
                let is_consequence = needs_leader && self.no_leader.is_some();
                !check.ok && !is_consequence
            };
            let failed = health.checks.iter().filter(|(name, check)| is_unexplained(name, check));
            let is_taking_over = failed.clone().all(|(name, _)| name == "takeover");
            let failed: Vec<String> = failed.map(|(name, check)| format!("{name}: {}", check.message)).collect();
            if failed.is_empty() {
                continue;
            }
            let failed = failed.join("; ");
            match &node.status {
                // `check_cluster_ids` has already reported why this node has no cluster.
                Ok(status) if status.cluster_id.is_none() => {}
                // Skip a new node that is unready only because it is still taking over from nodes that are down.
                // Earlier findings already report the nodes that are down.
                Ok(_) if is_taking_over && self.explained.iter().any(|id| !self.is_up(*id)) => {}
                Ok(status) => self.add_unless_explained(
                    status.id,
                    Code::NODE_UNREADY.warning(format!("{} is not ready: {failed}", self.name_and_id(status.id)), ""),
                ),
                // `check_starting_nodes` has already reported this node.
                Err(_) if health.checks.contains_key(network::STARTUP_CHECK) => {}
                Err(_) => self.add(
                    Code::NODE_UNREADY
                        .warning(format!("{} is not ready: {failed}", node.address), "")
                        .about(&node.address),
                ),
            }
        }
    }

    fn check_versions(&mut self, evidence: &Evidence) {
        let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for status in node_statuses(evidence) {
            versions.entry(&status.version).or_default().push(&status.name);
        }
        if versions.len() > 1 {
            let sides = versions.iter().map(|(version, names)| format!("{version} on {}", names.join(", ")));
            let what = format!("the nodes run different versions: {}", sides.collect::<Vec<_>>().join("; "));
            self.add(
                Code::MIXED_VERSIONS
                    .note(what, "This is expected during a rolling upgrade. Upgrade the remaining nodes."),
            );
        }
        if node_statuses(evidence).any(|status| status.holds_upgrade) {
            let what = "the upgrade is held by --hold-version, so the features of the new release are off";
            let advice =
                "Once all nodes are upgraded, run `muster cluster finalize-upgrade`. Until then, you can roll back.";
            self.add(Code::UPGRADE_HELD.note(what, advice));
        }
    }

    fn check_learner_progress(&mut self, evidence: &Evidence) {
        let leader = node_statuses(evidence).filter(|s| s.role == Some(Role::Leader)).max_by_key(|s| s.term);
        for learner in leader.iter().flat_map(|leader| &leader.learners) {
            let name = self.member_name(learner.id);
            match (learner.snapshot_percent, learner.lag) {
                (Some(percent), _) => self.add(
                    Code::CATCHING_UP.note(format!("{name} is receiving a snapshot: {percent} %"), "").about(&name),
                ),
                (None, Some(lag)) if lag > 0 && !self.explained.contains(&learner.id) => {
                    let lag = format_count(lag as usize, "entry", "entries");
                    self.add(Code::CATCHING_UP.note(format!("{name} is catching up: {lag} behind"), "").about(&name));
                }
                _ => {}
            }
        }
    }

    fn check_registries(&mut self, evidence: &Evidence) {
        let ids: BTreeSet<Uuid> = node_statuses(evidence).filter_map(|status| status.cluster_id).collect();
        let list =
            |ids: &mut dyn Iterator<Item = &Uuid>| ids.map(|id| format_short_id(*id)).collect::<Vec<_>>().join(", ");
        for view in &evidence.registries {
            let known = match &view.response {
                Ok(known) => known,
                Err(why) => {
                    let what = format!("the registry {} does not respond: {why}", view.address);
                    let advice =
                        "A running cluster needs no registry, but new nodes need a registry or --join to find peers.";
                    self.add(Code::REGISTRY_UNREACHABLE.warning(what, advice).about(&view.address));
                    continue;
                }
            };
            let Some(cluster) = &known.cluster else { continue };
            if cluster.seen.len() > 1 {
                let seen = list(&mut cluster.seen.iter());
                let what = format!("nodes of different clusters ({seen}) register at {} under one name", view.address);
                let advice = "`muster status registry` shows which nodes belong together. Give each cluster a registry of its \
                    own. If a node has joined the wrong cluster, see docs/operations/identity.md.";
                self.add(Code::SEVERAL_CLUSTERS.critical(what, advice).about(&view.address));
            }
            if let Some(record) = &cluster.record
                && !ids.is_empty()
                && !ids.contains(&record.cluster_id)
            {
                let what = format!(
                    "the registry {} records the cluster {} under this name, but the nodes belong to {}",
                    view.address,
                    format_short_id(record.cluster_id),
                    list(&mut ids.iter())
                );
                let why = if record.replaces.iter().any(|id| ids.contains(id)) {
                    "That cluster has replaced this one, so clients and new nodes go there. Only if you have undone the \
                     takeover, delete"
                } else {
                    "New nodes would look for the wrong cluster. Delete"
                };
                // Include the cluster id in the suggested command, so that running it twice cannot delete a newer
                // record.
                let advice = format!(
                    "{why} the record with `muster cluster release-name \
                     -r {} --cluster {} {}`.",
                    shell_quote(&view.address),
                    shell_quote(&cluster.name),
                    record.cluster_id
                );
                self.add(Code::REGISTRY_MISMATCH.warning(what, advice).about(&view.address));
            }
        }
    }
}

/// Describes a cluster's nodes, age, revision and size, so that an operator can decide which of several clusters with
/// the same name to keep.
fn describe_cluster(id: Uuid, nodes: &[&Status]) -> String {
    let names: Vec<&str> = nodes.iter().map(|status| status.name.as_str()).collect();
    let max = |number: fn(&Status) -> Option<u64>| nodes.iter().filter_map(|status| number(status)).max();
    let age = match max(|status| status.cluster_age_ms) {
        Some(ms) => format!("{} old", format_age(Duration::from_millis(ms))),
        None => "of unknown age".to_owned(),
    };
    let revision = max(|status| Some(status.revision)).unwrap_or_default();
    let keys = max(|status| status.keys)
        .map_or("uncounted keys".to_owned(), |keys| format_count(keys as usize, "key", "keys"));
    let bytes = max(|status| Some(status.disk.state_bytes.saturating_add(status.disk.ring_bytes))).unwrap_or_default();
    format!(
        "{} on {} is {age}, at revision {revision}, with {keys} and {} MiB",
        format_short_id(id),
        names.join(", "),
        bytes >> 20
    )
}

/// Returns the nodes that are down although they own slots of the ring or are receiving some.
fn down_slot_owners(ring: &Ring) -> impl Iterator<Item = &RingNode> {
    ring.nodes.iter().filter(|node| !node.alive && node.slots + node.filling > 0)
}

/// Whether a node runs, but has a reason not to serve the ring. For example, it may not vote yet. Other findings say
/// why.
fn runs_without_serving(evidence: &Evidence, id: Uuid) -> bool {
    let status = node_statuses(evidence).find(|status| status.id == id);
    let is_out = |status: &Status| match status.disk.stalled_ms {
        Some(ms) => ms >= OUTAGE_MS,
        None => status.health_of(id).is_some_and(|health| !health.up),
    };
    status.is_some_and(|status| has_lost_leader(status) || is_out(status))
        || waiting_rebuilds(evidence).any(|node| node.id == id)
}

/// Says that these owners are in some `state`. Returns `None` if there are no owners.
fn describe_owners(owners: &[&RingNode], state: &str) -> Option<String> {
    let labels = Vec::from_iter(owners.iter().map(|owner| format!("{} ({})", owner.name, format_short_id(owner.id))));
    match &labels[..] {
        [] => None,
        [one] => Some(format!("{one} is {state}")),
        _ => Some(format!("{} are {state}", labels.join(", "))),
    }
}

fn node_statuses(evidence: &Evidence) -> impl Iterator<Item = &Status> {
    evidence.nodes.iter().filter_map(|node| node.status.as_ref().ok())
}

#[cfg(test)]
mod tests;
