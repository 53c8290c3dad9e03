//! Turns the answers into findings, the most important first. Pure: no network, no clock.

mod faults;
mod network;
mod security;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_api::cluster::{Member, Members, Role, Status};
use muster_api::health::{Check, Finding, Level};
use muster_api::ring::{Ring, RingNode};
use uuid::Uuid;

use super::Evidence;
use crate::views::{self, up_elsewhere};
use crate::words::{ago, called, count, kept_deletes, short};

/// Two minutes without a step of any move. A step usually takes less than a second.
const STUCK_MS: u64 = 120_000;
/// One day. Usually, deletes are kept for a minute or two.
const KEPT_LONG_MS: u64 = 86_400_000;

/// A node says this of itself if its disk was rolled back.
const OLD_COPY: &str = "data dir is an old copy";
/// A node without a leader says this before the names of the voters that it lacks.
const NOT_SEEN: &str = "not seen: ";
const NO_SPARE: &str = "; no further failure is tolerated";
const NOTHING_LOST: &str =
    "No data is lost meanwhile. (If their disks are lost for good, see docs/operations/recovery.md.)";
/// The check `cluster` of `/readyz` begins with this, unless the node knows of another cluster with the same name.
const ONE_CLUSTER: &str = "part of cluster";

/// Returns the findings, the worst first.
///
/// One cause gives one finding. The checks run from causes to consequences, and a check skips the members that an
/// earlier finding explains. Within a level, findings keep that order.
pub fn diagnose(evidence: &Evidence) -> Vec<Finding> {
    let mut report = Report::new(evidence);
    report.identity(evidence);
    report.leadership(evidence);
    report.ring_outage(evidence);
    report.silence(evidence);
    report.disks(evidence);
    report.faults(evidence);
    report.streams(evidence);
    report.gossip(evidence);
    report.slow_disks(evidence);
    report.lost_contact(evidence);
    report.readiness(evidence);
    report.ring(evidence);
    report.tolerance(evidence);
    report.security(evidence);
    report.versions(evidence);
    report.learners(evidence);
    report.registries(evidence);
    report.findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    report.findings
}

struct Report<'a> {
    findings: Vec<Finding>,
    /// The status of the leader, or else of the node that has come furthest. Its voters are the newest.
    best: Option<&'a Status>,
    /// Every member that any node named, as the best node describes it.
    members: Vec<Member>,
    /// The nodes that answered this command.
    reached: BTreeSet<Uuid>,
    /// The nodes that did not answer, but are up (see [`up_elsewhere`]).
    up_elsewhere: BTreeSet<Uuid>,
    /// The nodes that know no leader and must not vote, because their disks are old copies.
    old_disks: BTreeSet<Uuid>,
    /// The members whose trouble a finding has named.
    explained: BTreeSet<Uuid>,
    /// The position of the finding that there is no leader.
    no_leader: Option<usize>,
}

impl<'a> Report<'a> {
    fn new(evidence: &'a Evidence) -> Self {
        let best = statuses(evidence)
            .max_by_key(|status| (status.leader == Some(status.id), status.term, status.last_log_index));
        let mut lists: Vec<&Members> = evidence.nodes.iter().filter_map(|node| node.members.as_ref().ok()).collect();
        lists.sort_by_key(|list| best.is_none_or(|best| best.id != list.local));
        let mut members: BTreeMap<Uuid, Member> = BTreeMap::new();
        for member in lists.into_iter().flat_map(|list| &list.members) {
            members.entry(member.id).or_insert_with(|| member.clone());
        }
        let is_old = |status: &&Status| status.no_leader_reason.as_ref().is_some_and(|why| why.contains(OLD_COPY));
        Self {
            findings: Vec::new(),
            best,
            members: members.into_values().collect(),
            reached: statuses(evidence).map(|status| status.id).collect(),
            up_elsewhere: &up_elsewhere(&evidence.nodes) - &evidence.silent_peers,
            old_disks: statuses(evidence).filter(is_old).map(|status| status.id).collect(),
            explained: BTreeSet::new(),
            no_leader: None,
        }
    }

