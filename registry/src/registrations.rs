//! Tracks the registered nodes and their leases, and picks seeds for new nodes.
//!
//! This module does no I/O. The time, measured from the registry's start, and the random number generator are passed in
//! as arguments.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_api::registry::{BootstrapRecord, Cluster, Clusters, Node, Nodes, RegistrationResponse, Seed};
use rand::{Rng, RngExt};
use uuid::Uuid;

use crate::bootstrap::{KnownCluster, RecordCheck};
use crate::member::Member;

/// The maximum number of registered nodes: four times the largest cluster that gossip is built for. Each node needs
/// about 1 KiB, so this also bounds the registry's memory.
pub const MAX_NODES: usize = 65_536;
/// The maximum number of bootstrap records. The whole file is rewritten for each bootstrap, so it must stay small.
pub const MAX_CLUSTERS: usize = 4_096;
/// The quiet period: how long a registry that started without saved data waits before it allows a bootstrap. If a
/// cluster already exists, one of its members registers within that time (see `renewal_interval`), which prevents a
/// second bootstrap. This is true even if the registry's host was unreachable: a member's request times out after one
/// second, and the member retries within 600 ms. A test in `node/server/src/members/discovery/schedule.rs` checks that these
/// delays add up to less than the quiet period.
pub const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// The interval at which the nodes of a small cluster renew their registrations. It is over a second shorter than
/// [`QUIET_PERIOD`], so that a node has time to notice a broken connection and still register within the quiet period.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_millis(700);
/// How much each registered node adds to the renewal interval of a large cluster. This limits the cluster to 1,000
/// renewals per second, until the interval reaches its maximum of a third of the lease.
const RENEWAL_INTERVAL_PER_NODE: Duration = Duration::from_millis(1);

/// The reason given for refusing a bootstrap during the quiet period.
pub const QUIET_PERIOD_REASON: &str =
    "this registry started without saved data and is waiting to hear from existing nodes";
/// The number of seeds in a response. With three seeds, a new node can still join if one seed is dead and another is
/// unreachable.
pub const SEEDS: usize = 3;

/// How a registration request compares with what the registry already knew about the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistrationChange {
    /// The node was not registered.
    New,
    /// The node was already registered, but its details have changed.
    Changed,
    /// Only the lease was renewed.
    Renewed,
}

/// Too many nodes are registered. Nothing was changed. Retry after one lease period, when dead nodes have expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("too many registered nodes (the limit is {MAX_NODES}); retry after some leases have expired")]
pub struct RegistryFull;

/// The state that a registry loads from disk at startup.
#[derive(Debug, Default)]
pub struct SavedState {
    /// Whether the records file exists, even if it is empty.
    pub has_records_file: bool,
    /// The nodes that were registered when the registry last ran.
    pub nodes: Vec<Member>,
    /// The bootstrap records by cluster name.
    pub records: BTreeMap<String, BootstrapRecord>,
}

#[derive(Debug)]
struct Entry {
    member: Member,
    last_seen: Duration,
}

/// The registered nodes, and what is known under each cluster name.
#[derive(Debug)]
pub struct Registrations {
    lease: Duration,
    quiet_until: Duration,
    nodes: BTreeMap<Uuid, Entry>,
    /// An index of `nodes`, ordered by the time of each node's last request, for finding expired leases.
    by_age: BTreeSet<(Duration, Uuid)>,
    clusters: BTreeMap<String, KnownCluster>,
}

impl Registrations {
    /// Creates the state at startup. Every node in `saved` starts with a full lease.
    pub fn new(lease: Duration, saved: SavedState) -> Self {
        let quiet_until = if saved.has_records_file { Duration::ZERO } else { QUIET_PERIOD };
        let clusters =
            saved.records.into_iter().map(|(name, record)| (name, KnownCluster::new(Some(record)))).collect();
        let mut registrations = Self { lease, quiet_until, nodes: BTreeMap::new(), by_age: BTreeSet::new(), clusters };
        for member in saved.nodes {
            registrations.add_node(Duration::ZERO, member, false);
        }
        registrations
    }

