//! The registered nodes: until when each stays registered, and which of them a newcomer may start from.
//!
//! Each answer depends on the time and the request alone. Time is counted from the start of the registry, a random
//! number generator is an argument, and there is no I/O.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_api::registry::{Cluster, Clusters, Founding, Node, Nodes, Registered, Seed};
use rand::{Rng, RngExt};
use uuid::Uuid;

use crate::founding::{KnownCluster, Verdict};
use crate::member::Member;

/// 65,536 nodes: four times the largest cluster that gossip is built for. At about 1 KiB each, this bounds the memory
/// too.
pub const MAX_NODES: usize = 65_536;
/// 4,096 recorded clusters: the file is replaced for each founding, so it has to stay small.
pub const MAX_CLUSTERS: usize = 4_096;
/// 2 s: how long a registry that started without saved data waits before it offers or records a founding. If a cluster
/// exists, one of its members registers in that time: see `renewal`. Where the registry's host was silent, a member
/// waits up to a second for an answer and 600 ms until its next request; a test in `node/src/members/discovery/pace.rs`
/// compares these times.
pub const QUIET: Duration = Duration::from_secs(2);
/// 700 ms: how soon a node of a small cluster renews. The rest of [`QUIET`] is longer than the second after which a
/// broken connection is noticed.
const SOONEST: Duration = Duration::from_millis(700);
/// 1 ms for each node: at most a thousand renewals a second, until a third of the lease is reached.
const PER_NODE: Duration = Duration::from_millis(1);

/// Why a registry does not let a cluster be founded yet.
pub const NO_DATA: &str = "this registry started without saved data and is waiting to hear from existing nodes";
/// Three, since one may be dead and another may be unreachable for the newcomer.
pub const SEEDS: usize = 3;

/// The kind of a registration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// The node was not registered.
    New,
    /// The node was registered with other data.
    Changed,
    /// Only the lease was renewed.
    Renewed,
}

/// Too many nodes are registered. Nothing was changed. Retry after the lease, when dead nodes have been forgotten.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{MAX_NODES} nodes are registered, which is the maximum; retry when some have gone")]
pub struct Full;

/// The saved data of a registry that is started again.
#[derive(Debug, Default)]
pub struct Memory {
    /// Whether it saved anything, if only that there are no clusters.
    pub remembers: bool,
    /// The nodes of the last run.
    pub nodes: Vec<Member>,
    /// The recorded foundings by cluster name.
    pub foundings: BTreeMap<String, Founding>,
}

#[derive(Debug)]
struct Entry {
    member: Member,
    heard_at: Duration,
}

/// The registered nodes, and what is known under each cluster name.
#[derive(Debug)]
pub struct Registrations {
    lease: Duration,
    quiet_until: Duration,
    nodes: BTreeMap<Uuid, Entry>,
    /// The same nodes by the time of their last request, to find expired leases.
    by_age: BTreeSet<(Duration, Uuid)>,
    clusters: BTreeMap<String, KnownCluster>,
}

impl Registrations {
    /// The state at time zero. Every remembered node gets one new lease.
    pub fn new(lease: Duration, memory: Memory) -> Self {
        let quiet_until = if memory.remembers { Duration::ZERO } else { QUIET };
        let clusters =
            memory.foundings.into_iter().map(|(name, founding)| (name, KnownCluster::new(Some(founding)))).collect();
        let mut registrations = Self { lease, quiet_until, nodes: BTreeMap::new(), by_age: BTreeSet::new(), clusters };
        for member in memory.nodes {
            registrations.enter(Duration::ZERO, member, false);
        }
        registrations
    }

