//! The leases of an import. Each has the same id in Muster, and the import renews it until it revokes it.
//!
//! etcd has no history of leases and no events for them. So the TTL of a copy may be wrong: the lease may have ended, or
//! a client may have granted its id again. [`Leases::finish`] corrects that.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use muster_etcd_wire::messages::{
    Done, Empty, Lease, LeaseGrantRequest, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutRequest, TxnRequest, TxnResponse,
};
use muster_etcd_wire::{Client, Code, Method};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::store::{MAX_CALLS, MAX_OPERATIONS, Store};
use crate::failure::{Failure, Status};

/// How often the import looks for leases that are due.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Muster's shortest lease, in seconds. etcd's is shorter only with a lowered election timeout.
const MIN_TTL: i64 = 2;
/// A lease that has ended in etcd gets a minute, in seconds. The events that delete its keys follow.
const ENDED_TTL: i64 = 60;
/// Renewals that are sent before their responses are read.
const TOGETHER: usize = 1_000;

/// The leases that the import has granted in Muster. Clones share them.
#[derive(Clone)]
pub(super) struct Leases {
    etcd: Store,
    muster: Store,
    /// By id. Locked during renewals, so that no renewal meets a lease that the import has just revoked.
    granted: Rc<Mutex<BTreeMap<i64, Granted>>>,
}

struct Granted {
    ttl: i64,
    next_renewal: Instant,
}

impl Leases {
    pub(super) fn new(etcd: Store, muster: Store) -> Self {
        Self { etcd, muster, granted: Rc::default() }
    }

    /// Grants those of the leases that Muster does not have yet. The id 0 is no lease.
    pub(super) async fn copy(&mut self, ids: impl Iterator<Item = i64>) -> Result<(), Failure> {
        let granted = self.granted.lock().await;
        let new: BTreeSet<i64> = ids.filter(|id| *id != 0 && !granted.contains_key(id)).collect();
        drop(granted);
        let ttls = ttls(&mut self.etcd, &new).await?;
        self.grant(new.iter().map(|id| (*id, ttls.get(id).copied().unwrap_or(ENDED_TTL))).collect()).await
    }

    /// Revokes the leases that have ended in etcd. No write may be waiting.
    pub(super) async fn revoke_ended(&mut self) -> Result<(), Failure> {
        let alive = list(&mut self.etcd).await?;
        self.revoke_except(&alive).await
    }

    /// Gives Muster the leases that etcd has now, each with its whole TTL. Returns a lease that still differs.
    pub(super) async fn finish(&mut self) -> Result<Option<i64>, Failure> {
        let expected = all_ttls(&mut self.etcd).await?;
        self.revoke_except(&expected.keys().copied().collect()).await?;
        let mut missing = Vec::new();
        for (&id, &ttl) in &expected {
            let copied_ttl = self.granted.lock().await.get(&id).map(|lease| lease.ttl);
            match copied_ttl {
                None => missing.push((id, ttl)),
                Some(copied_ttl) if copied_ttl != ttl => self.change_ttl(id, ttl).await?,
                Some(_) => {}
            }
        }
        self.grant(missing).await?;
        let found = all_ttls(&mut self.muster).await?;
        let all: Vec<i64> = self.granted.lock().await.keys().copied().collect();
        keep_alive(&all, &mut self.muster).await?;
        Ok(expected.keys().chain(found.keys()).copied().find(|id| expected.get(id) != found.get(id)))
    }

    /// Renews each lease after a third of its TTL, until that fails.
    pub(super) async fn renew(mut self) -> Failure {
        loop {
            sleep(POLL_INTERVAL).await;
            let mut granted = self.granted.lock().await;
            let now = Instant::now();
            let mut due = Vec::new();
            for (id, lease) in granted.iter_mut().filter(|(_, lease)| lease.next_renewal <= now) {
                lease.next_renewal = now + Duration::from_secs(lease.ttl as u64) / 3;
                due.push(*id);
            }
            if let Err(failure) = keep_alive(&due, &mut self.muster).await {
                return failure;
            }
        }
    }

    /// Revokes leases in Muster, which deletes their keys.
    pub(super) async fn revoke(&mut self, ids: &[i64]) -> Result<(), Failure> {
        for id in ids {
            self.granted.lock().await.remove(id);
        }
        let revoke = async |client: &Client, id| match client.call::<Done>(Method::LeaseRevoke, &Lease { id }).await {
            Err(error) if error == muster_etcd_wire::Status::NO_LEASE => Ok(()),
            revoked => revoked.map(drop),
        };
        self.muster.attempt_each(ids, revoke).await.map(drop)
    }

    /// Spares leases with keys: an event that is still to come deletes such a key, or gives it another lease.
    async fn revoke_except(&mut self, alive: &BTreeSet<i64>) -> Result<(), Failure> {
        let ended: Vec<i64> = self.granted.lock().await.keys().copied().filter(|id| !alive.contains(id)).collect();
        let keys = self.muster.attempt_each(&ended, keys_of).await?;
        let empty = ended.into_iter().zip(keys).filter(|(_, keys)| keys.is_empty());
        self.revoke(&Vec::from_iter(empty.map(|(id, _)| id))).await
    }