    /// Registers a node or renews its lease.
    pub fn register(
        &mut self,
        now: Duration,
        member: Member,
        rng: &mut impl Rng,
    ) -> Result<(RegistrationResponse, RegistrationChange), RegistryFull> {
        let known = self.nodes.get(&member.id).map(|entry| entry.member == member);
        if known.is_none() && self.nodes.len() >= MAX_NODES {
            return Err(RegistryFull);
        }
        let id = member.id;
        let cluster = member.cluster.clone();
        let observed_ip = member.observed_ip;
        let before = self.remove_keeping_cluster(id);
        self.add_node(now, member, true);
        if let Some(before) = before {
            // Clean up only after the node has been added again. Otherwise a renewal by a cluster's only node would
            // discard the cluster's state.
            self.drop_cluster_if_empty(&before.cluster);
        }
        let arrival = match known {
            None => RegistrationChange::New,
            Some(false) => RegistrationChange::Changed,
            Some(true) => RegistrationChange::Renewed,
        };
        let seeds = self.pick_seeds(&cluster, SEEDS, Some(id), rng);
        let quiet = now < self.quiet_until;
        let renewal =
            self.renewal_interval(self.clusters.get(&cluster).map_or(0, |cluster| cluster.registered_node_ids().len()));
        let cluster = self.clusters.entry(cluster).or_default();
        let offered = if quiet { None } else { cluster.choose_bootstrap_node() };
        let response = RegistrationResponse {
            lease_ms: saturating_millis(self.lease),
            renew_ms: saturating_millis(renewal),
            observed_ip,
            seeds,
            cluster_id: cluster.only_cluster_id(),
            may_bootstrap: offered == Some(id),
            conflict: cluster.conflicting_ids(),
            replaced: cluster.replaced_ids().into_iter().collect(),
            forgotten: cluster.was_deleted_by_operator(),
            waits_for: cluster.is_name_available().then(|| match offered {
                Some(bootstrap_node) => format!("node {bootstrap_node} is bootstrapping the cluster"),
                None if quiet => QUIET_PERIOD_REASON.to_owned(),
                None => cluster.describe_bootstrap_progress(),
            }),
        };
        Ok((response, arrival))
    }

    /// Returns the renewal interval for a cluster with `count` registered nodes. It is at most a third of the lease, so
    /// that a lost renewal does not end the registration.
    ///
    /// Small clusters renew sooner. Otherwise a registry that has lost its data could offer the bootstrap to a new node
    /// before any member of the running cluster has renewed.
    fn renewal_interval(&self, count: usize) -> Duration {
        let spread = RENEWAL_INTERVAL_PER_NODE.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        spread.max(MIN_RENEWAL_INTERVAL).min(self.lease / 3)
    }

    /// Removes and returns all nodes whose lease has expired.
    pub fn expire_leases(&mut self, now: Duration) -> Vec<Member> {
        let mut gone = Vec::new();
        while let Some((last_seen, id)) = self.by_age.first().copied()
            && last_seen + self.lease <= now
        {
            gone.extend(self.remove(id));
        }
        gone
    }

    /// Returns up to `limit` seed nodes in random order, with cluster members before nodes that have no cluster yet.
    ///
    /// If several clusters share the name, new nodes meet only the members of the cluster that they should join.
    /// Otherwise chance would decide.
    pub fn pick_seeds(&self, cluster: &str, limit: usize, requester: Option<Uuid>, rng: &mut impl Rng) -> Vec<Seed> {
        let Some(cluster) = self.clusters.get(cluster) else { return Vec::new() };
        // Start at a random position in the sorted ids. Node ids are random too, so this spreads the choice of seeds.
        let pivot = Uuid::from_u128(rng.random());
        let ring = || cluster.registered_node_ids().range(pivot..).chain(cluster.registered_node_ids().range(..pivot));
        let asking = requester.and_then(|id| self.nodes.get(&id)).map(|entry| entry.member.cluster_id);
        let open = LazyCell::new(|| self.cluster_for_new_nodes(cluster));
        let may_meet = |other: &&Entry| match (asking, other.member.cluster_id) {
            _ if other.member.fenced => false,
            (Some(None), Some(id)) | (Some(Some(id)), None) => *open == Some(id),
            (None, _) | (Some(None), None) | (Some(Some(_)), Some(_)) => true,
        };
        let others =
            || ring().filter(|id| Some(**id) != requester).filter_map(|id| self.nodes.get(id)).filter(may_meet);
        let settled = others().filter(|entry| entry.member.cluster_id.is_some());
        let newcomers = others().filter(|entry| entry.member.cluster_id.is_none());
        settled.chain(newcomers).take(limit).map(|entry| Seed::from(&entry.member)).collect()
    }

