//! The agent: one task per registry registers this node and renews its lease. The rest of the node watches what they
//! learn.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use log::{debug, info, warn};
use muster_api::registry::{Registration, Seed};
use muster_client::Error;
use muster_client::http::{Credentials, Registry};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use super::pace::Pace;
use super::standing::{Said, Standing, Word, weigh};
use crate::members::route;

/// A new cluster has no registered member for a moment, and so has a cluster whose nodes all restart.
const DESERTED_AFTER: Duration = Duration::from_secs(15);

/// The latest answers of all registries together.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Picture {
    /// Whether there is a cluster of this name.
    pub standing: Standing,
    /// Whether a registry that answers says that a person had the cluster forgotten.
    pub forgotten: bool,
    /// Other nodes to start from, members of a cluster first. They are kept when every registry falls silent.
    pub seeds: Vec<Seed>,
    /// How many registries answered when they were last asked.
    pub answering: usize,
    /// The cluster that this node is part of, as it told them.
    pub own: Option<Uuid>,
    /// The clusters that it replaced. On a restored node without a cluster, those that it is going to replace.
    pub replaced: Vec<Uuid>,
    /// Whether this node has waited for 15 s for a cluster of which no member is registered.
    pub is_deserted: bool,
    /// The flags of `muster` that name these registries and this cluster.
    pub command_flags: String,
}

impl Picture {
    /// A problem that a person has to solve, for `/readyz`: more than one cluster, or another than this node's own. A
    /// running cluster needs no registry, so silence is no problem. Nor are leftovers of a cluster that was recovered
    /// as this one.
    pub fn trouble(&self) -> Option<String> {
        let is_ours = |id: &Uuid| self.own == Some(*id) || self.replaced.contains(id);
        match (&self.standing, self.own) {
            (Standing::Conflict(ids), _) if ids.iter().all(is_ours) => None,
            (Standing::Cluster(id), Some(_)) if is_ours(id) => None,
            (Standing::Conflict(ids), _) => {
                let ids = ids.iter().map(Uuid::to_string).collect::<Vec<_>>().join(", ");
                Some(format!(
                    "the registries know more than one cluster of this name ({ids}); stop the nodes of all but one, and \
                     delete the record of a stopped cluster with `muster registry {} --forget ID`",
                    self.command_flags
                ))
            }
            (Standing::Cluster(theirs), Some(own)) => Some(format!(
                "this node is part of cluster {own}, but the registries know {theirs} under this name; the two never \
                 merge. Check --cluster and --registry-address, and delete nothing yet: `muster doctor` compares them"
            )),
            _ => None,
        }
    }

    /// How things stand, in one line for the log and for `/readyz`. It says what a node without a cluster waits for.
    pub fn story(&self) -> String {
        match &self.standing {
            _ if self.answering == 0 && self.own.is_some() => {
                "no registry answers; the cluster runs on without them".to_owned()
            }
            Standing::Unheard => "no cluster yet; waiting until every registry has been asked for one".to_owned(),
            Standing::Silent(registry) => format!("no cluster yet; waiting for {registry}"),
            Standing::Waiting(reason) => format!("no cluster yet; {reason}"),
            Standing::Offered => "no cluster yet; this node may found it".to_owned(),
            Standing::Cluster(id) if self.is_deserted => format!(
                "the registries know cluster {id}, but none of its members. Start the nodes of that cluster. Only if \
                 their data is lost for good, restore a backup of it, or give it up: run `muster registry {} --forget {id}` \
                 where this node runs",
                self.command_flags
            ),
            Standing::Cluster(id) if self.own.is_none() => {
                format!("the registries know cluster {id}; this node waits until a member lets it in")
            }
            Standing::Cluster(id) => format!("the registries know cluster {id}"),
            Standing::Conflict(_) => self.trouble().unwrap_or_else(|| {
                "the registries still know a cluster that was recovered as this one; its disks have no part in this one"
                    .to_owned()
            }),
        }
    }
}

/// The handle. Clones share one agent; it ends when `leave` or `stop` is called, or the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Discovery {
    pub(super) shared: Arc<AgentShared>,
}

#[derive(Debug)]
pub(super) struct AgentShared {
    pub(super) id: Uuid,
    pub(super) registries: Vec<Registry>,
    registration: watch::Sender<Registration>,
    picture: watch::Receiver<Picture>,
    end: CancellationToken,
    tasks: TaskTracker,
}

