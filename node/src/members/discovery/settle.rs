//! Settling which cluster this node belongs to: it founds one, or joins.
//!
//! The founder writes the id of the new cluster to its own disk, and then has the first registry record it. That
//! registry records one founding for each name, so two nodes that name the same registries never found two clusters.
//!
//! Nodes may know one registry by different names, and then ask different ones first. So a founder has the other
//! registries record its cluster as well, as far as they answer. Where two founders meet, the one with the lower id
//! goes on.

use std::time::Duration;

use log::{info, warn};
use muster_api::registry::{self, Founding};
use muster_client::http::{Recorded, Registry};
use uuid::Uuid;

use super::agent::{Discovery, Picture};
use super::standing::Standing;

/// 200 ms until a registry is asked again to record a founding.
const AGAIN: Duration = Duration::from_millis(200);
/// 2 s for the picture to show what a registry already answered: a newcomer asks each several times in that time.
const CATCH_UP: Duration = Duration::from_secs(2);

/// The node's record of a founding that is not finished. Every change is synced before the future resolves.
pub trait Claims {
    /// An error of the disk. It ends [`Discovery::settle`].
    type Error: Send;

    /// The id of the cluster that this node began to found, in this life or an earlier one.
    fn unconfirmed(&self) -> impl Future<Output = Option<Uuid>> + Send;

    /// Whether this node may accept the offer to bootstrap now. It may know more than the registries do.
    fn may_claim(&self) -> impl Future<Output = bool> + Send;

    /// Makes the id of a new cluster, writes it down, and returns it.
    fn write_claim(&self) -> impl Future<Output = Result<Uuid, Self::Error>> + Send;

    /// Drops the id, which must never be used again.
    fn drop_claim(&self) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// The result of [`Discovery::settle`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settled {
    /// This node founds the cluster. Its claim stays written down until the caller drops it.
    Founder {
        /// The cluster.
        cluster_id: Uuid,
    },
    /// There is a cluster. Its members decide whether this node is admitted, and only then may it keep the id. Until
    /// then watch [`Discovery::picture`]: even the id may change.
    Join {
        /// The cluster.
        cluster_id: Uuid,
    },
}

/// The consequence of a registry's refusal to record a founding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NextStep {
    /// Another cluster exists, or its founder goes on.
    Join(Uuid),
    /// The other founder will give way, or a person has to decide.
    Again,
}

/// `decides`: the registry is the first of this node.
fn refusal(me: Uuid, recorded: Option<registry::Standing>, decides: bool) -> NextStep {
    match recorded {
        Some(registry::Standing { founder: Some(founder), .. }) if !decides && founder >= me => NextStep::Again,
        Some(registry::Standing { cluster_id, .. }) => NextStep::Join(cluster_id),
        None => NextStep::Again,
    }
}