    /// Returns the id of the cluster that new nodes should join. Clients get the same answer from the record.
    fn cluster_for_new_nodes(&self, cluster: &KnownCluster) -> Option<Uuid> {
        if self.is_disputed(cluster) { None } else { cluster.current_cluster_id() }
    }

    /// All registered nodes, or those of one cluster, in order of their ids.
    pub fn list_nodes(&self, now: Duration, cluster: Option<&str>) -> Nodes {
        let wanted = self.nodes.values().filter(|entry| cluster.is_none_or(|name| name == entry.member.cluster));
        let shown = wanted.map(|Entry { member, last_seen }| Node {
            id: member.id,
            name: member.name.clone(),
            cluster: member.cluster.clone(),
            http: member.http.to_string(),
            peer: member.peer.to_string(),
            cluster_id: member.cluster_id,
            replica: member.replica,
            observed_ip: member.observed_ip,
            age_ms: saturating_millis(now.saturating_sub(*last_seen)),
        });
        Nodes { nodes: shown.collect() }
    }

    /// Lists each cluster name with its bootstrap record and the cluster ids that its nodes report.
    pub fn list_clusters(&self) -> Clusters {
        let shown = self.clusters.iter().map(|(name, cluster)| Cluster {
            name: name.clone(),
            // A takeover counts at once, although the disk may not have its record yet.
            record: self
                .updated_record(cluster)
                .filter(|record| !record.replaces.is_empty())
                .or_else(|| cluster.bootstrap_record().cloned()),
            seen: cluster.reported_cluster_ids().collect(),
            disputed: self.is_disputed(cluster),
        });
        Clusters { clusters: shown.collect() }
    }

    /// Whether several clusters have this name, and the record may not name the one that had it first.
    fn is_disputed(&self, cluster: &KnownCluster) -> bool {
        if cluster.reported_cluster_ids().count() < 2 {
            return false;
        }
        let Some(current) = cluster.current_cluster_id() else { return true };
        // Prefer a member that knows when its cluster was created. If none does, the cluster counts as older.
        let best_informed_member = |cluster_id: Uuid| {
            let members = cluster.registered_node_ids().iter().map(|id| &self.nodes[id].member);
            members.filter(|member| member.live_cluster_id() == Some(cluster_id)).max_by_key(|member| member.created)
        };
        let Some(recorded) = best_informed_member(current) else { return true };
        let replaced = cluster.replaced_ids();
        let rivals = cluster.reported_cluster_ids().filter(|id| !replaced.contains(id));
        rivals.filter_map(best_informed_member).any(|rival| rival.created < recorded.created)
    }

    /// Returns how much longer bootstraps are refused after a start without saved data (see [`QUIET_PERIOD`]), or
    /// `None` if they are allowed.
    pub fn bootstrap_delay_left(&self, now: Duration) -> Option<Duration> {
        self.quiet_until.checked_sub(now).filter(|left| !left.is_zero())
    }

    /// Checks whether a bootstrap record may be stored. Call [`Registrations::set_bootstrap_record`] once it is on
    /// disk.
    pub fn check_bootstrap_record(&self, name: &str, wanted: &BootstrapRecord) -> RecordCheck {
        self.clusters.get(name).map_or(RecordCheck::Record, |cluster| cluster.check_bootstrap_record(wanted))
    }

    /// Sets or deletes the bootstrap record of the cluster `name`. See [`KnownCluster::set_bootstrap_record`].
    pub fn set_bootstrap_record(&mut self, name: &str, record: Option<BootstrapRecord>, by_operator: bool) {
        self.clusters.entry(name.to_owned()).or_default().set_bootstrap_record(record, by_operator);
        self.drop_cluster_if_empty(name);
    }

    /// Whether the node `id` is registered under the cluster name `name` and has no cluster yet.
    pub fn is_node_without_cluster(&self, name: &str, id: Uuid) -> bool {
        self.clusters.get(name).is_some_and(|cluster| cluster.is_node_without_cluster(id))
    }

