//! Turns the answers into findings, the most important first. Pure: no network, no clock.

mod network;
mod security;

use std::collections::{BTreeMap, BTreeSet};

use muster_api::cluster::{Member, MemberState, Role, Status};
use muster_api::health::{Check, Finding, Level};
use uuid::Uuid;

use super::Evidence;
use crate::views::{self, up_elsewhere};
use crate::words::{called, count, kept_deletes, short};

/// 100 ms: twice the default heartbeat. Every write waits for a log sync.
const SLOW_SYNC_MS: f64 = 100.0;
/// 256 MiB: room for a log segment, a snapshot, and a few minutes to act.
const LITTLE_SPACE: u64 = 256 << 20;

/// Two minutes without a step of any move. A step usually takes less than a second.
const STUCK_MS: u64 = 120_000;
/// One day. Usually, deletes are kept for a minute or two.
const KEPT_LONG_MS: u64 = 86_400_000;

/// A node says this of itself if its disk was rolled back.
const OLD_COPY: &str = "data dir is an old copy";
/// The check `cluster` of `/readyz` begins with this, unless the node knows of another cluster with the same name.
const ONE_CLUSTER: &str = "part of cluster";

/// Returns the findings, the worst first.
///
/// Within a level, findings keep the order of the checks, which goes from causes to consequences.
pub fn diagnose(evidence: &Evidence) -> Vec<Finding> {
    let mut report = Report::new(evidence);
    report.silence(evidence);
    report.identity(evidence);
    report.leadership(evidence);
    report.disks(evidence);
    report.streams(evidence);
    report.gossip(evidence);
    report.tolerance(evidence);
    report.ring(evidence);
    report.readiness(evidence);
    report.security(evidence);
    report.versions(evidence);
    report.learners(evidence);
    report.registries(evidence);
    report.findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    report.findings
}

struct Report {
    findings: Vec<Finding>,
    /// Every member that any node named.
    members: Vec<Member>,
    /// The nodes that answered this command.
    reached: BTreeSet<Uuid>,
    /// The nodes that did not answer, but are up (see [`up_elsewhere`]).
    up_elsewhere: BTreeSet<Uuid>,
    /// The nodes that know no leader and must not vote, because their disks are old copies.
    old_disks: BTreeSet<Uuid>,
}

impl Report {
    fn new(evidence: &Evidence) -> Self {
        let mut members: BTreeMap<Uuid, Member> = BTreeMap::new();
        for list in evidence.nodes.iter().filter_map(|node| node.members.as_ref().ok()) {
            for member in &list.members {
                members.entry(member.id).or_insert_with(|| member.clone());
            }
        }
        let is_old = |status: &&Status| status.no_leader_reason.as_ref().is_some_and(|why| why.contains(OLD_COPY));
        Self {
            findings: Vec::new(),
            members: members.into_values().collect(),
            reached: statuses(evidence).map(|status| status.id).collect(),
            up_elsewhere: &up_elsewhere(&evidence.nodes) - &evidence.silent_peers,
            old_disks: statuses(evidence).filter(is_old).map(|status| status.id).collect(),
        }
    }

    fn add(&mut self, level: Level, what: impl Into<String>, advice: impl Into<String>) {
        self.findings.push(Finding { level, what: what.into(), advice: advice.into() });
    }

    fn name(&self, id: Uuid) -> String {
        called(id, &self.members)
    }

