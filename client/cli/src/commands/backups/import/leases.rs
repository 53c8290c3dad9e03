//! Copies leases from etcd. Each lease keeps its id in Muster, and the import renews it until it has ended in etcd.
//!
//! etcd has no history of leases and no events for them, so the import can only read a lease's current TTL. That TTL
//! may be the wrong one: the original lease may have ended, or a client may have reused its id for a new lease.
//! [`LeaseCopier::reconcile`] corrects the TTLs at the end of the import.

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

use super::store::{MAX_CONCURRENT_CALLS, MAX_OPERATIONS, RetryingClient};
use crate::failure::{Failure, Status};

/// How often the import looks for leases that are due for renewal.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum TTL of an imported lease in Muster, in seconds. etcd grants shorter leases only if its election timeout
/// was lowered.
const MIN_TTL: i64 = 2;
/// The TTL in seconds that the import uses for a lease that has already ended in etcd. Muster still needs such a lease
/// until the import has replayed etcd's deletes of the attached keys.
const ENDED_TTL: i64 = 60;
/// How many renewals are pipelined before their responses are read.
const RENEWAL_BATCH: usize = 1_000;

/// The leases that the import has granted in Muster. All clones share the same set of leases.
#[derive(Clone)]
pub(super) struct LeaseCopier {
    etcd: RetryingClient,
    muster: RetryingClient,
    /// The leases by id. The lock is held during renewals, so that a lease is not revoked while it is being renewed.
    granted: Rc<Mutex<BTreeMap<i64, CopiedLease>>>,
}

struct CopiedLease {
    ttl: i64,
    next_renewal: Instant,
}

impl LeaseCopier {
    pub(super) fn new(etcd: RetryingClient, muster: RetryingClient) -> Self {
        Self { etcd, muster, granted: Rc::default() }
    }

    /// Copies each lease in `ids` to Muster, unless it has been copied already. Skips the id 0, which means no lease.
    pub(super) async fn copy_missing_leases(&mut self, ids: impl Iterator<Item = i64>) -> Result<(), Failure> {
        let granted = self.granted.lock().await;
        let new: BTreeSet<i64> = ids.filter(|id| *id != 0 && !granted.contains_key(id)).collect();
        drop(granted);
        let ttls = fetch_lease_ttls(&mut self.etcd, &new).await?;
        self.grant(new.iter().map(|id| (*id, ttls.get(id).copied().unwrap_or(ENDED_TTL))).collect()).await
    }

    /// Revokes the leases that have ended in etcd. All pending writes must have been flushed.
    pub(super) async fn revoke_ended_leases(&mut self) -> Result<(), Failure> {
        let alive = list_lease_ids(&mut self.etcd).await?;
        self.revoke_leases_not_in(&alive).await
    }

    /// Makes Muster's leases match etcd's, and renews each for its full TTL. Returns the id of a lease that still
    /// differs, if there is one.
    pub(super) async fn reconcile(&mut self) -> Result<Option<i64>, Failure> {
        let expected = fetch_all_lease_ttls(&mut self.etcd).await?;
        self.revoke_leases_not_in(&expected.keys().copied().collect()).await?;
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
        let found = fetch_all_lease_ttls(&mut self.muster).await?;
        let all: Vec<i64> = self.granted.lock().await.keys().copied().collect();
        renew_leases(&all, &mut self.muster).await?;
        Ok(expected.keys().chain(found.keys()).copied().find(|id| expected.get(id) != found.get(id)))
    }

    /// Keeps renewing each copied lease after a third of its TTL. Returns only when a renewal fails.
    pub(super) async fn renew_until_failure(mut self) -> Failure {
        loop {
            sleep(POLL_INTERVAL).await;
            let mut granted = self.granted.lock().await;
            let now = Instant::now();
            let mut due = Vec::new();
            for (id, lease) in granted.iter_mut().filter(|(_, lease)| lease.next_renewal <= now) {
                lease.next_renewal = now + Duration::from_secs(lease.ttl as u64) / 3;
                due.push(*id);
            }
            if let Err(failure) = renew_leases(&due, &mut self.muster).await {
                return failure;
            }
        }
    }

    /// Revokes leases in Muster, which deletes their keys.
    pub(super) async fn revoke(&mut self, ids: &[i64]) -> Result<(), Failure> {
        for id in ids {
            self.granted.lock().await.remove(id);
        }
        let revoke =
            async |client: &Client, id| match client.call_unary::<Done>(Method::LeaseRevoke, &Lease { id }).await {
                Err(error) if error == muster_etcd_wire::Status::NO_LEASE => Ok(()),
                revoked => revoked.map(drop),
            };
        self.muster.call_each_with_retries(ids, revoke).await.map(drop)
    }

    /// Revokes the copied leases that are not in `alive`. A lease that still has keys is kept, because a later event
    /// will delete those keys or move them to another lease.
    async fn revoke_leases_not_in(&mut self, alive: &BTreeSet<i64>) -> Result<(), Failure> {
        let ended: Vec<i64> = self.granted.lock().await.keys().copied().filter(|id| !alive.contains(id)).collect();
        let keys = self.muster.call_each_with_retries(&ended, fetch_lease_keys).await?;
        let empty = ended.into_iter().zip(keys).filter(|(_, keys)| keys.is_empty());
        self.revoke(&Vec::from_iter(empty.map(|(id, _)| id))).await
    }

