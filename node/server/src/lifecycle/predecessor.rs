//! Keeps a recovered node from taking over a cluster that still works.
//!
//! `recover` may have run on a copy, and where it could not reach the members. So before its first run, the node asks them
//! again. Meanwhile it has no peer port, no registration and no clients, because each of them would announce the takeover.
//!
//! | a round of probes finds | the node goes on | if it has seen a leader since its start |
//! |---|---|---|
//! | an old member that has a leader | never | never |
//! | old members without a leader | after the time of an election | after three times as long |
//! | silence, or a node that rejects this one | after the time of an election | never, because a link may be down for a while |
//! | closed ports, or only unrelated nodes | at once | after three times as long |
//!
//! Once it has gone on, it never waits again, so a site that returns later is fenced. The model is `takeover.pml`.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use muster_client::{Credentials, Registry};
use muster_cluster::world::{self, net::TcpStream};
use muster_common::tasks::join_all;
use muster_replication::peers::{Peers, ReportedCluster};
use muster_replication::timeouts::Timeouts;
use muster_store::datadir::identity::Predecessor;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::StartError;
use super::supervisor::ClientPort;
use crate::admin::readiness::WaitKind;
use crate::flags::Flags;
use crate::members::address::resolve_all;
use crate::members::peer_keys::PeerKeys;

/// The pause between two rounds of probes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A running machine accepts or refuses a connection immediately.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time that the old cluster gets to respond, and to elect a leader. It allows for a second round after a
/// timeout.
const MIN_ELECTION_TIME: Duration = Duration::from_secs(5);

/// The search of a recovered node for a leader of the old cluster.
pub(super) struct PredecessorCheck<'a> {
    pub(super) flags: &'a Flags,
    pub(super) peer_keys: Option<&'a PeerKeys>,
    pub(super) credentials: &'a Credentials,
    pub(super) predecessor: &'a Predecessor,
    /// The cluster that the recovery has created.
    pub(super) own_cluster: Uuid,
}

/// Why a recovered node may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Clearance {
    /// Neither the old cluster has a leader, nor the new cluster another member.
    Alone,
    /// The new cluster has other members, so the takeover has happened, and this disk is an old copy.
    AlreadyTakenOver,
}

/// What an address says about the old cluster. The greatest finding stands for its round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Finding {
    Nothing,
    Silence,
    NoLeader,
    Leader(Uuid),
    OwnCluster,
}

/// Decides from one round after another when the takeover may begin.
#[derive(Debug)]
struct Gate {
    election_time: Duration,
    has_seen_leader: bool,
    /// When the search began, or the old cluster last had or may have had a leader.
    quiet_since: Instant,
}