    /// Builds the bootstrap records that are missing or outdated.
    pub fn build_missing_records(&self, now: Duration) -> Vec<(String, BootstrapRecord)> {
        if self.bootstrap_delay_left(now).is_some() {
            // Record nothing during the quiet period, because members of another cluster with the same name may still
            // register.
            return Vec::new();
        }
        let learned = |(name, cluster): (&String, _)| Some((name.clone(), self.updated_record(cluster)?));
        self.clusters.iter().filter_map(learned).collect()
    }

    /// Returns the record that the registered members call for, if it differs from the stored one. If it names another
    /// cluster, the real bootstrap node is unknown, so it names one of the members instead.
    fn updated_record(&self, cluster: &KnownCluster) -> Option<BootstrapRecord> {
        let cluster_id = cluster.cluster_id_to_record()?;
        let replaces = cluster.predecessors_of(cluster_id).to_vec();
        if let Some(record) = cluster.bootstrap_record().filter(|record| record.cluster_id == cluster_id) {
            return (record.replaces != replaces).then(|| BootstrapRecord { replaces, ..record.clone() });
        }
        let is_member = |id: &&Uuid| self.nodes[*id].member.live_cluster_id() == Some(cluster_id);
        let bootstrap_node = *cluster.registered_node_ids().iter().find(is_member)?;
        Some(BootstrapRecord { cluster_id, bootstrap_node, replaces })
    }

    /// Returns all bootstrap records by name.
    pub fn bootstrap_records(&self) -> BTreeMap<String, BootstrapRecord> {
        let recorded =
            |(name, cluster): (&String, &KnownCluster)| Some((name.clone(), cluster.bootstrap_record()?.clone()));
        self.clusters.iter().filter_map(recorded).collect()
    }

    /// Returns each cluster name that several clusters share, with the ids of those clusters.
    pub fn name_conflicts(&self) -> Vec<(String, Vec<Uuid>)> {
        let clusters = self.clusters.iter().map(|(name, cluster)| (name.clone(), cluster.conflicting_ids()));
        clusters.filter(|(_, ids)| !ids.is_empty()).collect()
    }

    /// Every registered node, in order of the ids.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.nodes.values().map(|entry| &entry.member)
    }

    fn add_node(&mut self, now: Duration, member: Member, has_registered: bool) {
        let cluster = self.clusters.entry(member.cluster.clone()).or_default();
        let may_bootstrap = has_registered && !member.replica && !member.fenced;
        cluster.add_node(member.id, member.live_cluster_id(), member.expect, may_bootstrap);
        match member.live_cluster_id() {
            Some(id) if !member.replaces.is_empty() => cluster.record_claim(id, member.replaces.clone()),
            None if member.restored && !member.fenced => cluster.mark_restored(member.id, member.replaces.clone()),
            Some(_) | None => {}
        }
        self.by_age.insert((now, member.id));
        self.nodes.insert(member.id, Entry { member, last_seen: now });
    }

    /// Removes the node `id`, and returns it if it was registered.
    pub fn remove(&mut self, id: Uuid) -> Option<Member> {
        let member = self.remove_keeping_cluster(id)?;
        self.drop_cluster_if_empty(&member.cluster);
        Some(member)
    }

    /// Removes the node `id`, but keeps the entry for its cluster name even if that entry is now empty.
    fn remove_keeping_cluster(&mut self, id: Uuid) -> Option<Member> {
        let Entry { member, last_seen } = self.nodes.remove(&id)?;
        self.by_age.remove(&(last_seen, id));
        if let Some(cluster) = self.clusters.get_mut(&member.cluster) {
            cluster.remove_node(id, member.live_cluster_id());
        }
        Some(member)
    }

    fn drop_cluster_if_empty(&mut self, name: &str) {
        if self.clusters.get(name).is_some_and(KnownCluster::has_no_nodes_or_record) {
            self.clusters.remove(name);
        }
    }
}