    /// Registers a node or renews its lease.
    pub fn register(
        &mut self,
        now: Duration,
        member: Member,
        rng: &mut impl Rng,
    ) -> Result<(Registered, Arrival), Full> {
        let known = self.nodes.get(&member.id).map(|entry| entry.member == member);
        if known.is_none() && self.nodes.len() >= MAX_NODES {
            return Err(Full);
        }
        let id = member.id;
        let cluster = member.cluster.clone();
        let observed_ip = member.observed_ip;
        let before = self.take(id);
        self.enter(now, member, true);
        if let Some(before) = before {
            // Not earlier: the name's data must outlast the renewal of its only node.
            self.drop_if_blank(&before.cluster);
        }
        let arrival = match known {
            None => Arrival::New,
            Some(false) => Arrival::Changed,
            Some(true) => Arrival::Renewed,
        };
        let seeds = self.seeds(&cluster, SEEDS, Some(id), rng);
        let quiet = now < self.quiet_until;
        let renewal = self.renewal(self.clusters.get(&cluster).map_or(0, |cluster| cluster.members().len()));
        let cluster = self.clusters.entry(cluster).or_default();
        let offered = if quiet { None } else { cluster.offer() };
        let answer = Registered {
            lease_ms: millis(self.lease),
            renew_ms: millis(renewal),
            observed_ip,
            seeds,
            cluster_id: cluster.standing(),
            found: offered == Some(id),
            conflict: cluster.conflict(),
            forgotten: cluster.is_forgotten(),
            waits_for: cluster.is_vacant().then(|| match offered {
                Some(founder) => format!("node {founder} founds the cluster"),
                None if quiet => NO_DATA.to_owned(),
                None => cluster.missing(),
            }),
        };
        Ok((answer, arrival))
    }

    /// How soon each of `count` nodes of one name renews: after a third of the lease at most, so that two renewals may
    /// be lost.
    ///
    /// The nodes of a small cluster renew sooner. Otherwise a registry that has lost its data could offer a founding to
    /// a newcomer before the first member of the running cluster renews.
    fn renewal(&self, count: usize) -> Duration {
        let spread = PER_NODE.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        spread.max(SOONEST).min(self.lease / 3)
    }

    /// Forgets all nodes whose lease has run out.
    pub fn expire(&mut self, now: Duration) -> Vec<Member> {
        let mut gone = Vec::new();
        while let Some((heard_at, id)) = self.by_age.first().copied()
            && heard_at + self.lease <= now
        {
            gone.extend(self.remove(id));
        }
        gone
    }

    /// Up to `limit` other nodes to start from, in random order, members of a cluster before newcomers.
    ///
    /// While several clusters have the name, members and newcomers are not sent to each other. Otherwise chance would
    /// decide which cluster a newcomer joins.
    pub fn seeds(&self, cluster: &str, limit: usize, asker: Option<Uuid>, rng: &mut impl Rng) -> Vec<Seed> {
        let Some(cluster) = self.clusters.get(cluster) else { return Vec::new() };
        // Node ids are random, so the first one at or after a random id is a fair choice.
        let pivot = Uuid::from_u128(rng.random());
        let ring = || cluster.members().range(pivot..).chain(cluster.members().range(..pivot));
        let asking = asker.and_then(|id| self.nodes.get(&id)).map(|entry| entry.member.cluster_id);
        let open = LazyCell::new(|| self.open_to_newcomers(cluster));
        let may_meet = |other: &&Entry| match (asking, other.member.cluster_id) {
            (Some(None), Some(id)) | (Some(Some(id)), None) => *open == Some(id),
            (None, _) | (Some(None), None) | (Some(Some(_)), Some(_)) => true,
        };
        let others = || ring().filter(|id| Some(**id) != asker).filter_map(|id| self.nodes.get(id)).filter(may_meet);
        let settled = others().filter(|entry| entry.member.cluster_id.is_some());
        let newcomers = others().filter(|entry| entry.member.cluster_id.is_none());
        settled.chain(newcomers).take(limit).map(|entry| Seed::from(&entry.member)).collect()
    }

    /// The cluster that newcomers join: the only one, or the one that was recovered from all others.
    fn open_to_newcomers(&self, cluster: &KnownCluster) -> Option<Uuid> {
        cluster.standing().or_else(|| {
            let members = cluster.members().iter().filter_map(|id| self.nodes.get(id));
            let replaced: BTreeSet<Uuid> = members.flat_map(|entry| &entry.member.replaces).copied().collect();
            let mut left = cluster.conflict().into_iter().filter(|id| !replaced.contains(id));
            left.next().filter(|_| left.next().is_none())
        })
    }