    fn names<'a>(&self, ids: impl IntoIterator<Item = &'a Uuid>) -> String {
        ids.into_iter().map(|id| self.name(*id)).collect::<Vec<_>>().join(", ")
    }

    fn is_up(&self, id: Uuid) -> bool {
        self.reached.contains(&id) || self.up_elsewhere.contains(&id)
    }

    fn identity(&mut self, evidence: &Evidence) {
        let mut clusters: BTreeMap<Uuid, Vec<&str>> = BTreeMap::new();
        let mut waiting = Vec::new();
        for status in statuses(evidence) {
            match status.cluster_id {
                Some(id) => clusters.entry(id).or_default().push(&status.name),
                None => waiting.push(status.name.as_str()),
            }
        }
        if clusters.len() > 1 {
            let sides = clusters.iter().map(|(id, names)| format!("{} ({})", names.join(", "), short(*id)));
            let sides = sides.collect::<Vec<_>>().join(" and ");
            self.add(
                Level::Critical,
                format!("several clusters have the same name, and they never merge: {sides}"),
                "Decide whose data to keep. Stop the nodes of the others, move their data dirs away, and start them again.",
            );
        } else {
            self.other_clusters(evidence);
        }
        if !waiting.is_empty() {
            let verb = if waiting.len() == 1 { "is" } else { "are" };
            let mut new = statuses(evidence).filter(|status| status.cluster_id.is_none());
            let advice =
                new.find_map(|status| Some(format!("{} says: {}", status.name, status.no_leader_reason.as_ref()?)));
            let advice = advice.unwrap_or_default();
            self.add(Level::Critical, format!("{} {verb} in no cluster yet", waiting.join(", ")), advice);
        }
    }

    /// A node that meets another cluster with its name, through gossip or a registry, stays ready and tells of it.
    fn other_clusters(&mut self, evidence: &Evidence) {
        let mut told: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for node in &evidence.nodes {
            let Ok(status) = &node.status else { continue };
            let Some(health) = &node.health else { continue };
            let check = health.checks.get("cluster").filter(|check| check.ok);
            if let Some(check) = check.filter(|check| !check.message.starts_with(ONE_CLUSTER)) {
                told.entry(&check.message).or_default().push(&status.name);
            }
        }
        for (message, names) in told {
            let what = format!("two clusters have the same name, according to {}: {message}", names.join(", "));
            self.add(Level::Critical, what, "");
        }
    }

    fn leadership(&mut self, evidence: &Evidence) {
        let all: Vec<&Status> = statuses(evidence).filter(|status| status.cluster_id.is_some()).collect();
        if all.is_empty() {
            return;
        }
        // A leader that has lost its majority no longer names itself, although followers may still name it.
        let leads = |status: &&Status| match status.leader {
            Some(leader) => leader == status.id || self.up_elsewhere.contains(&leader),
            None => false,
        };
        if !all.iter().any(leads) {
            let what = self.why_no_leader(&all);
            let advice = self.how_to_get_a_leader(&all);
            return self.add(Level::Critical, what, advice);
        }
        for status in &all {
            if status.leader.is_none() {
                let why = status.no_leader_reason.as_deref().map_or(String::new(), |why| format!(": {why}"));
                let what = format!("{} knows no leader, but other nodes do{why}", status.name);
                self.add(Level::Warning, what, "It answers local reads only. Check which nodes it cannot reach.");
            }
        }
        let latest = all.iter().map(|status| status.term).max().unwrap_or_default();
        let leaders: BTreeSet<Uuid> = all.iter().filter(|s| s.term == latest).filter_map(|s| s.leader).collect();
        if leaders.len() > 1 {
            let names = leaders.iter().map(|id| self.name(*id)).collect::<Vec<_>>().join(" and ");
            self.add(
                Level::Warning,
                format!("nodes disagree about the leader: {names}"),
                "An election may be under way. If this persists, check which nodes cannot reach each other.",
            );
        }
    }

    fn why_no_leader(&self, all: &[&Status]) -> String {
        let named: BTreeSet<Uuid> = all.iter().filter_map(|status| status.leader).collect();
        if let Some(gone) = named.difference(&self.reached).next() {
            let name = self.name(*gone);
            return format!("the leader, {name}, does not answer, and no other node has taken over: writes fail");
        }
        let others = all.iter().filter(|status| !self.old_disks.contains(&status.id));
        let mut reasons: BTreeSet<String> = others.filter_map(|status| status.no_leader_reason.clone()).collect();
        if !self.old_disks.is_empty() {
            reasons.insert(format!("old copies of disks must not vote: {}", self.names(&self.old_disks)));
        }
        let reasons = reasons.into_iter().collect::<Vec<_>>().join("; ");
        let why = if reasons.is_empty() { String::new() } else { format!(" ({reasons})") };
        format!("there is no leader, so writes fail{why}")
    }

    fn how_to_get_a_leader(&self, all: &[&Status]) -> String {
        let voters: BTreeSet<Uuid> = all.iter().flat_map(|status| &status.voters).map(|voter| voter.id).collect();
        let missing: Vec<Uuid> = voters.iter().copied().filter(|id| !self.is_up(*id)).collect();
        let needed = voters.len() / 2 + 1;
        let old = voters.intersection(&self.old_disks).count();
        if old > 0 && voters.len() - old < needed {
            return "Bring back the newer disks. Or, if you want the older state, stop all nodes, delete the file `witness` in every data dir, and start them (docs/internals/storage.md).".to_owned();
        }
        if voters.is_empty() || voters.len() - missing.len() - old >= needed {
            return "Enough voters are up. Check below which of them cannot reach each other. An election takes less than a second.".to_owned();
        }
        format!(
            "{needed} of {} voters must be up. Bring back {}{}. No data is lost meanwhile. (If their disks are lost for good, see docs/operations/recovery.md.)",
            voters.len(),
            if missing.len() == 1 { "" } else { "enough of " },
            self.names(&missing)
        )
    }

    fn disks(&mut self, evidence: &Evidence) {
        for status in statuses(evidence) {
            let name = &status.name;
            let disk = &status.disk;
            if let Some(ms) = disk.stalled_ms {
                let what = format!("the disk of {name} has not responded for {} s", ms / 1_000);
                let advice = "The node neither leads nor acknowledges writes until the disk responds. Check the disk and the machine.";
                self.add(Level::Critical, what, advice);
            }
            if disk.full {
                let what = format!("the disk of {name} is full: it refuses writes");
                self.add(
                    Level::Critical,
                    what,
                    "Delete keys or free some space. For the ring, more nodes also help. Writes then resume by themselves.",
                );
            } else if disk.free_bytes > 0 && disk.free_bytes < LITTLE_SPACE {
                let what = format!("the disk of {name} has only {} MiB left", disk.free_bytes >> 20);
                self.add(Level::Warning, what, "Free some space before the node has to refuse writes.");
            }
            if disk.sync_ms_p99 > SLOW_SYNC_MS {
                let p50 = disk.sync_ms_p50;
                let p99 = disk.sync_ms_p99;
                let what = format!("the disk of {name} is slow: log syncs take {p50:.0} ms, the slowest {p99:.0} ms");
                let advice =
                    "Check what else writes to it. If the node leads, `muster leader transfer` reduces the effect.";
                self.add(Level::Warning, what, advice);
            }
        }
    }

    fn tolerance(&mut self, evidence: &Evidence) {
        // The leader knows best, otherwise the node that has applied most.
        let ranked = |s: &&Status| (s.role == Some(Role::Leader), s.term, s.applied_index);
        let Some(best) = statuses(evidence).max_by_key(ranked) else { return };
        let dead = |state: Option<MemberState>| matches!(state, Some(MemberState::Failed | MemberState::Left));
        let gone = best.voters.iter().filter(|voter| dead(voter.state) && !self.is_up(voter.id));
        let gone: Vec<String> = gone.map(|voter| self.name(voter.id)).collect();
        if !gone.is_empty() {
            let what = match gone.len() {
                1 => format!("{} is down and still counted as a voter", gone[0]),
                _ => format!("{} are down and still counted as voters", gone.join(", ")),
            };
            let advice = "While there is a leader, a learner takes the vote within 30 s. Without a learner, bring the node back or start a new one.";
            self.add(Level::Warning, what, advice);
        }
        if best.leader.is_none() {
            return; // Nothing works now, and `leadership` says why.
        }
        let voters = best.voters.len();
        let up = best.voters.iter().filter(|voter| self.is_up(voter.id)).count();
        let spare = up.saturating_sub(voters / 2 + 1).min(best.spare_voters());
        match (voters, spare) {
            (0, _) => {}
            (1, _) => self.add(
                Level::Note,
                "there is only one voter: if it stops, writes stop, and its disk holds the only copy",
                "Start two more nodes to tolerate one failure.",
            ),
            (_, 0) => self.add(
                Level::Warning,
                format!("no failure is tolerated now: {up} of {voters} voters are up"),
                match (up < voters, voters) {
                    (true, _) if best.learners.iter().any(|learner| self.is_up(learner.id)) => {
                        "A learner takes a vote as soon as it has caught up."
                    }
                    (true, _) => "Bring the others back, or start another node.",
                    (false, 2) => "Start another node: three voters tolerate one failure.",
                    (false, _) => "Some voters cannot reach each other, or the set of voters is just changing.",
                },
            ),
            _ => {
                let ring = match best.failures_tolerated as usize {
                    both if both < spare => format!(", but the ring tolerates {both}"),
                    _ => String::new(),
                };
                self.add(
                    Level::Note,
                    format!("{up} of {voters} voters are up; {spare} of them may fail now{ring}"),
                    "",
                );
            }
        }
        self.zones(best, evidence);
    }

    fn zones(&mut self, status: &Status, evidence: &Evidence) {
        let up: Vec<&Member> = self.members.iter().filter(|member| self.is_up(member.id)).collect();
        let zones: BTreeSet<&String> = up.iter().map(|member| &member.zone).filter(|zone| !zone.is_empty()).collect();
        let ring_needs = views::ring(&evidence.nodes).unwrap_or_default().needed_zones;
        let votes = |member: &Member| status.voters.iter().any(|voter| voter.id == member.id);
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
            ..=1 => (Level::Note, "It takes three zones to survive the loss of one."),
            2 => (Level::Warning, "It takes three zones to survive the loss of one. Start nodes in another zone."),
            _ => {
                (Level::Warning, "Votes and slots spread by themselves. Bring back or replace the nodes that are down.")
            }
        };
        if !needed.is_empty() {
            self.add(level, format!("writes stop if one of these zones fails: {}", needed.join(", ")), advice);
        }
        if !spare.is_empty() {
            self.add(Level::Note, format!("any one of these zones may fail now: {}", spare.join(", ")), "");
        }
    }

    fn ring(&mut self, evidence: &Evidence) {
        let Some(ring) = views::ring(&evidence.nodes) else { return };
        let owners = ring.nodes.iter().filter(|node| node.slots + node.filling > 0);
        let away: Vec<&str> = owners.filter(|node| !node.alive).map(|node| node.name.as_str()).collect();
        let is_one_away = !away.is_empty();
        let (away, back) = match away[..] {
            [] => ("some nodes are away".to_owned(), "them".to_owned()),
            [one] => (format!("{one} is away"), one.to_owned()),
            _ => (format!("{} are away", away.join(", ")), "them".to_owned()),
        };
        if ring.unavailable > 0 {
            let what = format!(
                "{} of {} slots of the ring have too few live owners, because {away}: most requests for their keys fail",
                ring.unavailable, ring.slots
            );
            let advice = format!(
                "Start {back} again. No data is lost meanwhile. (If disks are lost for good, see `muster ring forget --help`.)"
            );
            self.add(Level::Critical, what, advice);
        } else if ring.failures_tolerated == 0 && is_one_away {
            let what = format!("some keys of the ring would be unavailable after one more failure, because {away}");
            let advice = format!("Start {back} again. Or use `muster remove`, and other nodes copy the data.");
            self.add(Level::Warning, what, advice);
        }
        match count(ring.moving + ring.waiting, "slot of the ring is", "slots of the ring are") {
            _ if ring.moving + ring.waiting == 0 => {}
            slots if ring.unchanged_ms > STUCK_MS => {
                let what = format!("{slots} still to move, but none has moved for {} min", ring.unchanged_ms / 60_000);
                let advice = "A move needs a leader, the new owners, and a majority of the old ones. If all of them are up, their logs say what fails.";
                self.add(Level::Warning, what, advice);
            }
            slots => self.add(Level::Note, format!("{slots} still to move"), ""),
        }
        if let Some(kept) = ring.kept_deletes.as_ref().filter(|kept| kept.oldest_ms > KEPT_LONG_MS) {
            let advice = "Each deleted key takes some space until all nodes have received the delete. If a node is gone for good, use `muster remove` and then `muster ring forget`.";
            self.add(Level::Warning, format!("in the ring, {}", kept_deletes(kept)), advice);
        }
    }

    fn readiness(&mut self, evidence: &Evidence) {
        for node in &evidence.nodes {
            let Some(health) = node.health.as_ref().filter(|health| !health.ok) else { continue };
            if node.status.as_ref().is_ok_and(|status| status.cluster_id.is_none()) {
                continue; // `identity` says what it waits for.
            }
            let name = node.status.as_ref().map_or(node.address.clone(), |status| status.name.clone());
            // `leadership` has reported the old copies.
            let is_news = |check: &Check| !check.ok && !check.message.contains(OLD_COPY);
            for (check, failed) in health.checks.iter().filter(|(_, check)| is_news(check)) {
                self.add(Level::Warning, format!("{name} is not ready: {check}: {}", failed.message), "");
            }
        }
    }

    fn versions(&mut self, evidence: &Evidence) {
        let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for status in statuses(evidence) {
            versions.entry(&status.version).or_default().push(&status.name);
        }
        if versions.len() > 1 {
            let sides = versions.iter().map(|(version, names)| format!("{version} on {}", names.join(", ")));
            let what = format!("the nodes run different versions: {}", sides.collect::<Vec<_>>().join("; "));
            self.add(Level::Note, what, "This is fine during an upgrade. Finish it.");
        }
    }

    fn learners(&mut self, evidence: &Evidence) {
        let leader = statuses(evidence).filter(|s| s.role == Some(Role::Leader)).max_by_key(|s| s.term);
        for learner in leader.iter().flat_map(|leader| &leader.learners) {
            let name = self.name(learner.id);
            match (learner.snapshot_percent, learner.lag) {
                _ if matches!(learner.state, None | Some(MemberState::Failed | MemberState::Left)) => {
                    let what = format!("the learner {name} ({}) is down", short(learner.id));
                    self.add(Level::Note, what, "The cluster drops it after `replace-after`, until it returns.");
                }
                (Some(percent), _) => self.add(Level::Note, format!("{name} receives a snapshot: {percent} %"), ""),
                (None, Some(lag)) if lag > 0 => {
                    self.add(Level::Note, format!("{name} is catching up: {lag} entries behind"), "");
                }
                _ => {}
            }
        }
    }

    fn registries(&mut self, evidence: &Evidence) {
        let ids: BTreeSet<Uuid> = statuses(evidence).filter_map(|status| status.cluster_id).collect();
        let list = |ids: &mut dyn Iterator<Item = &Uuid>| ids.map(|id| short(*id)).collect::<Vec<_>>().join(", ");
        for view in &evidence.registries {
            let known = match &view.answer {
                Ok(known) => known,
                Err(why) => {
                    let what = format!("the registry {} does not answer: {why}", view.address);
                    let advice =
                        "A running cluster does not need it, but new nodes need one (or --join) to find their peers.";
                    self.add(Level::Warning, what, advice);
                    continue;
                }
            };
            let Some(cluster) = &known.cluster else { continue };
            if cluster.seen.len() > 1 {
                let seen = list(&mut cluster.seen.iter());
                let what = format!("nodes of different clusters ({seen}) register at {} under one name", view.address);
                let advice = "`muster registry` shows which nodes belong together. Rename one of the clusters.";
                self.add(Level::Critical, what, advice);
            }
            if let Some(founding) = &cluster.founding
                && !ids.is_empty()
                && !ids.contains(&founding.cluster_id)
            {
                let what = format!(
                    "the registry {} records the cluster {} under this name, but the nodes belong to {}",
                    view.address,
                    short(founding.cluster_id),
                    list(&mut ids.iter())
                );
                // The id makes the call harmless when it is repeated.
                let advice = format!(
                    "New nodes would look for the wrong cluster. Delete the record with `muster registry -r {} --cluster {:?} --forget {}`.",
                    view.address, cluster.name, founding.cluster_id
                );
                self.add(Level::Warning, what, advice);
            }
        }
    }
}

fn statuses(evidence: &Evidence) -> impl Iterator<Item = &Status> {
    evidence.nodes.iter().filter_map(|node| node.status.as_ref().ok())
}

#[cfg(test)]
mod tests;