impl PredecessorCheck<'_> {
    /// Waits until the takeover may begin, and tells probes on `port` why it may not.
    pub(super) async fn wait_for_clearance(&self, port: &mut impl ClientPort) -> Result<Clearance, StartError> {
        let flags = self.flags;
        let registries = flags.registry_address.iter().map(|url| Registry::with_credentials(url, self.credentials));
        let registries = registries.collect::<Result<Vec<_>, _>>().map_err(StartError::Registry)?;
        let keys = self.peer_keys.map(PeerKeys::current).unwrap_or_default();
        let peers = Peers::without_members(&flags.cluster, world::uuid(), keys, watch::channel(None).1).await?;
        let timeouts = Timeouts { heartbeat: flags.heartbeat.0, election: flags.election_timeout.0 };
        let election_time = MIN_ELECTION_TIME.max(timeouts.leader_wait());
        let mut gate = Gate { election_time, has_seen_leader: false, quiet_since: Instant::now() };
        let checking = "this node was recovered, and checks that the old cluster has no leader";
        log::info!("{checking}");
        port.stand_by(flags, WaitKind::Starting.because(checking)).await?;

        // The addresses at which a leader was reported. From then on, only their silence counts.
        let mut witnesses = BTreeSet::new();
        loop {
            let began = Instant::now();
            let (addresses, of_lookups) = self.find_addresses(&registries).await;
            let addresses = Vec::from_iter(&addresses | &witnesses);
            let findings = join_all(addresses.iter().map(|address| self.probe(&peers, *address))).await;
            let mut round =
                if witnesses.is_empty() || of_lookups != Finding::Silence { of_lookups } else { Finding::Nothing };
            for (address, finding) in addresses.into_iter().zip(findings) {
                if let Finding::Leader(cluster) = finding {
                    if witnesses.is_empty() {
                        let why = describe_wait(cluster, address, gate.time_after_leader());
                        log::warn!(event = "cluster_conflict", peer_cluster:% = cluster; "{why}");
                        port.stand_by(flags, WaitKind::Conflict.because(why)).await?;
                    }
                    witnesses.insert(address);
                }
                if finding != Finding::Silence || witnesses.is_empty() || witnesses.contains(&address) {
                    round = round.max(finding);
                }
            }
            if let Some(clearance) = gate.handle_round(began, round) {
                return Ok(clearance);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the peer addresses from the old cluster's disk, from `--join` and from the registries, and what the lookups
    /// have shown by themselves.
    async fn find_addresses(&self, registries: &[Registry]) -> (BTreeSet<SocketAddr>, Finding) {
        let mut finding = Finding::Nothing;
        let mut names = self.flags.join.clone();
        for listed in join_all(registries.iter().map(|registry| registry.nodes(&self.flags.cluster))).await {
            let Ok(nodes) = listed else {
                finding = finding.max(Finding::Silence);
                continue;
            };
            if nodes.iter().any(|node| node.cluster_id == Some(self.own_cluster)) {
                finding = Finding::OwnCluster;
            }
            names.extend(nodes.into_iter().map(|node| node.peer));
        }
        let resolved = join_all(names.into_iter().map(|name| resolve_all([name]))).await;
        if resolved.iter().any(Vec::is_empty) {
            finding = finding.max(Finding::Silence);
        }
        (resolved.into_iter().flatten().chain(self.predecessor.addresses.iter().copied()).collect(), finding)
    }

    async fn probe(&self, peers: &Peers, address: SocketAddr) -> Finding {
        let began = Instant::now();
        match peers.query_node_identity(address).await.map(|(_, cluster)| cluster) {
            Some(ReportedCluster::Member(info)) if info.id == self.own_cluster => Finding::OwnCluster,
            Some(ReportedCluster::Member(info)) if self.predecessor.clusters.contains(&info.id) && !info.is_fenced => {
                if info.has_leader {
                    Finding::Leader(info.id)
                } else {
                    Finding::NoLeader
                }
            }
            Some(ReportedCluster::Member(_) | ReportedCluster::NoCluster) => Finding::Nothing,
            Some(ReportedCluster::TimedOut | ReportedCluster::IncompatibleRelease) => Finding::Silence,
            None if began.elapsed() >= CONNECT_TIMEOUT => Finding::Silence,
            None => match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Finding::Nothing,
                Ok(_) | Err(_) => Finding::Silence,
            },
        }
    }
}

impl Gate {
    /// Returns how long a cluster that had a leader must be without one. This outlasts a restart of its nodes.
    fn time_after_leader(&self) -> Duration {
        self.election_time * 3
    }

    fn handle_round(&mut self, began: Instant, finding: Finding) -> Option<Clearance> {
        let needed = match (finding, self.has_seen_leader) {
            (Finding::OwnCluster, _) => return Some(Clearance::AlreadyTakenOver),
            (Finding::Leader(_), _) | (Finding::Silence, true) => {
                (self.has_seen_leader, self.quiet_since) = (true, began);
                return None;
            }
            (Finding::NoLeader | Finding::Nothing, true) => self.time_after_leader(),
            (Finding::NoLeader | Finding::Silence, false) => self.election_time,
            (Finding::Nothing, false) => Duration::ZERO,
        };
        (began - self.quiet_since >= needed).then_some(Clearance::Alone)
    }
}

fn describe_wait(cluster: Uuid, address: SocketAddr, delay: Duration) -> String {
    format!(
        "this node was recovered from a disk of cluster {cluster}, but the node at {address} reports that this cluster \
         still has a leader with a quorum. Nothing was replaced yet. To keep that cluster, stop this node, and do not \
         start it on this data directory again. To only read this data, stop this node, and run `muster-node recover \
         --isolated`. To replace that cluster and lose its newer writes, stop all its nodes, and restart this node. It also \
         goes on by itself once it has seen that cluster stopped or without a leader for {} s",
        delay.as_secs()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_absence_of_a_leader_lets_the_takeover_begin() {
        // Each letter is the finding of one second: a Leader, an Election or survivors, Silence, Nothing, the Own cluster.
        for (case, rounds, goes_on_at) in [
            ("the old cluster is gone", "N", Some(0)),
            ("a lost site", "SSSS", Some(2)),
            ("survivors", "EEEE", Some(2)),
            ("a healthy cluster", "LLLLLLLLLL", None),
            ("a start during an election", "EELLLLLLLL", None),
            ("a slow response", "SSLLLLLLLL", None),
            ("later elections and restarts", "LEEEEELNNNNNL", None),
            ("a broken link", "LSSSSSSSSSSSS", None),
            ("an election after a broken link", "LSSSSSSSSEEL", None),
            ("the operator stops the old cluster", "LNNNNNNN", Some(6)),
            ("the old cluster loses its quorum", "LEEEEEEE", Some(6)),
            ("an old copy of the recovered disk", "O", Some(0)),
        ] {
            let start = Instant::now();
            let mut gate = Gate { election_time: Duration::from_secs(2), has_seen_leader: false, quiet_since: start };
            let cleared = (0..).zip(rounds.chars()).find(|(second, letter)| {
                let finding = match letter {
                    'L' => Finding::Leader(Uuid::nil()),
                    'E' => Finding::NoLeader,
                    'S' => Finding::Silence,
                    'N' => Finding::Nothing,
                    _ => Finding::OwnCluster,
                };
                gate.handle_round(start + Duration::from_secs(*second), finding).is_some()
            });
            assert_eq!(cleared.map(|(second, _)| second), goes_on_at, "{case}");
        }
    }
}
