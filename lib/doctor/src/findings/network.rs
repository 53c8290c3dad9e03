//! Findings about nodes that do not respond, or that cannot reach each other.

use std::collections::{BTreeMap, BTreeSet};

use muster_api::FailureKind;
use muster_api::cluster::{Member, MemberState, Role, Status};
use muster_api::health::LinkFault;
use uuid::Uuid;

use super::{Code, Evidence, Level, RETRY_ADVICE, Report, node_statuses};
use crate::views::{NodeView, current_members, dropped_replicas};
use crate::words::{format_short_id, member_state_name};

/// The only check in `/readyz` of a node that has not opened its data.
pub(super) const STARTUP_CHECK: &str = "startup";

impl Report<'_> {
    /// Sorts the nodes without a status by what else is known about them.
    pub(super) fn classify_silent_nodes(&mut self, evidence: &Evidence) {
        for id in &evidence.unresponsive_peers {
            if self.best.and_then(|best| best.health_of(*id)).is_none_or(|health| !health.up) {
                self.unchecked.remove(id);
            }
        }
        for member in current_members(&self.members).filter(|member| !self.reached.contains(&member.id)) {
            for node in evidence.nodes.iter().filter(|node| node.address == member.http && node.status.is_err()) {
                if is_standing_by(node) {
                    self.unchecked.remove(&member.id);
                    self.standing_by.insert(member.id);
                } else if node.health.is_some() || node.members.is_ok() {
                    self.unchecked.insert(member.id);
                } else if node.failure == FailureKind::ConnectionRefused {
                    self.refused.insert(member.id);
                }
            }
        }
    }

    /// Reports nodes that register the same address, as they do behind a port forwarder that hides the real one.
    pub(super) fn check_shared_addresses(&mut self, evidence: &Evidence) {
        // In a working cluster, a registry briefly lists both a dead node and its replacement.
        if self.best.is_some_and(|best| best.leader.is_some() && best.assembling.is_none()) {
            return;
        }
        let mut nodes: BTreeMap<&str, BTreeMap<Uuid, &str>> = BTreeMap::new();
        for node in evidence.registries.iter().flat_map(|view| &view.response).flat_map(|known| &known.nodes) {
            nodes.entry(&node.peer).or_default().insert(node.id, &node.name);
        }
        for (address, names) in nodes.into_iter().filter(|(_, names)| names.len() > 1) {
            let names = Vec::from_iter(names.into_values()).join(", ");
            let what = format!("several nodes advertise the same address, {address}: {names}");
            self.add(Code::WRONG_ADDRESS.critical(what, crate::SHARED_ADDRESS_ADVICE).about(&names));
        }
    }

    /// Reports the nodes that respond to probes, but have not opened their data.
    pub(super) fn check_starting_nodes(&mut self, evidence: &Evidence) {
        for node in evidence.nodes.iter().filter(|node| node.status.is_err()) {
            let Some(check) = node.health.as_ref().and_then(|health| health.checks.get(STARTUP_CHECK)) else {
                continue;
            };
            let id = current_members(&self.members).find(|member| member.http == node.address).map(|member| member.id);
            if super::integrity::waiting_rebuilds(evidence).any(|waiting| Some(waiting.id) == id) {
                continue;
            }
            let name = id.map_or_else(|| node.address.clone(), |id| self.name_and_id(id));
            let what = format!("{name} is running, but cannot serve: {}", check.message);
            let advice = "Keep its data directory. If this lasts, its log has the details.";
            match id {
                Some(id) => self.add_for_member(id, Code::NODE_WAITING.warning(what, advice)),
                None => self.add(Code::NODE_WAITING.warning(what, advice).about(&node.address)),
            }
        }
    }

    pub(super) fn check_unreachable_nodes(&mut self, evidence: &Evidence) {
        if evidence.nodes.is_empty() && evidence.registries.iter().any(|view| view.response.is_err()) {
            let what = "any node, because the registry does not respond";
            return self.add_unchecked("", what, "The nodes may be running. Name one with --endpoint.");
        }
        if evidence.nodes.is_empty() {
            let what = format!("no node of the cluster `{}` is known", evidence.cluster);
            return self.add(Code::NO_NODES.critical(what, "Start nodes, or name one with --endpoint."));
        }
        let members: Vec<Member> = current_members(&self.members).cloned().collect();
        for member in &members {
            let id = member.id;
            let failure = find_status_request_error(evidence, &member.http);
            if self.reached.contains(&id) || self.standing_by.contains(&id) || self.explained.contains(&id) {
                continue;
            }
            if self.is_down(id) {
                self.report_down_member(evidence, member, failure);
                continue;
            }
            let why = failure.map_or("it was not asked".to_owned(), |(_, why)| {
                format!("it does not respond at {}: {why}", member.http)
            });
            let advice = match failure {
                Some((FailureKind::Timeout, _)) => RETRY_ADVICE,
                Some((kind @ FailureKind::Credentials, _)) => advice_for_request_error(kind),
                _ => "It may be running. Name an address that leads to it with --endpoint.",
            };
            self.add_unchecked(&member.name, &format!("{}: {why}", self.name_and_id(id)), advice);
        }
        for node in &evidence.nodes {
            // The address of a former member needs no finding: that node has been replaced or removed.
            let is_known = self.members.iter().any(|member| member.http == node.address);
            if let Some((kind, why)) = find_status_request_error(evidence, &node.address)
                && !is_known
            {
                let is_fenced = node.foreign.as_ref().is_some_and(|status| status.replaced_by.is_some());
                let mut advice =
                    if is_fenced { crate::FENCED_ADVICE } else { advice_for_request_error(kind) }.to_owned();
                if self.reached.is_empty() {
                    advice += " Or name another node with --endpoint, or a registry with --registry-address.";
                }
                let verb = match kind {
                    _ if node.foreign.is_some() => "is not a member",
                    FailureKind::Credentials => "does not accept this client",
                    _ => "does not respond",
                };
                let what = format!("{} {verb}: {why}", node.address);
                if self.reached.is_empty() {
                    self.add_unchecked(&node.address, &format!("the cluster: {what}"), &advice);
                } else {
                    self.add(Code::BAD_ENDPOINT.warning(what, advice).about(&node.address));
                }
            }
        }
        let relayed = members.iter().filter(|member| evidence.relayed.contains(&member.id));
        let relayed = Vec::from_iter(relayed.map(|member| format!("{} ({})", member.name, member.http))).join(", ");
        if !relayed.is_empty() {
            let subject = self.member_names(&evidence.relayed);
            let what = format!("not reachable from here, so checked through another node: {relayed}");
            let advice = "The client port may be slow, or its address may be valid only inside the cluster's network.";
            self.add(Code::RELAYED.note(what, advice).about(subject));
        }
        let dropped = dropped_replicas(&self.members).map(|member| &member.id);
        let dropped = self.member_names(dropped.filter(|id| !self.reached.contains(*id)));
        if !dropped.is_empty() {
            let what = format!("the cluster has dropped read replicas that it could not reach: {dropped}");
            self.add(
                Code::REPLICA_DROPPED
                    .note(what, "If such a replica is still running, it serves outdated data.")
                    .about(&dropped),
            );
        }
    }

    pub(super) fn check_partial_responses(&mut self, evidence: &Evidence) {
        for status in evidence.nodes.iter().filter(|node| node.is_partial).flat_map(|node| &node.status) {
            if status.cluster_id.is_some() && !self.explained.contains(&status.id) {
                let what = format!("{} completely: some requests timed out", self.name_and_id(status.id));
                self.add_unchecked(&status.name, &what, RETRY_ADVICE);
            }
        }
    }

    /// Reports a member that responds neither to the doctor nor to the other nodes. `failure` is the error of the
    /// doctor's own request, if it sent one.
    fn report_down_member(&mut self, evidence: &Evidence, member: &Member, failure: Option<(FailureKind, &str)>) {
        let has_address = |other: &&Member| other.http == member.http && self.reached.contains(&other.id);
        let successor = self.members.iter().find(has_address);
        let address = if member.http.is_empty() { "its address" } else { &member.http };
        let cause = match (successor, failure) {
            (Some(successor), _) => format!("{} now has its address, {address}", successor.name),
            (None, Some((FailureKind::ConnectionRefused, _))) => format!("nothing listens at {address}"),
            (None, Some((FailureKind::Timeout, _)) | None) => format!("nothing responds at {address}"),
            (None, Some((FailureKind::NoRoute, _))) => format!("there is no route to {address}"),
            (None, Some((_, why))) => format!("at {address}, {why}"),
        };
        let what = format!("{} is down: {cause}", self.name_and_id(member.id));
        if member.replica && member.role == Some(Role::Learner) {
            let advice = "It is a read replica, so only its own clients are affected.";
            return self.add_unless_explained(member.id, Code::NODE_DOWN.warning(what, advice));
        }
        let is_joining = |node: &NodeView| node.foreign.as_ref().is_some_and(|status| status.cluster_id.is_none());
        if successor.is_some() || evidence.nodes.iter().any(|node| node.address == member.http && is_joining(node)) {
            let advice = format!(
                "If the new node is its replacement, the cluster forgets the old one after `replace-after`. To do that \
                 now, run `muster cluster retire {}`.",
                format_short_id(member.id)
            );
            return self.add_for_member(member.id, Code::NODE_DOWN.warning(what, advice));
        }
        let is_fenced = |node: &NodeView| node.foreign.as_ref().is_some_and(|it| it.has_condition(&Code::FENCED));
        if evidence.nodes.iter().any(|node| node.address == member.http && is_fenced(node)) {
            return self.add_for_member(member.id, Code::NODE_DOWN.warning(what, "Its log says what to do."));
        }
        let step = match failure {
            Some((kind @ (FailureKind::Credentials | FailureKind::OtherCluster), _)) => advice_for_request_error(kind),
            Some((FailureKind::ConnectionRefused, _)) => "Start the node, and read in its log why it has stopped.",
            _ => "Start the node. If it is already running, check its log and its network.",
        };
        let advice = format!("{step} If the node is permanently gone, start a new node to replace it.");
        self.add_for_member(member.id, Code::NODE_DOWN.warning(what, advice));
    }

    /// Reports the links between running nodes that have failed their checks.
    pub(super) fn check_broken_links(&mut self, evidence: &Evidence) {
        let mut broken: BTreeMap<(Uuid, Uuid), LinkFault> = BTreeMap::new();
        for own in node_statuses(evidence).filter_map(|status| status.health_of(status.id)) {
            let links = own.broken_links.iter().filter(|link| self.is_up(link.to));
            broken.extend(links.map(|link| ((own.id, link.to), link.fault)));
        }
        broken.retain(|link, _| !self.cut_links.contains(link));
        for (&(from, to), &fault) in &broken {
            let is_mutual = broken.get(&(to, from)) == Some(&fault);
            let (source, target) = (self.member_name(from), self.member_name(to));
            if is_mutual && (&source, from) > (&target, to) {
                continue;
            }
            let link =
                if is_mutual { format!("between {source} and {target}") } else { format!("from {source} to {target}") };
            let subject = format!("{source}, {target}");
            // A node that is starved of CPU fails the checks of its links, and is slow to respond to the doctor too.
            let is_slow = |id| {
                let is_partial = |node: &NodeView| node.is_partial && node.status.as_ref().is_ok_and(|it| it.id == id);
                let has_timed_out = |member: &Member| {
                    member.id == id
                        && matches!(find_status_request_error(evidence, &member.http), Some((FailureKind::Timeout, _)))
                };
                evidence.nodes.iter().any(is_partial) || self.members.iter().any(has_timed_out)
            };
            let advice = match [from, to].into_iter().find(|id| is_slow(*id)) {
                Some(id) => format!(
                    "{} is slow to respond to clients too. Check its CPU and its memory first, and then the network.",
                    self.member_name(id)
                ),
                None => fault.advice().to_owned(),
            };
            if fault == LinkFault::Other {
                self.add_unchecked(&subject, &format!("the link {link}"), &advice);
                continue;
            }
            self.cut_links.extend([(from, to), (to, from)]);
            let what = format!("the link {link} is broken: {source} {}", fault.describe(&target));
            self.add(Code::LINK_BROKEN.warning(what, advice).about(subject));
        }
    }

    /// Reports the failed connections that the checks of the links do not cover.
    pub(super) fn check_peer_connections(&mut self, evidence: &Evidence) {
        let of_a_cluster = || node_statuses(evidence).filter(|status| status.cluster_id.is_some());
        let here: BTreeMap<Uuid, &Status> = of_a_cluster().map(|status| (status.id, status)).collect();
        let mut cut: BTreeMap<(Uuid, Uuid), (&str, bool)> = BTreeMap::new();
        for from in here.values() {
            for link in from.network.iter().filter(|link| !link.connected) {
                // Consider only failed links to nodes that responded to the doctor. A link without an error was never
                // tried.
                let Some(to) = here.get(&link.id) else { continue };
                let Some(why) = &link.last_error else { continue };
                let is_declined = link.declined;
                // Ignore two kinds of connection failure. Nodes of different clusters never connect to each other. And
                // a peer without a leader may decline the connection, but another finding already reports the missing
                // leader.
                let is_explained = is_declined && to.leader.is_none();
                // The error may be old if neither node has needed the other since, so prefer the checks.
                let is_checked = !is_declined && from.leader.is_some() && to.leader.is_some();
                if from.cluster_id == to.cluster_id && !is_explained && !is_checked {
                    cut.insert((from.id, to.id), (why, is_declined));
                }
            }
        }
        cut.retain(|link, _| !self.cut_links.contains(link));
        for ((from, to), (why, is_declined)) in &cut {
            let both = cut.contains_key(&(*to, *from));
            if both && from > to || self.explained.contains(from) || self.explained.contains(to) {
                continue;
            }
            self.cut_links.extend([(*from, *to), (*to, *from)]);
            let from = self.member_name(*from);
            let to = self.member_name(*to);
            let what = match both {
                true => format!("{from} and {to} cannot reach each other over their peer ports: {why}"),
                false => format!("{from} cannot reach the peer port of {to}, though {to} reaches {from}: {why}"),
            };
            let advice = match is_declined {
                true => "The network is fine, because the peer has responded. Look at the logs of both nodes.",
                false => {
                    "Both nodes are up. Check the firewall and the route between them (TCP and UDP), and --advertise."
                }
            };
            self.add(Code::LINK_BROKEN.warning(what, advice).about(format!("{from}, {to}")));
        }
        for status in of_a_cluster() {
            let known: BTreeSet<Uuid> = status.network.iter().map(|link| link.id).chain([status.id]).collect();
            let unknown = status.voters.iter().map(|voter| voter.id);
            let unknown: Vec<Uuid> = unknown.filter(|id| here.contains_key(id) && !known.contains(id)).collect();
            if !unknown.is_empty() && !status.disk.full {
                let what = format!("{} does not know the addresses of {}", status.name, self.member_names(&unknown));
                let advice = "They have just started, or their addresses have changed. Restart one node with --join \
                    and the peer port of another, or with a registry.";
                self.add(Code::UNKNOWN_ADDRESSES.warning(what, advice).about(&status.name));
            }
        }
    }

    pub(super) fn check_gossip_disagreements(&mut self, evidence: &Evidence) {
        // For each member, lists the gossip states that were reported for it, each with the nodes that reported it.
        let mut views: BTreeMap<Uuid, Vec<(MemberState, Vec<Uuid>)>> = BTreeMap::new();
        for node in &evidence.nodes {
            // A node that is cut off doubts all others, and has a finding of its own.
            let is_cut_off = self.no_leader.is_none() && node.status.as_ref().is_ok_and(|it| it.leader.is_none());
            let Some(list) = node.members.as_ref().ok().filter(|_| !is_cut_off) else { continue };
            for member in &list.members {
                let states = views.entry(member.id).or_default();
                match states.iter_mut().find(|(state, _)| *state == member.state) {
                    Some((_, by)) => by.push(list.local),
                    None => states.push((member.state, vec![list.local])),
                }
            }
        }
        let has_warned_of_loss = self.findings.iter().any(|it| it.code == Code::PACKET_LOSS && it.level > Level::Note);
        for (id, states) in views {
            let name = self.member_name(id);
            let doubts = |state: &MemberState| matches!(state, MemberState::Suspect | MemberState::Failed);
            let doubting: Vec<Uuid> =
                states.iter().filter(|(state, _)| doubts(state)).flat_map(|(_, by)| by.clone()).collect();
            let is_cut = self.cut_links.iter().any(|(_, to)| *to == id);
            if is_cut || self.explained.contains(&id) {
                continue;
            }
            if self.reached.contains(&id) && !doubting.is_empty() && !has_warned_of_loss {
                let what = format!("{name} is up, but {} cannot reach it by gossip", self.member_names(&doubting));
                let advice = "UDP packets to its peer port may be blocked or lost, or the node is overloaded or has just started.";
                self.add(Code::GOSSIP_DISAGREEMENT.warning(what, advice).about(name));
            } else if states.iter().any(|(state, _)| member_state_name(*state) != member_state_name(states[0].0)) {
                let sides = states
                    .iter()
                    .map(|(state, by)| format!("{} at {}", member_state_name(*state), self.member_names(by)));
                let what = format!("nodes disagree about {name}: {}", sides.collect::<Vec<_>>().join(", "));
                self.add(
                    Code::GOSSIP_DISAGREEMENT
                        .note(
                            what,
                            "This is normal for some seconds after a change. If it persists, check the network.",
                        )
                        .about(name),
                );
            }
        }
    }
}

