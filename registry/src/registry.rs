//! The state behind the HTTP handlers: registrations, files, clock, counters and logging.
//!
//! A bootstrap record is fsynced before it is confirmed, while the node list is written within a second of a change.
//! When the disk is full, registration continues in memory and `/readyz` reports the problem, but bootstraps are
//! refused.

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_api::registry::{
    BootstrapRecord, Clusters, ExistingCluster, Nodes, Registration, RegistrationResponse, Seeds,
};
use muster_common::settings::{Kind, Source};
use rand::SeedableRng;
use rand::rngs::StdRng;
use uuid::Uuid;

use crate::bootstrap::RecordCheck;
use crate::member::{InvalidRegistration, Member};
use crate::registrations::{MAX_CLUSTERS, QUIET_PERIOD_REASON, RegistrationChange, Registrations, RegistryFull};
use crate::store::{Store, StoreError};

/// Event counters since the registry started, for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Nodes that were not registered before.
    pub registered: u64,
    /// Lease renewals, including those that changed the node's details.
    pub renewed: u64,
    /// Nodes that were removed because their lease expired.
    pub lapsed: u64,
    /// Nodes that deregistered themselves.
    pub deregistered: u64,
    /// Bootstrap records stored.
    pub bootstrapped: u64,
}

/// A snapshot of the state, for `/metrics` and `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Event counters since the registry started.
    pub counters: Counters,
    /// The number of registered nodes.
    pub nodes: usize,
    /// The number of bootstrap records.
    pub records: usize,
    /// The cluster names that several clusters share, each with the ids of those clusters.
    pub conflicts: Vec<(String, Vec<Uuid>)>,
    /// Why the last write of the node list failed, or `None` if it succeeded.
    pub write_error: Option<String>,
}

/// Why a bootstrap record was not stored or deleted.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// Another cluster has the name. The value is that cluster, or `None` if there are several. Nothing was recorded,
    /// and retrying will not help.
    #[error(
        "another cluster already has this name; join it, or delete its record with `muster cluster release-name \
         -r URL --cluster NAME ID`"
    )]
    NameTaken(Option<ExistingCluster>),
    /// The registry has just started without saved data. Nothing was recorded; retry after the given time.
    #[error("{QUIET_PERIOD_REASON}; nothing was recorded, retry in two seconds")]
    Quiet(Duration),
    /// The registry already has `MAX_CLUSTERS` bootstrap records. Nothing was recorded.
    #[error(
        "too many clusters (the limit is {MAX_CLUSTERS}); nothing was recorded. Delete the record of an unused \
         cluster with `muster cluster release-name -r URL --cluster NAME`"
    )]
    Full,
    /// The disk write failed, so the record may or may not survive a restart. The request is safe to retry.
    #[error("failed to write the bootstrap record to disk: {0}; the outcome is unknown, so retry the request")]
    Disk(std::io::Error),
}

/// The registry. Storing or deleting a bootstrap record holds the lock during an fsync; every other call holds it for
/// microseconds.
#[derive(Debug)]
pub struct Registry {
    started: Instant,
    store: Store,
    inner: Mutex<Inner>,
    /// Serializes writes of the node list, because the write at shutdown may overlap a periodic write.
    saving: Mutex<()>,
}

#[derive(Debug)]
struct Inner {
    registrations: Registrations,
    /// Whether the list of nodes has changed since it was written.
    unsaved: bool,
    rng: StdRng,
    counters: Counters,
    write_error: Option<String>,
    /// The conflicts that were logged, so that each is logged once.
    logged_conflicts: Vec<(String, Vec<Uuid>)>,
    /// Whether the records file exists, even if it is empty. Without it, the next start assumes that data was lost.
    has_records_file: bool,
    /// Whether a failed background write of the records file has been logged, so that retries don't repeat the message.
    learn_error_logged: bool,
}