    /// All registered nodes, or those of one cluster, in order of their ids.
    pub fn nodes(&self, now: Duration, cluster: Option<&str>) -> Nodes {
        let wanted = self.nodes.values().filter(|entry| cluster.is_none_or(|name| name == entry.member.cluster));
        let shown = wanted.map(|Entry { member, heard_at }| Node {
            id: member.id,
            name: member.name.clone(),
            cluster: member.cluster.clone(),
            http: member.http.to_string(),
            peer: member.peer.to_string(),
            cluster_id: member.cluster_id,
            observed_ip: member.observed_ip,
            age_ms: millis(now.saturating_sub(*heard_at)),
        });
        Nodes { nodes: shown.collect() }
    }

    /// The clusters and records of each name.
    pub fn clusters(&self) -> Clusters {
        let shown = self.clusters.iter().map(|(name, cluster)| Cluster {
            name: name.clone(),
            founding: cluster.recorded().cloned(),
            seen: cluster.reported().collect(),
        });
        Clusters { clusters: shown.collect() }
    }

    /// How long it is still too early to record a founding, if it is.
    pub fn quiet_for(&self, now: Duration) -> Option<Duration> {
        self.quiet_until.checked_sub(now).filter(|left| !left.is_zero())
    }

    /// Whether a founding may be recorded; [`Registrations::set_recorded`] does it once it is on disk.
    pub fn check(&self, name: &str, wanted: &Founding) -> Verdict {
        self.clusters.get(name).map_or(Verdict::Record, |cluster| cluster.check(wanted))
    }

    /// Sets or takes away the record of a name, see [`KnownCluster::set_recorded`].
    pub fn set_recorded(&mut self, name: &str, founding: Option<Founding>, by_a_person: bool) {
        self.clusters.entry(name.to_owned()).or_default().set_recorded(founding, by_a_person);
        self.drop_if_blank(name);
    }

    /// Whether this node is registered and has no cluster yet.
    pub fn is_newcomer(&self, name: &str, id: Uuid) -> bool {
        self.clusters.get(name).is_some_and(|cluster| cluster.is_newcomer(id))
    }

    /// Clusters that have members but no record, by name. One of the members stands in for the founder.
    pub fn unrecorded(&self, now: Duration) -> Vec<(String, Founding)> {
        if self.quiet_for(now).is_some() {
            // Another cluster of the name may still report.
            return Vec::new();
        }
        let learned = self.clusters.iter().filter_map(|(name, cluster)| {
            if let Some(successor) = self.successor(cluster) {
                return Some((name.clone(), successor));
            }
            let cluster_id = cluster.unrecorded()?;
            let founder = self.find_member(cluster, |member| member.cluster_id == Some(cluster_id))?;
            Some((name.clone(), Founding { cluster_id, founder }))
        });
        learned.collect()
    }

    /// The cluster that was recovered from the recorded one, once no member of the old one is left.
    fn successor(&self, cluster: &KnownCluster) -> Option<Founding> {
        let recorded = cluster.recorded()?.cluster_id;
        let mut reported = cluster.reported();
        let (Some(cluster_id), None) = (reported.next(), reported.next()) else { return None };
        let replaces = |member: &Member| member.cluster_id == Some(cluster_id) && member.replaces.contains(&recorded);
        let founder = self.find_member(cluster, replaces).filter(|_| cluster_id != recorded)?;
        Some(Founding { cluster_id, founder })
    }

    fn find_member(&self, cluster: &KnownCluster, matches: impl Fn(&Member) -> bool) -> Option<Uuid> {
        let mut ids = cluster.members().iter().copied();
        ids.find(|id| self.nodes.get(id).is_some_and(|entry| matches(&entry.member)))
    }

    /// Every recorded founding by name.
    pub fn foundings(&self) -> BTreeMap<String, Founding> {
        let recorded = |(name, cluster): (&String, &KnownCluster)| Some((name.clone(), cluster.recorded()?.clone()));
        self.clusters.iter().filter_map(recorded).collect()
    }

