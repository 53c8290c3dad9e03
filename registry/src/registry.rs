//! The registry as its HTTP calls see it: the registrations, the files, the clock, counters and the log.
//!
//! A founding is on disk before it is confirmed. The list of nodes is written within a second of a change. When the
//! disk is full, registering goes on in memory and `/readyz` says so; foundings are refused until there is room.

use std::net::IpAddr;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_api::registry::{Clusters, Founding, Nodes, Registered, Registration, Seeds, Standing};
use rand::SeedableRng;
use rand::rngs::StdRng;
use uuid::Uuid;

use crate::founding::Verdict;
use crate::member::{Malformed, Member};
use crate::registrations::{Arrival, Full, MAX_CLUSTERS, NO_DATA, Registrations};
use crate::store::{Store, StoreError};

/// Counts since the start, for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Nodes that were not registered before.
    pub registered: u64,
    /// Renewals, with a change or without.
    pub renewed: u64,
    /// Nodes forgotten because their lease ran out.
    pub lapsed: u64,
    /// Nodes forgotten at their own request.
    pub deregistered: u64,
    /// Foundings recorded.
    pub founded: u64,
}

/// The state now, for `/metrics` and `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Counts since the start.
    pub counters: Counters,
    /// Registered nodes.
    pub nodes: usize,
    /// Recorded foundings.
    pub foundings: usize,
    /// Names with more than one cluster id, and the ids.
    pub conflicts: Vec<(String, Vec<Uuid>)>,
    /// Why the list of nodes cannot be written, while that lasts.
    pub broken: Option<String>,
}

/// Why a founding was not recorded.
#[derive(Debug, thiserror::Error)]
pub enum NotRecorded {
    /// Another cluster is known; `None`: several are. Nothing was recorded, and a retry will not help.
    #[error(
        "another cluster is known under this name; join it, or delete its record with `muster registry -r URL --cluster NAME --forget ID`"
    )]
    Stands(Option<Standing>),
    /// This registry started without saved data a moment ago. Nothing was recorded; retry after that long.
    #[error("{NO_DATA}; nothing was recorded, retry in two seconds")]
    Quiet(Duration),
    /// Too many names. Nothing was recorded.
    #[error(
        "{MAX_CLUSTERS} clusters are recorded, which is the maximum; nothing was recorded. Delete one that is gone with `muster registry -r URL --cluster NAME --forget`"
    )]
    Full,
    /// The disk failed. The record may or may not be there after a restart. The same founding may be sent again.
    #[error("the founding record could not be written to disk ({0}); it is not confirmed, retry")]
    Disk(std::io::Error),
}

/// The registry. A call that founds or forgets a cluster holds the lock for a disk sync, every other call for
/// microseconds.
#[derive(Debug)]
pub struct Registry {
    started: Instant,
    store: Store,
    inner: Mutex<Inner>,
    /// Held while the list of nodes is written. At a stop, a write of the timer may still be under way.
    saving: Mutex<()>,
}

#[derive(Debug)]
struct Inner {
    registrations: Registrations,
    /// Whether the list of nodes has changed since it was written.
    unsaved: bool,
    rng: StdRng,
    counters: Counters,
    broken: Option<String>,
    /// The conflicts that were logged, so that each is logged once.
    logged_conflicts: Vec<(String, Vec<Uuid>)>,
    /// Whether there is a file of foundings, if only an empty one. Without it, the next start assumes lost data.
    remembers: bool,
    /// Whether a failure to write that file was logged.
    unlearned: bool,
}