impl Registry {
    /// Opens the data directory.
    pub fn open(dir: &Path, lease: Duration) -> Result<Self, StoreError> {
        let (store, saved) = Store::open(dir)?;
        if saved.has_records_file {
            let nodes = saved.nodes.len();
            let records = saved.records.len();
            log::info!(
                path:% = dir.display(), count = nodes;
                "loaded {nodes} nodes and {records} bootstrap records from {}",
                dir.display()
            );
        }
        // Such a cluster keeps working, but its nodes may have been meant for several clusters.
        for name in saved.records.keys() {
            if let Some(mistake) = Kind::ClusterName.find_mistake(name, &Source::Variable) {
                log::warn!("the name of the cluster {name:?} looks wrong: {mistake}");
            }
        }
        let inner = Inner {
            has_records_file: saved.has_records_file,
            registrations: Registrations::new(lease, saved),
            unsaved: false,
            rng: StdRng::seed_from_u64(Uuid::new_v4().as_u64_pair().1),
            counters: Counters::default(),
            write_error: None,
            logged_conflicts: Vec::new(),
            learn_error_logged: false,
        };
        Ok(Self { started: Instant::now(), store, inner: Mutex::new(inner), saving: Mutex::new(()) })
    }

    pub(crate) fn store(&self) -> &Store {
        &self.store
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // Ignore lock poisoning, so that the registry keeps serving after a handler has panicked.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state and removes the nodes whose lease has expired. Returns the registry's uptime and the guard.
    fn lock_and_expire_leases(&self) -> (Duration, MutexGuard<'_, Inner>) {
        let mut inner = self.lock();
        let now = self.started.elapsed();
        let gone = inner.registrations.expire_leases(now);
        if !gone.is_empty() {
            for member in &gone {
                log::info!(
                    event = "registration_expired", peer:% = member.name, peer_id:% = member.id;
                    "deregistered node {} ({}): its lease expired",
                    member.id,
                    member.name
                );
            }
            inner.counters.lapsed += gone.len() as u64;
            inner.unsaved = true;
            inner.log_conflicts();
        }
        (now, inner)
    }

    /// Runs the periodic work: expires leases and writes changes to disk.
    pub fn run_periodic_work(&self) {
        let (now, mut inner) = self.lock_and_expire_leases();
        inner.record_learned_clusters(now, &self.store);
        drop(inner);
        self.save_nodes_if_changed();
    }

    /// Writes the node list if it has changed, without blocking requests.
    pub fn save_nodes_if_changed(&self) {
        let _saving = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let mut inner = self.lock();
        if !std::mem::take(&mut inner.unsaved) {
            return;
        }
        let nodes: Vec<Member> = inner.registrations.members().cloned().collect();
        drop(inner);
        let saved = self.store.write_nodes(&nodes);
        let mut inner = self.lock();
        match saved {
            Ok(()) if inner.write_error.take().is_some() => {
                log::info!("saved the node list; the earlier write error is resolved")
            }
            Ok(()) => {}
            Err(error) => {
                if inner.write_error.is_none() {
                    log::error!(error:%; "failed to save the node list: {error}; serving it from memory and retrying");
                }
                inner.write_error = Some(error.to_string());
                inner.unsaved = true;
            }
        }
    }

    /// Registers or renews a node.
    pub fn register(
        &self,
        id: Uuid,
        registration: Registration,
        from: IpAddr,
    ) -> Result<RegistrationResponse, RegisterError> {
        let member = Member::new(id, registration, from)?;
        let (now, mut inner) = self.lock_and_expire_leases();
        let Inner { registrations, rng, .. } = &mut *inner;
        let (response, arrival) = registrations.register(now, member.clone(), rng)?;
        match arrival {
            RegistrationChange::New => {
                log::info!(
                    event = "registered", peer:% = member.name, peer_id:% = id, address:% = member.observed_address(),
                    cluster_name:% = member.cluster;
                    "registered node {id} at {}",
                    member.observed_address()
                );
                inner.counters.registered += 1;
            }
            RegistrationChange::Changed => {
                log::info!(
                    peer:% = member.name, peer_id:% = id, address:% = member.observed_address(),
                    cluster_name:% = member.cluster;
                    "updated the registration of node {id} at {}: {}",
                    member.observed_address(),
                    describe_member(&member)
                );
                inner.counters.renewed += 1;
            }
            RegistrationChange::Renewed => inner.counters.renewed += 1,
        }
        if arrival != RegistrationChange::Renewed {
            inner.unsaved = true;
            inner.log_conflicts();
        }
        Ok(response)
    }

    /// Deregisters a node. Returns whether it was registered.
    pub fn deregister(&self, id: Uuid) -> bool {
        let (_, mut inner) = self.lock_and_expire_leases();
        let Some(member) = inner.registrations.remove(id) else { return false };
        log::info!(
            event = "deregistered", peer:% = member.name, peer_id:% = id;
            "deregistered node {id} ({}) at its own request",
            member.name
        );
        inner.counters.deregistered += 1;
        inner.unsaved = true;
        inner.log_conflicts();
        true
    }

    /// The registered nodes.
    pub fn list_nodes(&self, cluster: Option<&str>) -> Nodes {
        let (now, inner) = self.lock_and_expire_leases();
        inner.registrations.list_nodes(now, cluster)
    }

    /// Returns up to `limit` seed nodes.
    pub fn pick_seeds(&self, cluster: &str, limit: usize) -> Seeds {
        let (_, mut inner) = self.lock_and_expire_leases();
        let Inner { registrations, rng, .. } = &mut *inner;
        Seeds { seeds: registrations.pick_seeds(cluster, limit, None, rng) }
    }

    /// Lists each cluster name with its bootstrap record and the cluster ids that its nodes report.
    pub fn list_clusters(&self) -> Clusters {
        self.lock_and_expire_leases().1.registrations.list_clusters()
    }

    /// Stores and fsyncs a bootstrap record. Returns `false` if the same record was already stored.
    pub fn store_bootstrap_record(&self, name: &str, record: BootstrapRecord) -> Result<bool, RecordError> {
        let record = BootstrapRecord::new(record.cluster_id, record.bootstrap_node);
        let (now, mut inner) = self.lock_and_expire_leases();
        match inner.registrations.check_bootstrap_record(name, &record) {
            RecordCheck::AlreadyRecorded => return Ok(false),
            RecordCheck::Refused(existing) => return Err(RecordError::NameTaken(existing)),
            RecordCheck::Record => {}
        }
        if let Some(left) = inner.registrations.bootstrap_delay_left(now) {
            return Err(RecordError::Quiet(left));
        }
        let mut records = inner.registrations.bootstrap_records();
        if records.len() >= MAX_CLUSTERS {
            return Err(RecordError::Full);
        }
        records.insert(name.to_owned(), record.clone());
        self.store.write_records(&records).map_err(RecordError::Disk)?;
        log::info!(
            event = "bootstrap", cluster:% = record.cluster_id, cluster_name = name, peer_id:% = record.bootstrap_node;
            "recorded cluster {} under the name {name}, bootstrapped by node {}",
            record.cluster_id,
            record.bootstrap_node
        );
        inner.registrations.set_bootstrap_record(name, Some(record), false);
        inner.counters.bootstrapped += 1;
        inner.log_conflicts();
        Ok(true)
    }

    /// Deletes the bootstrap record of the cluster `name`, and returns whether there was one. If `only` is a cluster
    /// id, the record must belong to that cluster. If `only` is `None`, the registry also tells waiting nodes that the
    /// cluster was deleted, so that they can bootstrap a new cluster. It does so even if it had already lost the
    /// record.
    pub fn delete_bootstrap_record(&self, name: &str, only: Option<Uuid>) -> Result<bool, RecordError> {
        let (_, mut inner) = self.lock_and_expire_leases();
        let mut records = inner.registrations.bootstrap_records();
        let Some(record) = records.remove(name) else {
            if only.is_none() {
                inner.registrations.set_bootstrap_record(name, None, true);
            }
            return Ok(false);
        };
        if only.is_some_and(|only| only != record.cluster_id) {
            let existing =
                ExistingCluster { cluster_id: record.cluster_id, bootstrap_node: Some(record.bootstrap_node) };
            return Err(RecordError::NameTaken(Some(existing)));
        }
        self.store.write_records(&records).map_err(RecordError::Disk)?;
        log::info!(
            cluster:% = record.cluster_id, cluster_name = name;
            "deleted the record of cluster {} under the name {name}",
            record.cluster_id
        );
        // Find out who is deleting the record. If its bootstrap node still has no cluster, that node is withdrawing its
        // own record. Otherwise the request comes from an operator.
        let is_withdrawal = only.is_some() && inner.registrations.is_node_without_cluster(name, record.bootstrap_node);
        let has_rival = inner.registrations.name_conflicts().iter().any(|(shared, _)| shared == name);
        inner.registrations.set_bootstrap_record(name, None, !is_withdrawal);
        if has_rival {
            // A successor that has just stopped would win the record back while its leases last. Live nodes register again.
            let members = inner.registrations.members().filter(|it| it.cluster_id == Some(record.cluster_id));
            for id in Vec::from_iter(members.map(|member| member.id)) {
                inner.unsaved |= inner.registrations.remove(id).is_some();
            }
        }
        inner.log_conflicts();
        Ok(true)
    }

    /// Returns a snapshot of the state.
    pub fn status_report(&self) -> Report {
        let (_, inner) = self.lock_and_expire_leases();
        Report {
            counters: inner.counters,
            nodes: inner.registrations.members().len(),
            records: inner.registrations.bootstrap_records().len(),
            conflicts: inner.registrations.name_conflicts(),
            write_error: inner.write_error.clone(),
        }
    }
}

/// Why a registration is refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RegisterError {
    /// The registration has an invalid field.
    #[error(transparent)]
    Malformed(#[from] InvalidRegistration),
    /// Too many nodes are registered. Retry after one lease period, when dead nodes have expired.
    #[error(transparent)]
    Full(#[from] RegistryFull),
}

impl Inner {
    /// Writes bootstrap records for clusters that have registered members but no record, for example because the
    /// registry lost its data. If there are no clusters, it writes an empty records file, so that the next start can
    /// skip the quiet period.
    fn record_learned_clusters(&mut self, now: Duration, store: &Store) {
        let learned = self.registrations.build_missing_records(now);
        let mut records = self.registrations.bootstrap_records();
        let needs_write =
            !learned.is_empty() || (!self.has_records_file && self.registrations.bootstrap_delay_left(now).is_none());
        if !needs_write || records.len() + learned.len() > MAX_CLUSTERS {
            return;
        }
        records.extend(learned.iter().cloned());
        match store.write_records(&records) {
            Ok(()) => {
                self.has_records_file = true;
                self.learn_error_logged = false;
                for (name, record) in learned {
                    let BootstrapRecord { cluster_id, bootstrap_node, .. } = &record;
                    log::info!(
                        cluster:% = cluster_id, cluster_name:% = name, peer_id:% = bootstrap_node;
                        "learned cluster {cluster_id} under the name {name} from node {bootstrap_node}"
                    );
                    self.registrations.set_bootstrap_record(&name, Some(record), false);
                }
            }
            Err(error) if !self.learn_error_logged => {
                self.learn_error_logged = true;
                log::error!(error:%; "failed to save the bootstrap records, retrying: {error}");
            }
            Err(_) => {}
        }
    }

    fn log_conflicts(&mut self) {
        let now = self.registrations.name_conflicts();
        for (name, ids) in now.iter().filter(|conflict| !self.logged_conflicts.contains(conflict)) {
            log::warn!(
                event = "cluster_conflict", cluster_name:% = name;
                "more than one cluster has the name {name}: {}. Unless one of them has just replaced the others, new nodes \
                 may have to wait; run `muster doctor`",
                ids.iter().map(Uuid::to_string).collect::<Vec<_>>().join(", ")
            );
        }
        for (name, _) in self.logged_conflicts.iter().filter(|(name, _)| !now.iter().any(|(other, _)| other == name)) {
            log::info!(cluster_name:% = name; "conflict resolved: only one cluster has the name {name} now");
        }
        self.logged_conflicts = now;
    }
}

fn describe_member(member: &Member) -> String {
    let Member { name, cluster, http, peer, cluster_id, .. } = member;
    let part_of = cluster_id.map_or_else(|| "no cluster yet".to_owned(), |id| format!("cluster {id}"));
    format!("name {name}, cluster name {cluster}, http {http}, peer {peer}, {part_of}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tempfile::TempDir;

    use super::*;
    use crate::registrations::QUIET_PERIOD;

    const LEASE: Duration = Duration::from_secs(60);

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn register(registry: &Registry, n: u128, cluster_id: Option<Uuid>) -> RegistrationResponse {
        let registration = Registration {
            fenced: false,
            restored: false,
            replica: false,
            created: None,
            name: "n".to_owned(),
            cluster: "muster".to_owned(),
            http: "0.0.0.0:8050".to_owned(),
            peer: "0.0.0.0:8051".to_owned(),
            cluster_id,
            advertise: None,
            bootstrap_expect: 1,
            replaces: Vec::new(),
        };
        registry.register(id(n), registration, "10.0.0.1".parse().unwrap()).unwrap()
    }

    /// A registry with saved data, so that it need not wait for nodes.
    fn opened() -> (TempDir, Registry) {
        let dir = TempDir::new().unwrap();
        Store::open(dir.path()).unwrap().0.write_records(&BTreeMap::new()).unwrap();
        let registry = Registry::open(dir.path(), LEASE).unwrap();
        (dir, registry)
    }

    #[test]
    fn a_start_that_ended_while_it_waited_saved_nothing() {
        let dir = TempDir::new().unwrap();
        let is_quiet = |registry: &Registry| {
            registry.lock_and_expire_leases().1.registrations.bootstrap_delay_left(Duration::ZERO).is_some()
        };
        for _ in 0..2 {
            let registry = Registry::open(dir.path(), LEASE).unwrap();
            registry.run_periodic_work();
            assert!(is_quiet(&registry));
        }
        let mut registry = Registry::open(dir.path(), LEASE).unwrap();
        registry.started -= QUIET_PERIOD;
        registry.run_periodic_work();
        drop(registry);
        assert!(!is_quiet(&Registry::open(dir.path(), LEASE).unwrap()));
    }

    #[test]
    fn without_a_disk_registering_goes_on() {
        let (dir, registry) = opened();
        register(&registry, 1, None);
        let obstacle = dir.path().join("nodes.new");
        std::fs::create_dir(&obstacle).unwrap();
        registry.run_periodic_work();
        assert!(registry.status_report().write_error.is_some());
        register(&registry, 2, None);
        assert_eq!(registry.list_nodes(None).nodes.len(), 2);
        registry.deregister(id(1));
        std::fs::remove_dir(&obstacle).unwrap();
        registry.run_periodic_work();
        assert_eq!(registry.status_report().write_error, None);
        drop(registry);
        let nodes = Registry::open(dir.path(), LEASE).unwrap().list_nodes(None).nodes;
        assert_eq!(nodes.iter().map(|node| node.id).collect::<Vec<_>>(), [id(2)]);
    }

    #[test]
    fn a_bootstrap_that_cannot_be_written_is_not_confirmed() {
        let (dir, registry) = opened();
        let record = BootstrapRecord::new(id(100), id(1));
        let obstacle = dir.path().join("foundings.new");
        std::fs::create_dir(&obstacle).unwrap();
        assert!(matches!(registry.store_bootstrap_record("muster", record.clone()), Err(RecordError::Disk(_))));
        assert!(registry.list_clusters().clusters.is_empty());
        std::fs::remove_dir(&obstacle).unwrap();
        assert!(registry.store_bootstrap_record("muster", record.clone()).unwrap());
        assert!(!registry.store_bootstrap_record("muster", record).unwrap(), "it stands already");
    }

    #[test]
    fn a_learned_cluster_outlasts_its_nodes_unless_deleted() {
        let (dir, registry) = opened();
        let bootstrapped = Some(id(100));
        register(&registry, 1, bootstrapped);
        registry.run_periodic_work();
        registry.deregister(id(1));
        drop(registry);
        let registry = Registry::open(dir.path(), LEASE).unwrap();
        let response = register(&registry, 2, None);
        assert_eq!((response.may_bootstrap, response.cluster_id), (false, bootstrapped));
        register(&registry, 1, bootstrapped);
        assert!(registry.delete_bootstrap_record("muster", None).unwrap());
        registry.run_periodic_work();
        registry.deregister(id(1));
        assert!(register(&registry, 2, None).may_bootstrap, "the deliberate way to start anew");
    }

    /// A stop writes the list while the timer may write it too.
    #[test]
    fn several_threads_write_the_list_one_after_another() {
        let (dir, registry) = opened();
        std::thread::scope(|scope| {
            for n in 1..=50 {
                register(&registry, n, None);
                scope.spawn(|| {
                    registry.save_nodes_if_changed();
                    assert_eq!(registry.status_report().write_error, None);
                });
            }
        });
        drop(registry);
        assert_eq!(Registry::open(dir.path(), LEASE).unwrap().list_nodes(None).nodes.len(), 50);
    }

    #[test]
    fn renewals_are_not_written() {
        let (_dir, registry) = opened();
        register(&registry, 1, None);
        registry.run_periodic_work();
        for _ in 0..100 {
            register(&registry, 1, None);
        }
        assert!(!registry.lock().unsaved);
        assert_eq!(registry.status_report().counters.renewed, 100);
    }
}