    /// Grants leases, each with an id and a TTL.
    async fn grant(&mut self, leases: Vec<(i64, i64)>) -> Result<(), Failure> {
        let grant = async |client: &Client, (id, ttl)| {
            match client.call::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl }).await {
                // An earlier attempt has granted it.
                Err(error) if error == muster_etcd_wire::Status::LEASE_EXISTS => Ok(()),
                granted => granted.map(drop),
            }
        };
        // The first leases need renewals while the later ones are granted.
        for leases in leases.chunks(MAX_CALLS) {
            self.muster.attempt_each(leases, &grant).await?;
            let granted = leases.iter().map(|&(id, ttl)| (id, Granted { ttl, next_renewal: Instant::now() }));
            self.granted.lock().await.extend(granted);
        }
        Ok(())
    }

    /// Grants a lease anew. Its keys have no lease meanwhile, so they keep their create revisions.
    async fn change_ttl(&mut self, id: i64, ttl: i64) -> Result<(), Failure> {
        let keys = self.muster.attempt(async |client| keys_of(client, id).await).await?;
        self.attach(&keys, 0).await?;
        // Fails if the lease had expired, and so had lost keys.
        keep_alive(&[id], &mut self.muster).await?;
        self.revoke(&[id]).await?;
        self.grant(vec![(id, ttl)]).await?;
        self.attach(&keys, id).await
    }

    async fn attach(&mut self, keys: &[Bytes], lease: i64) -> Result<(), Failure> {
        for keys in keys.chunks(MAX_OPERATIONS) {
            self.muster.attempt(async |client| set_lease(client, keys, lease).await).await?;
        }
        Ok(())
    }
}

/// Sets the lease of some keys, and keeps their values.
async fn set_lease(client: &Client, keys: &[Bytes], lease: i64) -> Result<(), muster_etcd_wire::Status> {
    let put = |key: &Bytes| PutRequest { key: key.clone(), lease, ignore_value: true, ..Default::default() };
    let request = TxnRequest { success: keys.iter().map(|key| put(key).into()).collect(), ..Default::default() };
    match client.call::<TxnResponse>(Method::Txn, &request).await {
        // The values are too large for one transaction.
        Err(error) if error.code == Code::FailedPrecondition => {
            for key in keys {
                client.call::<Done>(Method::Put, &put(key)).await?;
            }
            Ok(())
        }
        response => response.map(drop),
    }
}

async fn keep_alive(due: &[i64], muster: &mut Store) -> Result<(), Failure> {
    for ids in due.chunks(TOGETHER) {
        let renew = async |client: &Client| {
            let mut stream = client.open(Method::LeaseKeepAlive).await?;
            let mut ended = None;
            for id in ids {
                stream.send(&Lease { id: *id });
            }
            for _ in ids {
                ended = ended.or(stream.next::<LeaseResponse>().await?.filter(|renewed| renewed.ttl == 0));
            }
            Ok(ended)
        };
        if let Some(LeaseResponse { id, .. }) = muster.attempt(renew).await? {
            let why = format!("the import was too late to renew the lease {id:x}, so Muster has lost its keys");
            return Err(Failure::new(Status::Failed, format!("{why}; begin again with --replace")));
        }
    }
    Ok(())
}

/// The ids of all leases in a store.
pub(super) async fn list(store: &mut Store) -> Result<BTreeSet<i64>, Failure> {
    let listed: LeaseLeasesResponse = store.call(Method::LeaseLeases, &Empty {}).await?;
    Ok(listed.leases.iter().map(|lease| lease.id).collect())
}

async fn all_ttls(store: &mut Store) -> Result<BTreeMap<i64, i64>, Failure> {
    let ids = list(store).await?;
    ttls(store, &ids).await
}

/// The granted TTLs by id, without the leases that have ended.
async fn ttls(store: &mut Store, ids: &BTreeSet<i64>) -> Result<BTreeMap<i64, i64>, Failure> {
    let ask = async |client: &Client, id| {
        client.call(Method::LeaseTimeToLive, &LeaseTimeToLiveRequest { id, keys: false }).await
    };
    let found: Vec<LeaseTimeToLiveResponse> = store.attempt_each(&Vec::from_iter(ids.iter().copied()), ask).await?;
    let alive = found.iter().filter(|lease| lease.granted_ttl > 0);
    Ok(alive.map(|lease| (lease.id, lease.granted_ttl.max(MIN_TTL))).collect())
}

async fn keys_of(client: &Client, id: i64) -> Result<Vec<Bytes>, muster_etcd_wire::Status> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    Ok(client.call::<LeaseTimeToLiveResponse>(Method::LeaseTimeToLive, &request).await?.keys)
}