fn saturating_millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    const LEASE: Duration = Duration::from_secs(5);

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn node(n: u128, cluster_id: Option<u128>, expect: u32) -> Member {
        Member {
            fenced: false,
            restored: false,
            replica: false,
            created: None,
            id: id(n),
            name: format!("n{n}"),
            cluster: "muster".to_owned(),
            http: "10.0.0.1:8050".parse().unwrap(),
            peer: "10.0.0.1:8051".parse().unwrap(),
            cluster_id: cluster_id.map(id),
            expect,
            replaces: Vec::new(),
            observed_ip: "10.0.0.1".parse().unwrap(),
        }
    }

    fn with_records_file() -> SavedState {
        SavedState { has_records_file: true, ..SavedState::default() }
    }

    fn say(registrations: &mut Registrations, ms: u64, member: Member) -> RegistrationResponse {
        registrations.expire_leases(at(ms));
        registrations.register(at(ms), member, &mut StdRng::seed_from_u64(1)).unwrap().0
    }

    /// Returns the cluster that a client is sent to, and the seeds of a new node.
    fn destinations(registrations: &mut Registrations, ms: u64) -> (Option<Uuid>, Vec<Uuid>) {
        let seeds = say(registrations, ms, node(9, None, 1)).seeds;
        registrations.remove(id(9));
        for (name, record) in registrations.build_missing_records(at(ms)) {
            assert_eq!(registrations.list_clusters().clusters[0].record.as_ref(), Some(&record), "it counts at once");
            registrations.set_bootstrap_record(&name, Some(record), false);
        }
        let listed = registrations.list_clusters().clusters.remove(0);
        (listed.record.filter(|_| !listed.disputed).map(|it| it.cluster_id), seeds.iter().map(|it| it.id).collect())
    }

    fn with_record_of(cluster: u128) -> Registrations {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        registrations.set_bootstrap_record("muster", Some(BootstrapRecord::new(id(cluster), id(1))), false);
        registrations
    }

    fn successor(n: u128, cluster: u128) -> Member {
        Member { replaces: vec![id(100)], ..node(n, Some(cluster), 1) }
    }

    #[test]
    fn a_record_passes_to_a_successor_and_never_back() {
        let registrations = &mut with_record_of(100);
        say(registrations, 0, node(1, Some(100), 1));
        say(registrations, 0, node(2, Some(200), 1));
        assert_eq!(destinations(registrations, 0), (Some(id(100)), vec![id(1)]), "it replaces nothing");
        say(registrations, 0, successor(2, 200));
        assert_eq!(destinations(registrations, 0), (Some(id(200)), vec![id(2)]), "although an old member runs");

        let response = say(registrations, 9_000, node(1, Some(100), 1));
        assert_eq!(response.replaced, [id(100)]);
        assert_eq!(destinations(registrations, 9_000), (Some(id(200)), vec![]), "although the successor is down");
        registrations.set_bootstrap_record("muster", None, true);
        assert_eq!(registrations.build_missing_records(at(9_000))[0].1.cluster_id, id(100), "an operator undoes it");
    }

    #[test]
    fn of_two_successors_none_is_chosen() {
        let registrations = &mut with_record_of(100);
        for member in [node(1, Some(100), 1), successor(2, 200), successor(3, 300)] {
            say(registrations, 0, member);
        }
        assert_eq!(destinations(registrations, 0), (None, vec![]));
    }

    #[test]
    fn a_fenced_node_is_no_conflict_and_holds_up_no_restore() {
        let registrations = &mut with_record_of(100);
        say(registrations, 0, Member { fenced: true, ..node(1, Some(100), 1) });
        assert!(!say(registrations, 0, node(3, None, 1)).may_bootstrap);
        let restored = Member { restored: true, replaces: vec![id(100)], ..node(2, None, 1) };
        assert!(say(registrations, 0, restored).may_bootstrap);
        registrations.remove(id(3));
        say(registrations, 0, successor(2, 200));
        assert_eq!(destinations(registrations, 0), (Some(id(200)), vec![id(2)]));
        assert_eq!(registrations.name_conflicts(), []);
    }

    #[test]
    fn a_deleted_record_is_not_learned_again_from_a_renewal() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        say(&mut registrations, 0, node(1, Some(100), 1));
        registrations.set_bootstrap_record("muster", Some(BootstrapRecord::new(id(100), id(1))), false);
        registrations.set_bootstrap_record("muster", None, true);
        for ms in [700, 1_400] {
            say(&mut registrations, ms, node(1, Some(100), 1));
            assert_eq!(registrations.build_missing_records(at(ms)), [], "it is not learned again");
        }
        say(&mut registrations, 2_100, Member { cluster: "other".into(), ..node(1, Some(100), 1) });
        assert_eq!(
            registrations.clusters.keys().collect::<Vec<_>>(),
            ["other"],
            "a name is not kept after its only node has left"
        );
    }

    #[test]
    fn a_node_is_forgotten_unless_it_renews() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        say(&mut registrations, 0, node(1, None, 9));
        say(&mut registrations, 0, node(2, None, 9));
        say(&mut registrations, 4_000, node(2, None, 9));
        assert!(registrations.expire_leases(at(4_999)).is_empty());
        assert_eq!(registrations.expire_leases(at(5_000)).iter().map(|gone| gone.id).collect::<Vec<_>>(), [id(1)]);
        assert_eq!(registrations.list_nodes(at(6_000), None).nodes[0].age_ms, 2_000);
        assert_eq!(registrations.expire_leases(at(9_000)).len(), 1);
        assert!(registrations.clusters.is_empty(), "a name without nodes is not kept");
    }

    #[test]
    fn a_registration_is_new_or_changed_or_a_renewal() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        let mut arrive = |member| registrations.register(at(1), member, &mut StdRng::seed_from_u64(1)).unwrap().1;
        assert_eq!(arrive(node(1, None, 9)), RegistrationChange::New);
        assert_eq!(arrive(node(1, None, 9)), RegistrationChange::Renewed);
        assert_eq!(arrive(node(1, Some(7), 9)), RegistrationChange::Changed);
    }

    #[test]
    fn a_remembered_node_has_one_new_lease() {
        let nodes = vec![node(1, Some(100), 1)];
        let mut registrations = Registrations::new(LEASE, SavedState { nodes, ..with_records_file() });
        assert!(registrations.expire_leases(at(4_999)).is_empty());
        assert_eq!(say(&mut registrations, 4_999, node(2, None, 1)).cluster_id, Some(id(100)));
        assert_eq!(registrations.expire_leases(at(5_000)).len(), 1);
    }

    #[test]
    fn without_saved_data_the_first_offer_waits() {
        let mut registrations = Registrations::new(LEASE, SavedState::default());
        assert!(!say(&mut registrations, 0, node(1, None, 1)).may_bootstrap);
        assert_eq!(registrations.bootstrap_delay_left(at(1_999)), Some(at(1)));
        assert!(!say(&mut registrations, 1_999, node(1, None, 1)).may_bootstrap);
        assert_eq!(registrations.bootstrap_delay_left(at(2_000)), None);
        assert!(say(&mut registrations, 2_000, node(1, None, 1)).may_bootstrap);
        assert!(
            say(&mut Registrations::new(LEASE, with_records_file()), 0, node(1, None, 1)).may_bootstrap,
            "with one, at once"
        );
    }

    #[test]
    fn nodes_of_a_small_cluster_renew_sooner() {
        let registrations = Registrations::new(LEASE, SavedState::default());
        assert_eq!(
            [1, 700, 1_000, 60_000].map(|count| registrations.renewal_interval(count)),
            [at(700), at(700), at(1_000), LEASE / 3]
        );
        assert!(MIN_RENEWAL_INTERVAL < QUIET_PERIOD);
        assert_eq!(
            Registrations::new(at(300), SavedState::default()).renewal_interval(1),
            at(100),
            "never later than a third of the lease"
        );
        assert_eq!(say(&mut Registrations::new(LEASE, SavedState::default()), 0, node(1, None, 1)).renew_ms, 700);
    }

    #[test]
    fn a_wiped_registry_learns_the_cluster_from_its_members() {
        let mut registrations = Registrations::new(LEASE, SavedState::default());
        say(&mut registrations, 200, node(1, None, 1));
        say(&mut registrations, 500, node(2, Some(100), 1));
        let response = say(&mut registrations, 1_500, node(1, None, 1));
        assert_eq!((response.may_bootstrap, response.cluster_id), (false, Some(id(100))));
        assert_eq!(response.seeds[0].cluster_id, Some(id(100)));
        assert_eq!(registrations.build_missing_records(at(1_999)), [], "another id may yet be has_registered");
        let learned = BootstrapRecord::new(id(100), id(2));
        assert_eq!(registrations.build_missing_records(at(2_000)), [("muster".to_owned(), learned)]);
    }

    #[test]
    fn an_offer_lapses_with_the_lease_and_goes_to_another() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        assert!(say(&mut registrations, 0, node(1, None, 1)).may_bootstrap);
        assert!(!say(&mut registrations, 2_000, node(2, None, 1)).may_bootstrap);
        assert!(!say(&mut registrations, 4_999, node(2, None, 1)).may_bootstrap);
        assert!(say(&mut registrations, 5_000, node(2, None, 1)).may_bootstrap);
        assert!(!say(&mut registrations, 5_001, node(1, None, 1)).may_bootstrap, "back again, and too late");
    }

    #[test]
    fn a_node_whose_lease_ran_out_is_not_counted() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        say(&mut registrations, 0, node(1, None, 2));
        assert!(!say(&mut registrations, 6_000, node(2, None, 2)).may_bootstrap);
        assert!(!say(&mut registrations, 6_001, node(3, None, 2)).may_bootstrap, "offered to node 2");
        assert!(say(&mut registrations, 6_002, node(2, None, 2)).may_bootstrap);
    }

    #[test]
    fn a_recorded_cluster_is_not_bootstrapped_again() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        let record = BootstrapRecord::new(id(100), id(1));
        assert_eq!(registrations.check_bootstrap_record("muster", &record), RecordCheck::Record);
        registrations.set_bootstrap_record("muster", Some(record), false);
        let response = say(&mut registrations, 0, node(2, None, 1));
        assert_eq!((response.may_bootstrap, response.cluster_id), (false, Some(id(100))));
        assert!(
            say(&mut registrations, 0, Member { cluster: "other".into(), ..node(3, None, 1) }).may_bootstrap,
            "names are apart"
        );
    }

    #[test]
    fn a_conflict_names_every_cluster_and_picks_none() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        say(&mut registrations, 0, node(1, Some(100), 1));
        say(&mut registrations, 0, node(2, Some(200), 1));
        let response = say(&mut registrations, 0, node(3, None, 1));
        assert_eq!((response.may_bootstrap, response.cluster_id), (false, None));
        assert_eq!(response.conflict, [id(100), id(200)]);
        assert_eq!(registrations.name_conflicts().len(), 1);
        let seeds = |response: &RegistrationResponse| response.seeds.iter().map(|seed| seed.id).collect::<Vec<_>>();
        assert!(response.seeds.is_empty(), "nor is it sent to one of them");
        assert_eq!(seeds(&say(&mut registrations, 0, node(1, Some(100), 1))), [id(2)], "nor they to it");
        assert_eq!(seeds(&say(&mut registrations, 0, node(4, None, 1))), [id(3)]);
        let after = say(&mut registrations, 5_000, node(2, Some(200), 1));
        assert_eq!(after.cluster_id, Some(id(200)), "once the others are forgotten, one stands");
    }

    #[test]
    fn seeds_are_random_and_members_come_first() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        let spread = |n: u128| n << 120;
        for n in 1..=20 {
            say(&mut registrations, 0, node(spread(n), None, 99));
        }
        say(&mut registrations, 0, node(spread(40), Some(100), 1));
        let pick = |seed| registrations.pick_seeds("muster", 3, Some(id(spread(1))), &mut StdRng::seed_from_u64(seed));
        let mut firsts = BTreeSet::new();
        for seed in 0..50 {
            let seeds = pick(seed);
            assert_eq!(seeds.len(), 3);
            assert_eq!(seeds[0].cluster_id, Some(id(100)));
            assert!(seeds.iter().all(|seed| seed.id != id(spread(1))));
            firsts.insert(seeds[1].id);
        }
        assert!(firsts.len() > 5, "{firsts:?}");
        assert_eq!(pick(7), pick(7), "the same chance, the same choice");
        assert!(registrations.pick_seeds("other", 3, None, &mut StdRng::seed_from_u64(1)).is_empty());
    }

    #[test]
    fn a_full_registry_renews_and_refuses_newcomers() {
        let mut registrations = Registrations::new(LEASE, with_records_file());
        for n in 1..=MAX_NODES as u128 {
            registrations.add_node(at(0), node(n, None, 1), true);
        }
        let mut rng = StdRng::seed_from_u64(1);
        assert_eq!(registrations.register(at(1), node(0, None, 1), &mut rng), Err(RegistryFull));
        assert!(registrations.register(at(1), node(1, None, 1), &mut rng).is_ok());
    }
}