impl Registry {
    /// Opens the data directory.
    pub fn open(dir: &Path, lease: Duration) -> Result<Self, StoreError> {
        let (store, memory) = Store::open(dir)?;
        if memory.remembers {
            let nodes = memory.nodes.len();
            let foundings = memory.foundings.len();
            log::info!("remembered {nodes} nodes and {foundings} foundings from {}", dir.display());
        }
        let inner = Inner {
            remembers: memory.remembers,
            registrations: Registrations::new(lease, memory),
            unsaved: false,
            rng: StdRng::seed_from_u64(Uuid::new_v4().as_u64_pair().1),
            counters: Counters::default(),
            broken: None,
            logged_conflicts: Vec::new(),
            unlearned: false,
        };
        Ok(Self { started: Instant::now(), store, inner: Mutex::new(inner), saving: Mutex::new(()) })
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // After a panic of one call the others go on.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the lock and forgets nodes whose lease has run out.
    fn enter(&self) -> (Duration, MutexGuard<'_, Inner>) {
        let mut inner = self.lock();
        let now = self.started.elapsed();
        let gone = inner.registrations.expire(now);
        if !gone.is_empty() {
            for member in &gone {
                log::info!("Forgot node {} ({}): its lease ran out", member.id, member.name);
            }
            inner.counters.lapsed += gone.len() as u64;
            inner.unsaved = true;
            inner.log_conflicts();
        }
        (now, inner)
    }

    /// Does the work that needs no call: forgets nodes, and writes changes to disk.
    pub fn tick(&self) {
        let (now, mut inner) = self.enter();
        inner.learn(now, &self.store);
        drop(inner);
        self.save();
    }

    /// Writes the list of nodes if it has changed. Calls are answered meanwhile.
    pub fn save(&self) {
        let _saving = self.saving.lock().unwrap_or_else(PoisonError::into_inner);
        let mut inner = self.lock();
        if !std::mem::take(&mut inner.unsaved) {
            return;
        }
        let nodes: Vec<Member> = inner.registrations.members().cloned().collect();
        drop(inner);
        let saved = self.store.keep_nodes(&nodes);
        let mut inner = self.lock();
        match saved {
            Ok(()) if inner.broken.take().is_some() => log::info!("the list of nodes can be written again"),
            Ok(()) => {}
            Err(error) => {
                if inner.broken.is_none() {
                    log::error!("the list of nodes cannot be written ({error}); going on in memory and trying again");
                }
                inner.broken = Some(error.to_string());
                inner.unsaved = true;
            }
        }
    }

    /// Registers or renews a node.
    pub fn register(&self, id: Uuid, said: Registration, from: IpAddr) -> Result<Registered, RegisterError> {
        let member = Member::new(id, said, from)?;
        let (now, mut inner) = self.enter();
        let Inner { registrations, rng, .. } = &mut *inner;
        let (answer, arrival) = registrations.register(now, member.clone(), rng)?;
        match arrival {
            Arrival::New => {
                log::info!("Registered node {id} at IP {}", member.seen_at());
                inner.counters.registered += 1;
            }
            Arrival::Changed => {
                log::info!("Node {id} at IP {} has changed: {}", member.seen_at(), describe(&member));
                inner.counters.renewed += 1;
            }
            Arrival::Renewed => inner.counters.renewed += 1,
        }
        if arrival != Arrival::Renewed {
            inner.unsaved = true;
            inner.log_conflicts();
        }
        Ok(answer)
    }

    /// Forgets a node. Returns whether it was there.
    pub fn deregister(&self, id: Uuid) -> bool {
        let (_, mut inner) = self.enter();
        let Some(member) = inner.registrations.remove(id) else { return false };
        log::info!("Forgot node {id} ({}) at its own request", member.name);
        inner.counters.deregistered += 1;
        inner.unsaved = true;
        inner.log_conflicts();
        true
    }

    /// The registered nodes.
    pub fn nodes(&self, cluster: Option<&str>) -> Nodes {
        let (now, inner) = self.enter();
        inner.registrations.nodes(now, cluster)
    }

    /// Some nodes to start from.
    pub fn seeds(&self, cluster: &str, limit: usize) -> Seeds {
        let (_, mut inner) = self.enter();
        let Inner { registrations, rng, .. } = &mut *inner;
        Seeds { seeds: registrations.seeds(cluster, limit, None, rng) }
    }

    /// The clusters and records of each name.
    pub fn clusters(&self) -> Clusters {
        self.enter().1.registrations.clusters()
    }

    /// Records a founding, synced to disk. `Ok(true)`: now; `Ok(false)`: it stood already.
    pub fn found(&self, name: &str, founding: Founding) -> Result<bool, NotRecorded> {
        let (now, mut inner) = self.enter();
        match inner.registrations.check(name, &founding) {
            Verdict::Stands => return Ok(false),
            Verdict::Refused(standing) => return Err(NotRecorded::Stands(standing)),
            Verdict::Record => {}
        }
        if let Some(left) = inner.registrations.quiet_for(now) {
            return Err(NotRecorded::Quiet(left));
        }
        let mut foundings = inner.registrations.foundings();
        if foundings.len() >= MAX_CLUSTERS {
            return Err(NotRecorded::Full);
        }
        foundings.insert(name.to_owned(), founding.clone());
        self.store.record(&foundings).map_err(NotRecorded::Disk)?;
        log::info!(
            "Recorded cluster {} under the name {name}, founded by node {}",
            founding.cluster_id,
            founding.founder
        );
        inner.registrations.set_recorded(name, Some(founding), false);
        inner.counters.founded += 1;
        inner.log_conflicts();
        Ok(true)
    }

    /// Deletes the record of a name, or only if it is of cluster `only`. `Ok(false)`: there was none. Without `only`,
    /// nodes that wait for a cluster of the name then look for another one, even if this registry had lost the record.
    pub fn forget(&self, name: &str, only: Option<Uuid>) -> Result<bool, NotRecorded> {
        let (_, mut inner) = self.enter();
        let mut foundings = inner.registrations.foundings();
        let Some(founding) = foundings.remove(name) else {
            if only.is_none() {
                inner.registrations.set_recorded(name, None, true);
            }
            return Ok(false);
        };
        if only.is_some_and(|only| only != founding.cluster_id) {
            let standing = Standing { cluster_id: founding.cluster_id, founder: Some(founding.founder) };
            return Err(NotRecorded::Stands(Some(standing)));
        }
        self.store.record(&foundings).map_err(NotRecorded::Disk)?;
        log::info!("Deleted the record of cluster {} under the name {name}", founding.cluster_id);
        // A founder that gives way has no cluster yet.
        let gives_way = only.is_some() && inner.registrations.is_newcomer(name, founding.founder);
        inner.registrations.set_recorded(name, None, !gives_way);
        inner.log_conflicts();
        Ok(true)
    }

    /// The state now.
    pub fn report(&self) -> Report {
        let (_, inner) = self.enter();
        Report {
            counters: inner.counters,
            nodes: inner.registrations.members().len(),
            foundings: inner.registrations.foundings().len(),
            conflicts: inner.registrations.conflicts(),
            broken: inner.broken.clone(),
        }
    }
}

/// Why a registration is refused. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RegisterError {
    /// The request is wrong.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// Retry after the lease.
    #[error(transparent)]
    Full(#[from] Full),
}

impl Inner {
    /// Records clusters that only their members know: this registry lost its data, or is younger than they are. Once it
    /// has waited for members, it also records that there are no clusters, so that the next start need not wait.
    fn learn(&mut self, now: Duration, store: &Store) {
        let learned = self.registrations.unrecorded(now);
        let mut foundings = self.registrations.foundings();
        let is_news = !learned.is_empty() || (!self.remembers && self.registrations.quiet_for(now).is_none());
        if !is_news || foundings.len() + learned.len() > MAX_CLUSTERS {
            return;
        }
        foundings.extend(learned.iter().cloned());
        match store.record(&foundings) {
            Ok(()) => {
                self.remembers = true;
                self.unlearned = false;
                for (name, founding) in learned {
                    let Founding { cluster_id, founder } = &founding;
                    log::info!("Learned cluster {cluster_id} under the name {name} from node {founder}");
                    self.registrations.set_recorded(&name, Some(founding), false);
                }
            }
            Err(error) if !self.unlearned => {
                self.unlearned = true;
                log::error!("the known clusters cannot be written to disk ({error}); trying again");
            }
            Err(_) => {}
        }
    }