/// Returns the error of the doctor's status request to `address`, or `None` if the node responded or was not queried.
fn find_status_request_error<'a>(evidence: &'a Evidence, address: &str) -> Option<(FailureKind, &'a str)> {
    let asked = evidence.nodes.iter().filter(|node| node.address == address && !is_standing_by(node));
    asked.filter_map(|node| Some((node.failure, node.status.as_ref().err()?.as_str()))).next()
}

fn is_standing_by(node: &NodeView) -> bool {
    node.status.is_err()
        && node
            .health
            .as_ref()
            .is_some_and(|health| health.checks.contains_key(STARTUP_CHECK) || health.has_left_cluster())
}

fn advice_for_request_error(kind: FailureKind) -> &'static str {
    match kind {
        FailureKind::Credentials => {
            "Check your --secret, --profile or --user, the clocks of both machines, and an open server's --allowed-networks."
        }
        FailureKind::ConnectionRefused => "Nothing is listening on that address. Start the node, or check its log.",
        FailureKind::Timeout => "Check that the node is running. If it is, check its log and its network.",
        FailureKind::OtherCluster => "Leave the new owner as it is, and use another address.",
        FailureKind::NoRoute => "Check that its machine or container is running, and that the address is right.",
        FailureKind::Other => "Check that the node is running, and check its log.",
    }
}