    /// The names under which more than one id is known, with the ids.
    pub fn conflicts(&self) -> Vec<(String, Vec<Uuid>)> {
        let clusters = self.clusters.iter().map(|(name, cluster)| (name.clone(), cluster.conflict()));
        clusters.filter(|(_, ids)| !ids.is_empty()).collect()
    }

    /// Every registered node, in order of the ids.
    pub fn members(&self) -> impl ExactSizeIterator<Item = &Member> {
        self.nodes.values().map(|entry| &entry.member)
    }

    fn enter(&mut self, now: Duration, member: Member, heard: bool) {
        let cluster = self.clusters.entry(member.cluster.clone()).or_default();
        cluster.enter(member.id, member.cluster_id, member.expect, heard);
        if member.restored && member.cluster_id.is_none() {
            cluster.note_restored(member.id, member.replaces.clone());
        }
        self.by_age.insert((now, member.id));
        self.nodes.insert(member.id, Entry { member, heard_at: now });
    }

    /// Forgets a node. Returns it if it was registered.
    pub fn remove(&mut self, id: Uuid) -> Option<Member> {
        let member = self.take(id)?;
        self.drop_if_blank(&member.cluster);
        Some(member)
    }

    /// Removes a node, but not what is known under its cluster's name.
    fn take(&mut self, id: Uuid) -> Option<Member> {
        let Entry { member, heard_at } = self.nodes.remove(&id)?;
        self.by_age.remove(&(heard_at, id));
        if let Some(cluster) = self.clusters.get_mut(&member.cluster) {
            cluster.leave(id, member.cluster_id);
        }
        Some(member)
    }

    fn drop_if_blank(&mut self, name: &str) {
        if self.clusters.get(name).is_some_and(KnownCluster::is_blank) {
            self.clusters.remove(name);
        }
    }
}