    fn log_conflicts(&mut self) {
        let now = self.registrations.conflicts();
        for (name, ids) in now.iter().filter(|conflict| !self.logged_conflicts.contains(conflict)) {
            // With the id, the call can be repeated without harm.
            let recorded = self.registrations.foundings().get(name).map(|founding| founding.cluster_id);
            let record = recorded.map(|id| format!(" {id}")).unwrap_or_default();
            log::warn!(
                "more than one cluster has the name {name}: {}; newcomers are sent to none of them. Stop the nodes of all but \
                 one, or delete a wrong record with `muster registry --cluster {name:?} --forget{record}`",
                ids.iter().map(Uuid::to_string).collect::<Vec<_>>().join(", ")
            );
        }
        for (name, _) in self.logged_conflicts.iter().filter(|(name, _)| !now.iter().any(|(other, _)| other == name)) {
            log::info!("only one cluster has the name {name} now");
        }
        self.logged_conflicts = now;
    }
}

fn describe(member: &Member) -> String {
    let Member { name, cluster, http, peer, cluster_id, .. } = member;
    let part_of = cluster_id.map_or_else(|| "no cluster yet".to_owned(), |id| format!("cluster {id}"));
    format!("name {name}, cluster name {cluster}, http {http}, peer {peer}, {part_of}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use tempfile::TempDir;

    use super::*;
    use crate::registrations::QUIET;

    const LEASE: Duration = Duration::from_secs(60);

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn register(registry: &Registry, n: u128, cluster_id: Option<Uuid>) -> Registered {
        let said = Registration {
            restored: false,
            name: "n".to_owned(),
            cluster: "muster".to_owned(),
            http: "0.0.0.0:8050".to_owned(),
            peer: "0.0.0.0:8051".to_owned(),
            cluster_id,
            advertise: None,
            bootstrap_expect: 1,
            replaces: Vec::new(),
        };
        registry.register(id(n), said, "10.0.0.1".parse().unwrap()).unwrap()
    }

    /// A registry with saved data, so that it need not wait for nodes.
    fn opened() -> (TempDir, Registry) {
        let dir = TempDir::new().unwrap();
        Store::open(dir.path()).unwrap().0.record(&BTreeMap::new()).unwrap();
        let registry = Registry::open(dir.path(), LEASE).unwrap();
        (dir, registry)
    }

    #[test]
    fn a_start_that_ended_while_it_waited_saved_nothing() {
        let dir = TempDir::new().unwrap();
        let is_quiet = |registry: &Registry| registry.enter().1.registrations.quiet_for(Duration::ZERO).is_some();
        for _ in 0..2 {
            let registry = Registry::open(dir.path(), LEASE).unwrap();
            registry.tick();
            assert!(is_quiet(&registry));
        }
        let mut registry = Registry::open(dir.path(), LEASE).unwrap();
        registry.started -= QUIET;
        registry.tick();
        drop(registry);
        assert!(!is_quiet(&Registry::open(dir.path(), LEASE).unwrap()));
    }

    #[test]
    fn without_a_disk_registering_goes_on() {
        let (dir, registry) = opened();
        register(&registry, 1, None);
        let away = dir.path().with_extension("away");
        std::fs::rename(dir.path(), &away).unwrap();
        registry.tick();
        assert!(registry.report().broken.is_some());
        register(&registry, 2, None);
        assert_eq!(registry.nodes(None).nodes.len(), 2);
        registry.deregister(id(1));
        std::fs::rename(&away, dir.path()).unwrap();
        registry.tick();
        assert_eq!(registry.report().broken, None);
        drop(registry);
        let nodes = Registry::open(dir.path(), LEASE).unwrap().nodes(None).nodes;
        assert_eq!(nodes.iter().map(|node| node.id).collect::<Vec<_>>(), [id(2)]);
    }

    #[test]
    fn a_founding_that_cannot_be_written_is_not_confirmed() {
        let (dir, registry) = opened();
        let founding = Founding { cluster_id: id(100), founder: id(1) };
        let away = dir.path().with_extension("away");
        std::fs::rename(dir.path(), &away).unwrap();
        assert!(matches!(registry.found("muster", founding.clone()), Err(NotRecorded::Disk(_))));
        assert!(registry.clusters().clusters.is_empty());
        std::fs::rename(&away, dir.path()).unwrap();
        assert!(registry.found("muster", founding.clone()).unwrap());
        assert!(!registry.found("muster", founding).unwrap(), "it stands already");
    }

    #[test]
    fn a_learned_cluster_outlasts_its_nodes_unless_deleted() {
        let (dir, registry) = opened();
        let founded = Some(id(100));
        register(&registry, 1, founded);
        registry.tick();
        registry.deregister(id(1));
        drop(registry);
        let registry = Registry::open(dir.path(), LEASE).unwrap();
        let answer = register(&registry, 2, None);
        assert_eq!((answer.found, answer.cluster_id), (false, founded));
        register(&registry, 1, founded);
        assert!(registry.forget("muster", None).unwrap());
        registry.tick();
        registry.deregister(id(1));
        assert!(register(&registry, 2, None).found, "the deliberate way to start anew");
    }

    /// A stop writes the list while the timer may write it too.
    #[test]
    fn several_threads_write_the_list_one_after_another() {
        let (dir, registry) = opened();
        std::thread::scope(|scope| {
            for n in 1..=50 {
                register(&registry, n, None);
                scope.spawn(|| {
                    registry.save();
                    assert_eq!(registry.report().broken, None);
                });
            }
        });
        drop(registry);
        assert_eq!(Registry::open(dir.path(), LEASE).unwrap().nodes(None).nodes.len(), 50);
    }

    #[test]
    fn renewals_are_not_written() {
        let (_dir, registry) = opened();
        register(&registry, 1, None);
        registry.tick();
        for _ in 0..100 {
            register(&registry, 1, None);
        }
        assert!(!registry.lock().unsaved);
        assert_eq!(registry.report().counters.renewed, 100);
    }
}