impl Drop for AgentShared {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

/// The tasks share it, and publish the picture from it.
struct Ears {
    registries: Vec<Said>,
    picture: watch::Sender<Picture>,
    without_members_since: Option<Instant>,
}

impl Discovery {
    /// Registers node `id` with every registry of `urls` and keeps it registered. Fails only for a malformed URL. A
    /// registry that does not answer is tried for ever. Must be called in a tokio runtime.
    ///
    /// The first registry in alphabetical order decides who founds the cluster, so that it does not matter in which
    /// order each node names them. `registration.cluster_id` is a cluster that this node is a member of.
    pub fn start(
        id: Uuid,
        urls: &[String],
        credentials: &Credentials,
        registration: Registration,
    ) -> Result<Self, Error> {
        let mut registries =
            urls.iter().map(|url| Registry::with_credentials(url, credentials)).collect::<Result<Vec<_>, _>>()?;
        registries.sort_by(|a, b| a.endpoint().cmp(b.endpoint()));
        registries.dedup_by(|a, b| a.endpoint() == b.endpoint());
        let unheard = registries.iter().map(|registry| (registry.endpoint().to_owned(), Word::Untried)).collect();
        let own = registration.cluster_id;
        let replaced = registration.replaces.clone();
        let addresses: String = registries.iter().map(|registry| format!("-r {} ", registry.endpoint())).collect();
        let command_flags = format!("{addresses}--cluster {:?}", registration.cluster);
        let picture = watch::Sender::new(Picture { own, replaced, command_flags, ..Picture::default() });
        let shared = AgentShared {
            id,
            registries,
            registration: watch::Sender::new(registration),
            picture: picture.subscribe(),
            end: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let ears = Arc::new(Mutex::new(Ears { registries: unheard, picture, without_members_since: None }));
        for (at, registry) in shared.registries.iter().enumerate() {
            let agent = Agent {
                at,
                id,
                registry: registry.clone(),
                registration: shared.registration.subscribe(),
                ears: ears.clone(),
                said_substitute: false,
            };
            shared.tasks.spawn(shared.end.clone().run_until_cancelled_owned(agent.run()));
        }
        Ok(Self { shared: Arc::new(shared) })
    }

    /// The answers of the registries, now and after each change.
    pub fn picture(&self) -> watch::Receiver<Picture> {
        self.shared.picture.clone()
    }

    /// Changes what this node tells the registries about itself, and tells them at once.
    pub fn update(&self, change: impl FnOnce(&mut Registration)) {
        self.shared.registration.send_modify(change);
    }

    /// Where the registries are, as `host:port`.
    pub fn places(&self) -> Vec<String> {
        self.shared.registries.iter().map(place).collect()
    }

    /// The name of the cluster.
    pub(super) fn cluster(&self) -> String {
        self.shared.registration.borrow().cluster.clone()
    }

    /// Ends the agent and keeps the registrations for a restart. Without one they lapse.
    pub async fn stop(&self) {
        self.shared.end.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    /// Ends the agent and deregisters this node from every registry that answers, within a second or so. The others
    /// forget it after its lease.
    pub async fn leave(&self) {
        self.stop().await;
        let goodbyes = self.shared.registries.iter().map(|registry| async move {
            if let Err(error) = registry.forget(self.shared.id).await {
                debug!(
                    "registry {} was not told that this node leaves, and will forget it after its lease: {error}",
                    registry.endpoint()
                );
            }
        });
        futures_util::future::join_all(goodbyes).await;
    }
}

struct Agent {
    at: usize,
    id: Uuid,
    registry: Registry,
    registration: watch::Receiver<Registration>,
    ears: Arc<Mutex<Ears>>,
    said_substitute: bool,
}

impl Agent {
    async fn run(mut self) {
        let mut pace = Pace::default();
        let mut substitute: Option<IpAddr> = None;
        loop {
            let mut saying = self.registration.borrow_and_update().clone();
            if saying.advertise.is_none() {
                saying.advertise = substitute.map(|ip| ip.to_string());
            }
            let has_cluster = saying.cluster_id.is_some();
            let chance = rand::random();
            let (word, wait, again) = match self.registry.register(self.id, &saying).await {
                Ok(answer) => {
                    let wait = pace.answered(Duration::from_millis(answer.renew_ms), has_cluster, chance);
                    // The address of a proxy or gateway does not lead to this node.
                    let foreign = !route::is_own(answer.observed_ip);
                    let wanted = if foreign { self.own_address().await } else { None };
                    let again = saying.advertise.is_none() && wanted.is_some() && wanted != substitute;
                    self.tell_substitute(answer.observed_ip, wanted.filter(|_| again));
                    substitute = wanted;
                    (Word::Said(answer), wait, again)
                }
                Err(error) => (Word::Silent(reason(&error)), pace.failed(chance), false),
            };
            self.hear(word, saying.cluster_id, &saying.replaces);
            if again {
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                changed = self.registration.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Where this machine would send from to the registry, resolved afresh.
    async fn own_address(&self) -> Option<IpAddr> {
        let mut addresses = tokio::net::lookup_host(place(&self.registry)).await.ok()?;
        addresses.find_map(route::towards)
    }

    fn tell_substitute(&mut self, observed: IpAddr, substitute: Option<IpAddr>) {
        if let Some(own) = substitute
            && !self.said_substitute
        {
            self.said_substitute = true;
            warn!(
                "registry {} sees this node at {observed}, which is not an address of this machine (is there a proxy \
                 or gateway in between?); other nodes are told {own} instead. Set --advertise if that is wrong",
                self.registry.endpoint()
            );
        }
    }

    fn hear(&self, word: Word, own: Option<Uuid>, replaced: &[Uuid]) {
        let mut ears = self.ears.lock();
        let url = self.registry.endpoint();
        match (&ears.registries[self.at].1, &word) {
            (Word::Untried | Word::Silent(_), Word::Said(answer)) => {
                info!("registered with {url}, which sees this node at {}", answer.observed_ip);
            }
            // Waiting does not help here, so this is a warning.
            (before, Word::Silent(reason)) if *before != word && is_about_credentials(reason) => {
                warn!("registry {url} and this node do not accept each other's credentials ({reason}); trying again");
            }
            (Word::Untried, Word::Silent(reason)) => {
                info!("registry {url} does not answer yet ({reason}); trying again")
            }
            (Word::Said(_), Word::Silent(reason)) => info!("registry {url} stopped answering ({reason}); trying again"),
            (Word::Silent(before), Word::Silent(reason)) if before != reason => debug!("{url}: {reason}"),
            (Word::Untried | Word::Said(_) | Word::Silent(_), _) => {}
        }
        ears.registries[self.at].1 = word;
        let mut picture = draw(&ears.registries, own, replaced, &ears.picture.borrow());
        let has_member = own.is_some() || picture.seeds.iter().any(|seed| seed.cluster_id.is_some());
        if matches!(picture.standing, Standing::Cluster(_)) && !has_member {
            picture.is_deserted =
                ears.without_members_since.get_or_insert_with(Instant::now).elapsed() >= DESERTED_AFTER;
        } else {
            ears.without_members_since = None;
        }
        ears.picture.send_if_modified(|current| {
            if *current == picture {
                return false;
            }
            if current.story() != picture.story() && picture.standing != Standing::Unheard {
                match picture.trouble() {
                    Some(trouble) => warn!("{trouble}"),
                    None => info!("{}", picture.story()),
                }
            }
            *current = picture;
            true
        });
    }
}

/// HTTP libraries hide the type of a TLS error, so this goes by the text.
fn is_about_credentials(reason: &str) -> bool {
    ["certificate", "secret", "token", "TLS"].iter().any(|word| reason.contains(word))
}

fn place(registry: &Registry) -> String {
    let target = registry.endpoint();
    let target = target.split_once("://").map_or(target, |(_, rest)| rest);
    target.split('/').next().unwrap_or(target).to_owned()
}

/// Without the address, which the texts around it name.
fn reason(error: &Error) -> String {
    match error {
        Error::NoAnswer { tried, .. } if !tried.is_empty() => {
            tried.iter().map(|tried| tried.reason.as_str()).collect::<Vec<_>>().join("; ")
        }
        error => error.to_string(),
    }
}

fn draw(registries: &[Said], own: Option<Uuid>, replaced: &[Uuid], before: &Picture) -> Picture {
    let said = || {
        registries.iter().filter_map(|(_, word)| match word {
            Word::Said(answer) => Some(answer),
            Word::Untried | Word::Silent(_) => None,
        })
    };
    let answering = said().count();
    let forgotten = said().any(|answer| answer.forgotten);
    let mut seeds: BTreeMap<Uuid, Seed> = BTreeMap::new();
    for seed in said().flat_map(|answer| &answer.seeds) {
        // Two registries may differ for a moment; the word that it has a cluster is the newer one.
        let known = seeds.entry(seed.id).or_insert_with(|| seed.clone());
        if known.cluster_id.is_none() {
            *known = seed.clone();
        }
    }
    let mut seeds: Vec<Seed> = seeds.into_values().collect();
    seeds.sort_by_key(|seed| (seed.cluster_id.is_none(), seed.id));
    if answering == 0 {
        seeds.clone_from(&before.seeds);
    }
    Picture {
        standing: weigh(registries, if own.is_none() { replaced } else { &[] }),
        forgotten,
        seeds,
        answering,
        own,
        replaced: replaced.to_vec(),
        is_deserted: false,
        command_flags: before.command_flags.clone(),
    }
}