impl Discovery {
    /// Waits until it is settled whether this node founds or joins, however long that takes. A node without a cluster
    /// calls it, once at a time. It may be dropped and called again, since a founding that has begun is on disk.
    ///
    /// A node that is to join calls it again when that cluster is [gone](Discovery::gone) before it let this node in. A
    /// node that has become a member tells the registries with [`Discovery::update`].
    pub async fn settle<C: Claims>(&self, claims: &C) -> Result<Settled, C::Error> {
        let mut pictures = self.picture();
        let mut told = String::new();
        loop {
            let picture = pictures.borrow_and_update().clone();
            let claim = claims.unconfirmed().await;
            let known = match &picture.standing {
                Standing::Cluster(id) => std::slice::from_ref(id),
                Standing::Conflict(ids) => ids,
                Standing::Unheard | Standing::Silent(_) | Standing::Waiting(_) | Standing::Offered => &[],
            };
            let others: Vec<Uuid> = known.iter().copied().filter(|id| Some(*id) != claim).collect();
            let join = match (others.as_slice(), claim) {
                ([other], _) => Some(*other),
                ([], Some(id)) if picture.standing != Standing::Unheard => match self.record(id).await {
                    Ok(()) => {
                        info!("this node founds cluster {id}");
                        return Ok(Settled::Founder { cluster_id: id });
                    }
                    Err((NextStep::Join(other), _)) => Some(other),
                    Err((NextStep::Again, why)) => {
                        if told != why {
                            info!("the founding of cluster {id} is not recorded yet: {why}");
                            told = why;
                        }
                        let _: Result<_, _> = tokio::time::timeout(AGAIN, pictures.changed()).await;
                        continue;
                    }
                },
                ([], None) if picture.standing == Standing::Offered => {
                    if claims.may_claim().await {
                        claims.write_claim().await?;
                    } else {
                        let _: Result<_, _> = tokio::time::timeout(AGAIN, pictures.changed()).await;
                    }
                    continue;
                }
                _ => None,
            };
            if let Some(other) = join {
                if let Some(id) = claim {
                    info!("cluster {other} was founded first; this node drops cluster {id} and joins that one");
                    claims.drop_claim().await?;
                    self.release(id).await;
                }
                return Ok(Settled::Join { cluster_id: other });
            }
            if pictures.changed().await.is_err() {
                // The agent was stopped: nothing will ever be settled, and the caller is about to be dropped.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until a person had this cluster forgotten, or the registries know another. Then [`Discovery::settle`] has
    /// to be called again. Silence means nothing, nor do several clusters. A registry that knows none may have lost its
    /// memory while all members of the cluster are down.
    pub async fn gone(&self, cluster_id: Uuid) {
        let is_unknown = |picture: &Picture| matches!(picture.standing, Standing::Waiting(_) | Standing::Offered);
        let is_gone = |picture: &Picture| match picture.standing {
            Standing::Waiting(_) | Standing::Offered => picture.forgotten || picture.replaced.contains(&cluster_id),
            Standing::Cluster(id) => id != cluster_id,
            Standing::Unheard | Standing::Silent(_) | Standing::Conflict(_) => false,
        };
        let mut pictures = self.picture();
        // A registry may have named the cluster when it refused a founding. The picture shows it a little later.
        let is_known = |picture: &Picture| picture.standing == Standing::Cluster(cluster_id);
        let _ = tokio::time::timeout(CATCH_UP, pictures.wait_for(is_known)).await;
        let mut said = false;
        loop {
            let news = pictures.wait_for(|picture| is_gone(picture) || (!said && is_unknown(picture))).await;
            match news.map(|picture| is_gone(&picture)) {
                Ok(true) => return,
                Ok(false) => {
                    warn!(
                        "the registry does not know cluster {cluster_id} any more; this node goes on waiting for it. \
                         If that cluster is gone for good, run `muster registry {} --forget`",
                        self.picture().borrow().command_flags
                    );
                    said = true;
                }
                // The agent was stopped, as in `settle`.
                Err(_) => std::future::pending().await,
            }
        }
    }

    /// Has the first registry record that this node founds the cluster, and then the others that answer.
    async fn record(&self, cluster_id: Uuid) -> Result<(), (NextStep, String)> {
        let Some((first, others)) = self.shared.registries.split_first() else { return Ok(()) };
        self.record_at(first, cluster_id, true).await?;
        let others = others.iter().map(|registry| self.record_at(registry, cluster_id, false));
        futures_util::future::join_all(others).await.into_iter().collect()
    }

    async fn record_at(&self, registry: &Registry, cluster_id: Uuid, decides: bool) -> Result<(), (NextStep, String)> {
        let me = self.shared.id;
        match registry.record(&self.cluster(), &Founding { cluster_id, founder: me }).await {
            Ok(Recorded::No(recorded)) => {
                let other = recorded
                    .map_or_else(|| "several clusters".to_owned(), |other| format!("cluster {}", other.cluster_id));
                let why = format!("registry {} knows {other} under this name", registry.endpoint());
                Err((refusal(me, recorded, decides), why))
            }
            Err(error) if decides => Err((NextStep::Again, error.to_string())),
            Ok(Recorded::Yes) | Err(_) => Ok(()),
        }
    }

    /// Takes back the record of a cluster that this node does not found after all.
    async fn release(&self, cluster_id: Uuid) {
        let cluster = self.cluster();
        let released = self.shared.registries.iter().map(|registry| async {
            if let Err(error) = registry.release(&cluster, cluster_id).await {
                warn!(
                    "registry {} may still have a record of cluster {cluster_id}, which was never founded ({error})",
                    registry.endpoint()
                );
            }
        });
        futures_util::future::join_all(released).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Two founders and two registries. Each founder has a first registry of its own, as when they know the registries
    /// by different names. A digit of `order` says which founder takes its next step; a step is one request.
    #[test]
    fn never_two_clusters_in_any_order_of_requests() {
        for order in 0..1_u32 << 16 {
            let mut held: [Option<usize>; 2] = [None; 2];
            let mut step = [0; 2];
            let mut founded = BTreeSet::new();
            let mut gone = [false; 2];
            let steps = (0..16).map(|digit| (order >> digit & 1) as usize).chain((0..16).map(|digit| digit % 2));
            for founder in steps {
                if gone[founder] || founded.contains(&founder) {
                    continue;
                }
                let registry = (founder + step[founder]) % 2;
                let holder = *held[registry].get_or_insert(founder);
                let id = |n: usize| Uuid::from_u128(n as u128 + 1);
                let other = registry::Standing { cluster_id: id(holder + 10), founder: Some(id(holder)) };
                if holder == founder {
                    step[founder] += 1;
                } else if refusal(id(founder), Some(other), step[founder] == 0) == NextStep::Again {
                    step[founder] = 0;
                } else {
                    gone[founder] = true;
                    held.iter_mut().filter(|holder| **holder == Some(founder)).for_each(|holder| *holder = None);
                }
                if step[founder] == 2 {
                    founded.insert(founder);
                }
            }
            assert_eq!(founded.len(), 1, "order {order:b}: {founded:?}, {gone:?}");
        }
    }
}