    /// Grants leases in Muster, given as pairs of id and TTL.
    async fn grant(&mut self, leases: Vec<(i64, i64)>) -> Result<(), Failure> {
        let grant = async |client: &Client, (id, ttl)| {
            match client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl }).await {
                // An earlier attempt of this call has already granted the lease.
                Err(error) if error == muster_etcd_wire::Status::LEASE_EXISTS => Ok(()),
                granted => granted.map(drop),
            }
        };
        // Add each chunk to `granted` as soon as it is done, so that the renewal task keeps those leases alive while
        // later chunks are still being granted.
        for leases in leases.chunks(MAX_CONCURRENT_CALLS) {
            self.muster.call_each_with_retries(leases, &grant).await?;
            let granted = leases.iter().map(|&(id, ttl)| (id, CopiedLease { ttl, next_renewal: Instant::now() }));
            self.granted.lock().await.extend(granted);
        }
        Ok(())
    }

    /// Changes a lease's TTL by revoking the lease and granting it again. Its keys are detached meanwhile, so that they
    /// are not deleted and keep their create revisions.
    async fn change_ttl(&mut self, id: i64, ttl: i64) -> Result<(), Failure> {
        let keys = self.muster.with_retries(async |client| fetch_lease_keys(client, id).await).await?;
        self.attach_keys(&keys, 0).await?;
        // Renew the lease to check that it is still alive. If it expired before its keys were detached, they were lost.
        renew_leases(&[id], &mut self.muster).await?;
        self.revoke(&[id]).await?;
        self.grant(vec![(id, ttl)]).await?;
        self.attach_keys(&keys, id).await
    }

    async fn attach_keys(&mut self, keys: &[Bytes], lease: i64) -> Result<(), Failure> {
        for keys in keys.chunks(MAX_OPERATIONS) {
            self.muster.with_retries(async |client| attach_keys_to_lease(client, keys, lease).await).await?;
        }
        Ok(())
    }
}

/// Attaches `keys` to `lease` without changing their values.
async fn attach_keys_to_lease(client: &Client, keys: &[Bytes], lease: i64) -> Result<(), muster_etcd_wire::Status> {
    let put = |key: &Bytes| PutRequest { key: key.clone(), lease, ignore_value: true, ..Default::default() };
    let request = TxnRequest { success: keys.iter().map(|key| put(key).into()).collect(), ..Default::default() };
    match client.call_unary::<TxnResponse>(Method::Txn, &request).await {
        // The values are too large for one transaction, so update the keys one by one.
        Err(error) if error.code == Code::FailedPrecondition => {
            for key in keys {
                client.call_unary::<Done>(Method::Put, &put(key)).await?;
            }
            Ok(())
        }
        response => response.map(drop),
    }
}

async fn renew_leases(due: &[i64], muster: &mut RetryingClient) -> Result<(), Failure> {
    for ids in due.chunks(RENEWAL_BATCH) {
        let renew = async |client: &Client| {
            let mut stream = client.start_bidi_stream(Method::LeaseKeepAlive).await?;
            let mut ended = None;
            for id in ids {
                stream.send(&Lease { id: *id });
            }
            for _ in ids {
                ended = ended.or(stream.next::<LeaseResponse>().await?.filter(|renewed| renewed.ttl == 0));
            }
            Ok(ended)
        };
        if let Some(LeaseResponse { id, .. }) = muster.with_retries(renew).await? {
            let why = format!("lease {id:x} expired in Muster before the import renewed it, and its keys were deleted");
            return Err(Failure::new(Status::Failed, format!("{why}; rerun the import with --replace")));
        }
    }
    Ok(())
}

/// The ids of all leases in a store.
pub(super) async fn list_lease_ids(store: &mut RetryingClient) -> Result<BTreeSet<i64>, Failure> {
    let listed: LeaseLeasesResponse = store.call(Method::LeaseLeases, &Empty {}).await?;
    Ok(listed.leases.iter().map(|lease| lease.id).collect())
}

async fn fetch_all_lease_ttls(store: &mut RetryingClient) -> Result<BTreeMap<i64, i64>, Failure> {
    let ids = list_lease_ids(store).await?;
    fetch_lease_ttls(store, &ids).await
}

/// Fetches the granted TTL of each lease in `ids`. Leases that have ended are omitted.
async fn fetch_lease_ttls(store: &mut RetryingClient, ids: &BTreeSet<i64>) -> Result<BTreeMap<i64, i64>, Failure> {
    let ask = async |client: &Client, id| {
        client.call_unary(Method::LeaseTimeToLive, &LeaseTimeToLiveRequest { id, keys: false }).await
    };
    let found: Vec<LeaseTimeToLiveResponse> =
        store.call_each_with_retries(&Vec::from_iter(ids.iter().copied()), ask).await?;
    let alive = found.iter().filter(|lease| lease.granted_ttl > 0);
    Ok(alive.map(|lease| (lease.id, lease.granted_ttl.max(MIN_TTL))).collect())
}

async fn fetch_lease_keys(client: &Client, id: i64) -> Result<Vec<Bytes>, muster_etcd_wire::Status> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    Ok(client.call_unary::<LeaseTimeToLiveResponse>(Method::LeaseTimeToLive, &request).await?.keys)
}
