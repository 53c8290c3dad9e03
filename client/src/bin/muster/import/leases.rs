//! The leases of an import. Each has the same id in Muster, and lives there as long as it does in etcd.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use muster_etcd::messages::{
    Empty, Lease, LeaseGrantRequest, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use muster_etcd::{Client, Method};
use tokio::time::{Instant, sleep};

use super::store::Store;
use crate::failure::{Failure, Status};

/// How often the import looks for leases that are due. The shortest lease has two seconds.
const LOOK: Duration = Duration::from_millis(200);
/// How often it asks etcd which leases exist.
const LIST: Duration = Duration::from_secs(2);
/// A lease that has ended in etcd gets a minute, in seconds. The events that delete its keys follow.
const ENDED_TTL: i64 = 60;
/// Renewals that are sent before their responses are read.
const TOGETHER: usize = 1_000;

/// For each lease in Muster, a third of its TTL and the time of its next renewal.
#[derive(Clone, Default)]
pub(super) struct Leases(Rc<RefCell<HashMap<i64, (Duration, Instant)>>>);

impl Leases {
    /// Grants a lease in Muster, unless it has that one or `id` is 0.
    pub(super) async fn copy(&self, id: i64, etcd: &mut Store, muster: &mut Store) -> Result<(), Failure> {
        if id == 0 || self.0.borrow().contains_key(&id) {
            return Ok(());
        }
        let found: LeaseTimeToLiveResponse =
            etcd.call(Method::LeaseTimeToLive, &LeaseTimeToLiveRequest { id, keys: false }).await?;
        let ttl = if found.granted_ttl > 0 { found.granted_ttl } else { ENDED_TTL };
        let grant = async |client: &Client| match client
            .call::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { id, ttl })
            .await
        {
            Err(error) if error == muster_etcd::Status::LEASE_EXISTS => Ok(()),
            granted => granted.map(drop),
        };
        muster.attempt(grant).await?;
        self.0.borrow_mut().insert(id, (Duration::from_secs(ttl as u64) / 3, Instant::now()));
        Ok(())
    }

    /// Copies all leases, also those without keys.
    pub(super) async fn copy_all(&self, etcd: &mut Store, muster: &mut Store) -> Result<(), Failure> {
        for id in list(etcd).await? {
            self.copy(id, etcd, muster).await?;
        }
        Ok(())
    }

    /// Gives all leases their whole TTL.
    pub(super) async fn renew_all(&self, muster: &mut Store) -> Result<(), Failure> {
        let all: Vec<i64> = self.0.borrow().keys().copied().collect();
        keep_alive(&all, muster).await
    }

    /// Renews the leases that etcd still has, until a store fails.
    pub(super) async fn renew(self, mut etcd: Store, mut muster: Store) -> Failure {
        let Err(failure) = tokio::select! {
            failed = self.forget_ended(&mut etcd) => failed,
            failed = self.renew_due(&mut muster) => failed,
        };
        failure
    }

    async fn forget_ended(&self, etcd: &mut Store) -> Result<Infallible, Failure> {
        loop {
            sleep(LIST).await;
            // A lease that is copied while the list is on its way is not in that list.
            let known: HashSet<i64> = self.0.borrow().keys().copied().collect();
            let alive = list(etcd).await?;
            self.0.borrow_mut().retain(|id, _| alive.contains(id) || !known.contains(id));
        }
    }

    async fn renew_due(&self, muster: &mut Store) -> Result<Infallible, Failure> {
        loop {
            sleep(LOOK).await;
            let (now, mut due) = (Instant::now(), Vec::new());
            for (id, (pause, next)) in self.0.borrow_mut().iter_mut().filter(|(_, (_, next))| *next <= now) {
                *next = now + *pause;
                due.push(*id);
            }
            keep_alive(&due, muster).await?;
        }
    }
}

async fn keep_alive(due: &[i64], muster: &mut Store) -> Result<(), Failure> {
    for ids in due.chunks(TOGETHER) {
        let renew = async |client: &Client| {
            let (mut stream, mut ended) = (client.open(Method::LeaseKeepAlive).await?, None);
            for id in ids {
                stream.send(&Lease { id: *id }).await;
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

async fn list(etcd: &mut Store) -> Result<HashSet<i64>, Failure> {
    let listed: LeaseLeasesResponse = etcd.call(Method::LeaseLeases, &Empty {}).await?;
    Ok(listed.leases.iter().map(|lease| lease.id).collect())
}