fn millis(span: Duration) -> u64 {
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
            restored: false,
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

    fn remembering() -> Memory {
        Memory { remembers: true, ..Memory::default() }
    }

    fn say(registrations: &mut Registrations, ms: u64, member: Member) -> Registered {
        registrations.expire(at(ms));
        registrations.register(at(ms), member, &mut StdRng::seed_from_u64(1)).unwrap().0
    }

    #[test]
    fn a_record_passes_to_the_recovered_cluster() {
        let mut registrations = Registrations::new(LEASE, remembering());
        registrations.set_recorded("muster", Some(Founding { cluster_id: id(100), founder: id(1) }), false);
        say(&mut registrations, 0, node(1, Some(100), 1));
        say(&mut registrations, 0, node(2, Some(200), 1));
        assert_eq!(registrations.unrecorded(at(0)), [], "another cluster of the name that replaces nothing");
        let recovered = || Member { replaces: vec![id(100)], ..node(2, Some(200), 1) };
        say(&mut registrations, 0, recovered());
        assert_eq!(
            registrations.unrecorded(at(0)),
            [],
            "a member of the old one is left: both are shown, none is picked"
        );
        assert_eq!(registrations.conflicts(), [("muster".to_owned(), vec![id(100), id(200)])]);
        let seeds = registrations.register(at(0), node(3, None, 1), &mut StdRng::seed_from_u64(1)).unwrap().0.seeds;
        assert_eq!(
            seeds.iter().map(|seed| seed.id).collect::<Vec<_>>(),
            [id(2)],
            "a newcomer goes to the recovered one"
        );
        registrations.remove(id(3));
        say(&mut registrations, 4_000, recovered());
        let expired = registrations.expire(at(5_000));
        assert_eq!(expired.len(), 1);
        let founding = Founding { cluster_id: id(200), founder: id(2) };
        assert_eq!(registrations.unrecorded(at(5_000)), [("muster".to_owned(), founding.clone())]);
        registrations.set_recorded("muster", Some(founding), false);
        assert_eq!((registrations.unrecorded(at(5_000)), registrations.conflicts()), (vec![], vec![]));
    }

    #[test]
    fn a_deleted_record_is_not_learned_again_from_a_renewal() {
        let mut registrations = Registrations::new(LEASE, remembering());
        say(&mut registrations, 0, node(1, Some(100), 1));
        registrations.set_recorded("muster", Some(Founding { cluster_id: id(100), founder: id(1) }), false);
        registrations.set_recorded("muster", None, true);
        for ms in [700, 1_400] {
            say(&mut registrations, ms, node(1, Some(100), 1));
            assert_eq!(registrations.unrecorded(at(ms)), [], "it is not learned again");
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
        let mut registrations = Registrations::new(LEASE, remembering());
        say(&mut registrations, 0, node(1, None, 9));
        say(&mut registrations, 0, node(2, None, 9));
        say(&mut registrations, 4_000, node(2, None, 9));
        assert!(registrations.expire(at(4_999)).is_empty());
        assert_eq!(registrations.expire(at(5_000)).iter().map(|gone| gone.id).collect::<Vec<_>>(), [id(1)]);
        assert_eq!(registrations.nodes(at(6_000), None).nodes[0].age_ms, 2_000);
        assert_eq!(registrations.expire(at(9_000)).len(), 1);
        assert!(registrations.clusters.is_empty(), "a name without nodes is not kept");
    }

    #[test]
    fn a_registration_is_new_or_changed_or_a_renewal() {
        let mut registrations = Registrations::new(LEASE, remembering());
        let mut arrive = |member| registrations.register(at(1), member, &mut StdRng::seed_from_u64(1)).unwrap().1;
        assert_eq!(arrive(node(1, None, 9)), Arrival::New);
        assert_eq!(arrive(node(1, None, 9)), Arrival::Renewed);
        assert_eq!(arrive(node(1, Some(7), 9)), Arrival::Changed);
    }

    #[test]
    fn a_remembered_node_has_one_new_lease() {
        let nodes = vec![node(1, Some(100), 1)];
        let mut registrations = Registrations::new(LEASE, Memory { nodes, ..remembering() });
        assert!(registrations.expire(at(4_999)).is_empty());
        assert_eq!(say(&mut registrations, 4_999, node(2, None, 1)).cluster_id, Some(id(100)));
        assert_eq!(registrations.expire(at(5_000)).len(), 1);
    }

    #[test]
    fn without_saved_data_the_first_offer_waits() {
        let mut registrations = Registrations::new(LEASE, Memory::default());
        assert!(!say(&mut registrations, 0, node(1, None, 1)).found);
        assert_eq!(registrations.quiet_for(at(1_999)), Some(at(1)));
        assert!(!say(&mut registrations, 1_999, node(1, None, 1)).found);
        assert_eq!(registrations.quiet_for(at(2_000)), None);
        assert!(say(&mut registrations, 2_000, node(1, None, 1)).found);
        assert!(say(&mut Registrations::new(LEASE, remembering()), 0, node(1, None, 1)).found, "with one, at once");
    }

    #[test]
    fn nodes_of_a_small_cluster_renew_sooner() {
        let registrations = Registrations::new(LEASE, Memory::default());
        assert_eq!(
            [1, 700, 1_000, 60_000].map(|count| registrations.renewal(count)),
            [at(700), at(700), at(1_000), LEASE / 3]
        );
        assert!(SOONEST < QUIET);
        assert_eq!(
            Registrations::new(at(300), Memory::default()).renewal(1),
            at(100),
            "never later than a third of the lease"
        );
        assert_eq!(say(&mut Registrations::new(LEASE, Memory::default()), 0, node(1, None, 1)).renew_ms, 700);
    }

    #[test]
    fn a_wiped_registry_learns_the_cluster_from_its_members() {
        let mut registrations = Registrations::new(LEASE, Memory::default());
        say(&mut registrations, 200, node(1, None, 1));
        say(&mut registrations, 500, node(2, Some(100), 1));
        let answer = say(&mut registrations, 1_500, node(1, None, 1));
        assert_eq!((answer.found, answer.cluster_id), (false, Some(id(100))));
        assert_eq!(answer.seeds[0].cluster_id, Some(id(100)));
        assert_eq!(registrations.unrecorded(at(1_999)), [], "another id may yet be heard");
        let learned = Founding { cluster_id: id(100), founder: id(2) };
        assert_eq!(registrations.unrecorded(at(2_000)), [("muster".to_owned(), learned)]);
    }

    #[test]
    fn an_offer_lapses_with_the_lease_and_goes_to_another() {
        let mut registrations = Registrations::new(LEASE, remembering());
        assert!(say(&mut registrations, 0, node(1, None, 1)).found);
        assert!(!say(&mut registrations, 2_000, node(2, None, 1)).found);
        assert!(!say(&mut registrations, 4_999, node(2, None, 1)).found);
        assert!(say(&mut registrations, 5_000, node(2, None, 1)).found);
        assert!(!say(&mut registrations, 5_001, node(1, None, 1)).found, "back again, and too late");
    }

    #[test]
    fn a_node_whose_lease_ran_out_is_not_counted() {
        let mut registrations = Registrations::new(LEASE, remembering());
        say(&mut registrations, 0, node(1, None, 2));
        assert!(!say(&mut registrations, 6_000, node(2, None, 2)).found);
        assert!(!say(&mut registrations, 6_001, node(3, None, 2)).found, "offered to node 2");
        assert!(say(&mut registrations, 6_002, node(2, None, 2)).found);
    }

    #[test]
    fn a_recorded_cluster_is_not_founded_again() {
        let mut registrations = Registrations::new(LEASE, remembering());
        let founding = Founding { cluster_id: id(100), founder: id(1) };
        assert_eq!(registrations.check("muster", &founding), Verdict::Record);
        registrations.set_recorded("muster", Some(founding), false);
        let answer = say(&mut registrations, 0, node(2, None, 1));
        assert_eq!((answer.found, answer.cluster_id), (false, Some(id(100))));
        assert!(
            say(&mut registrations, 0, Member { cluster: "other".into(), ..node(3, None, 1) }).found,
            "names are apart"
        );
    }

    #[test]
    fn a_conflict_names_every_cluster_and_picks_none() {
        let mut registrations = Registrations::new(LEASE, remembering());
        say(&mut registrations, 0, node(1, Some(100), 1));
        say(&mut registrations, 0, node(2, Some(200), 1));
        let answer = say(&mut registrations, 0, node(3, None, 1));
        assert_eq!((answer.found, answer.cluster_id), (false, None));
        assert_eq!(answer.conflict, [id(100), id(200)]);
        assert_eq!(registrations.conflicts().len(), 1);
        let seeds = |answer: &Registered| answer.seeds.iter().map(|seed| seed.id).collect::<Vec<_>>();
        assert!(answer.seeds.is_empty(), "nor is it sent to one of them");
        assert_eq!(seeds(&say(&mut registrations, 0, node(1, Some(100), 1))), [id(2)], "nor they to it");
        assert_eq!(seeds(&say(&mut registrations, 0, node(4, None, 1))), [id(3)]);
        let after = say(&mut registrations, 5_000, node(2, Some(200), 1));
        assert_eq!(after.cluster_id, Some(id(200)), "once the others are forgotten, one stands");
    }

    #[test]
    fn seeds_are_random_and_members_come_first() {
        let mut registrations = Registrations::new(LEASE, remembering());
        let spread = |n: u128| n << 120;
        for n in 1..=20 {
            say(&mut registrations, 0, node(spread(n), None, 99));
        }
        say(&mut registrations, 0, node(spread(40), Some(100), 1));
        let pick = |seed| registrations.seeds("muster", 3, Some(id(spread(1))), &mut StdRng::seed_from_u64(seed));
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
        assert!(registrations.seeds("other", 3, None, &mut StdRng::seed_from_u64(1)).is_empty());
    }

    #[test]
    fn a_full_registry_renews_and_refuses_newcomers() {
        let mut registrations = Registrations::new(LEASE, remembering());
        for n in 1..=MAX_NODES as u128 {
            registrations.enter(at(0), node(n, None, 1), true);
        }
        let mut rng = StdRng::seed_from_u64(1);
        assert_eq!(registrations.register(at(1), node(0, None, 1), &mut rng), Err(Full));
        assert!(registrations.register(at(1), node(1, None, 1), &mut rng).is_ok());
    }
}