    fn add(&mut self, level: Level, what: impl Into<String>, advice: impl Into<String>) {
        self.findings.push(Finding { level, what: what.into(), advice: advice.into() });
    }

    /// Adds a finding that keeps a member from counting as a spare, and says so if no spare is left.
    fn add_cause(&mut self, id: Uuid, level: Level, mut what: String, advice: impl Into<String>) {
        if self.no_leader.is_none() && self.best.is_some_and(|best| self.is_without_spare(best)) {
            what += NO_SPARE;
        }
        self.explained.insert(id);
        self.add(level, what, advice);
    }

    /// Adds a warning about a member, unless an earlier finding explains it.
    fn add_symptom(&mut self, id: Uuid, what: String, advice: &str) {
        if self.explained.insert(id) {
            self.add(Level::Warning, what, advice);
        }
    }

    fn is_without_spare(&self, best: &Status) -> bool {
        best.failures_tolerated == 0 || self.spare_voters(best) == 0
    }

    /// The voters that may still fail. This command may have seen a death that the best node has not noticed yet.
    fn spare_voters(&self, best: &Status) -> usize {
        let up = best.voters.iter().filter(|voter| self.is_up(voter.id)).count();
        up.saturating_sub(best.voters.len() / 2 + 1).min(best.spare_voters())
    }

    /// The name and the short id of a member. Names and addresses are reused, so only the id is certain.
    fn label(&self, id: Uuid) -> String {
        format!("{} ({})", self.name(id), short(id))
    }

    fn name(&self, id: Uuid) -> String {
        called(id, &self.members)
    }

    fn names<'i>(&self, ids: impl IntoIterator<Item = &'i Uuid>) -> String {
        ids.into_iter().map(|id| self.name(*id)).collect::<Vec<_>>().join(", ")
    }

    fn is_up(&self, id: Uuid) -> bool {
        self.reached.contains(&id) || self.up_elsewhere.contains(&id)
    }

    fn identity(&mut self, evidence: &Evidence) {
        let mut clusters: BTreeMap<Uuid, Vec<&Status>> = BTreeMap::new();
        let mut waiting = Vec::new();
        for status in statuses(evidence) {
            match status.cluster_id {
                Some(id) => clusters.entry(id).or_default().push(status),
                None => waiting.push(status.name.as_str()),
            }
        }
        if clusters.len() > 1 {
            let sides: Vec<String> = clusters.iter().map(|(id, nodes)| describe_cluster(*id, nodes)).collect();
            self.add(
                Level::Critical,
                format!("several clusters have the same name, and they never merge: {}", sides.join("; ")),
                "The cluster that looks broken may have the only copy of the data. Save each with `muster backup --stale \
                 --endpoint NODE FILE`, and decide which to keep. Then stop the nodes of the others, move their data \
                 directories away, and start them again.",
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
            let advice = self.how_to_get_a_leader();
            self.no_leader = Some(self.findings.len());
            return self.add(Level::Critical, what, advice);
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

    fn lost_contact(&mut self, evidence: &Evidence) {
        for status in statuses(evidence) {
            if self.no_leader.is_none() && status.cluster_id.is_some() && status.leader.is_none() {
                let why = status.no_leader_reason.as_deref().map_or(String::new(), |why| format!(": {why}"));
                let what = format!("{} knows no leader, but other nodes do{why}", self.label(status.id));
                self.add_symptom(status.id, what, "It answers local reads only. Check which nodes it cannot reach.");
            }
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

    fn how_to_get_a_leader(&mut self) -> String {
        let voters: BTreeSet<Uuid> = self.best.iter().flat_map(|best| &best.voters).map(|voter| voter.id).collect();
        let missing: Vec<Uuid> = voters.iter().copied().filter(|id| !self.is_up(*id)).collect();
        let needed = voters.len() / 2 + 1;
        let old = voters.intersection(&self.old_disks).count();
        if old > 0 && voters.len() - old < needed {
            return "Bring back the newer disks. Or, if you want the older state, stop all nodes, delete the file `witness` in every data dir, and start them (docs/internals/storage.md).".to_owned();
        }
        // A node that was down may know of later voters than any that are up.
        let lacks_quorum =
            self.best.and_then(|best| best.no_leader_reason.as_ref()).is_some_and(|why| why.contains(NOT_SEEN));
        if voters.is_empty() || voters.len() - missing.len() - old >= needed {
            if lacks_quorum {
                return format!(
                    "Start the voters that are not seen, or check that the others can reach them. {NOTHING_LOST}"
                );
            }
            return "Enough voters are up. Check below which of them cannot reach each other. An election takes less than a second.".to_owned();
        }
        self.explained.extend(&missing);
        format!(
            "{needed} of {} voters must be up. Bring back {}{}. {NOTHING_LOST}",
            voters.len(),
            if missing.len() == 1 { "" } else { "enough of " },
            missing.iter().map(|id| self.label(*id)).collect::<Vec<_>>().join(", ")
        )
    }

    fn tolerance(&mut self, evidence: &Evidence) {
        // Without a leader nothing works, and `leadership` says why.
        let Some(best) = self.best.filter(|best| best.leader.is_some() && self.no_leader.is_none()) else { return };
        let voters = best.voters.len();
        let up = best.voters.iter().filter(|voter| self.is_up(voter.id)).count();
        // A finding about a cause has usually said that no spare is left.
        let is_explained =
            self.findings.iter().any(|finding| finding.level == Level::Critical || finding.what.ends_with(NO_SPARE));
        match (voters, self.spare_voters(best)) {
            (0, _) => {}
            (1, _) => self.add(
                Level::Note,
                "there is only one voter: if it stops, writes stop, and its disk holds the only copy",
                "Start two more nodes to tolerate one failure.",
            ),
            (_, 0) if is_explained => {}
            (_, 0) => self.add(
                Level::Warning,
                format!("no failure is tolerated now: {up} of {voters} voters are up"),
                match voters {
                    2 => "Start another node: three voters tolerate one failure.",
                    _ => "A voter is catching up or cannot reach the leader, or the voters are changing. Try again in a moment.",
                },
            ),
            (_, _) if best.failures_tolerated == 0 && !is_explained => self.add(
                Level::Warning,
                "the ring tolerates no failure now: some slots lack a third healthy copy",
                "Stop no node until `muster wait safe-to-stop` succeeds.",
            ),
            (_, spare) => {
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
        let votes = |member: &Member| {
            status.voters.iter().any(|voter| voter.id == member.id)
                && views::faults(&evidence.nodes, member.id).is_empty()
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

    fn ring_outage(&mut self, evidence: &Evidence) {
        let Some(ring) = views::ring(&evidence.nodes).filter(|ring| ring.unavailable > 0) else { return };
        let slots = format!("{} of {} slots of the ring have too few live owners", ring.unavailable, ring.slots);
        let down: Vec<&RingNode> = down_owners(&ring).collect();
        if let Some(at) = self.no_leader
            && down.iter().all(|owner| self.explained.contains(&owner.id))
        {
            self.findings[at].what += &format!("; {slots}");
            return;
        }
        self.explained.extend(down.iter().map(|owner| owner.id));
        let labels: Vec<String> = down.iter().map(|owner| format!("{} ({})", owner.name, short(owner.id))).collect();
        let (cause, them) = match &labels[..] {
            [] => ("some nodes are down".to_owned(), "them"),
            [one] => (format!("{one} is down"), "it"),
            _ => (format!("{} are down", labels.join(", ")), "them"),
        };
        let advice = format!(
            "Start {them} again, and stop no other node. No data is lost meanwhile. (If disks are lost for good, see `muster ring forget --help`.)"
        );
        self.add(Level::Critical, format!("{slots}, because {cause}: most requests for their keys fail"), advice);
    }

    fn ring(&mut self, evidence: &Evidence) {
        let Some(ring) = views::ring(&evidence.nodes) else { return };
        // An owner that was replaced or removed is no longer a member, but keeps its slots until they have moved.
        if ring.failures_tolerated == 0 {
            for owner in down_owners(&ring) {
                let what = format!(
                    "{} ({}) is down and still owns {} slots of the ring{NO_SPARE}",
                    owner.name,
                    short(owner.id),
                    owner.slots
                );
                self.add_symptom(owner.id, what, "Stop no other node until `muster wait safe-to-stop` succeeds.");
            }
        }
        match count(ring.moving + ring.waiting, "slot of the ring is", "slots of the ring are") {
            _ if ring.moving + ring.waiting == 0 => {}
            slots if ring.unchanged_ms > STUCK_MS && ring.unavailable == 0 => {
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
            let Some(health) = &node.health else { continue };
            // Without a leader, the checks that need one say nothing new.
            let is_news = |name: &str, check: &Check| {
                let needs_leader =
                    ["leader", "replica", "takeover"].contains(&name) || check.message.contains(OLD_COPY);
                let is_consequence = needs_leader && self.no_leader.is_some();
                !check.ok && !is_consequence
            };
            let failed = health.checks.iter().filter(|(name, check)| is_news(name, check));
            let failed: Vec<String> = failed.map(|(name, check)| format!("{name}: {}", check.message)).collect();
            if failed.is_empty() {
                continue;
            }
            let failed = failed.join("; ");
            match &node.status {
                // `identity` says what it waits for.
                Ok(status) if status.cluster_id.is_none() => {}
                // A new node waits for the nodes that are down.
                Ok(_) if failed.starts_with("takeover") && self.explained.iter().any(|id| !self.is_up(*id)) => {}
                Ok(status) => {
                    self.add_symptom(status.id, format!("{} is not ready: {failed}", self.label(status.id)), "")
                }
                Err(_) => self.add(Level::Warning, format!("{} is not ready: {failed}", node.address), ""),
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
        if statuses(evidence).any(|status| status.holds_upgrade) {
            let what = "the upgrade is held by --hold-version, so the features of the new release are off";
            let advice = "Run `muster finalize-upgrade` once you no longer need a way back, or roll back to the previous release.";
            self.add(Level::Note, what, advice);
        }
    }

    fn learners(&mut self, evidence: &Evidence) {
        let leader = statuses(evidence).filter(|s| s.role == Some(Role::Leader)).max_by_key(|s| s.term);
        for learner in leader.iter().flat_map(|leader| &leader.learners) {
            let name = self.name(learner.id);
            match (learner.snapshot_percent, learner.lag) {
                (Some(percent), _) => self.add(Level::Note, format!("{name} receives a snapshot: {percent} %"), ""),
                (None, Some(lag)) if lag > 0 && !self.explained.contains(&learner.id) => {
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

/// Describes a cluster by the facts that tell which of two has the real data.
fn describe_cluster(id: Uuid, nodes: &[&Status]) -> String {
    let names: Vec<&str> = nodes.iter().map(|status| status.name.as_str()).collect();
    let max = |number: fn(&Status) -> Option<u64>| nodes.iter().filter_map(|status| number(status)).max();
    let age = match max(|status| status.cluster_age_ms) {
        Some(ms) => format!("{} old", ago(Duration::from_millis(ms))),
        None => "of unknown age".to_owned(),
    };
    let revision = max(|status| Some(status.revision)).unwrap_or_default();
    let keys =
        max(|status| status.keys).map_or("uncounted keys".to_owned(), |keys| count(keys as usize, "key", "keys"));
    let bytes = max(|status| Some(status.disk.state_bytes.saturating_add(status.disk.ring_bytes))).unwrap_or_default();
    format!(
        "{} on {} is {age}, at revision {revision}, with {keys} and {} MiB",
        short(id),
        names.join(", "),
        bytes >> 20
    )
}

fn down_owners(ring: &Ring) -> impl Iterator<Item = &RingNode> {
    ring.nodes.iter().filter(|node| !node.alive && node.slots + node.filling > 0)
}

fn statuses(evidence: &Evidence) -> impl Iterator<Item = &Status> {
    evidence.nodes.iter().filter_map(|node| node.status.as_ref().ok())
}

#[cfg(test)]
mod tests;
