//! Lease operations. Grants go through the Raft log, but only the leader tracks the remaining time.

use std::time::Duration;

use bytes::Bytes;
use muster_replication::raft::{LeaseCall, LeaseTime};
use muster_store::disk::reservation;
use muster_store::model::quota::{MAX_LEASES, Owner};
use muster_store::model::{Author, Freshness, LeaseId, Operation, Origin, Outcome, ReadError, Rejection, WriteError};
use muster_store::state::{Reader, State};
use tokio::time::Instant;

use super::Keyspace;

/// The most leases in one list. It is more than can be granted.
const MAX_LISTED: usize = 2 * MAX_LEASES;

impl Keyspace {
    /// Creates a lease, waiting up to `timeout` for the commit. If `id` is `None`, the cluster picks the id.
    pub async fn grant_lease(
        &self,
        id: Option<LeaseId>,
        ttl: Duration,
        owner: Owner,
        origin: Origin,
        timeout: Duration,
    ) -> Result<LeaseId, WriteError> {
        let grant = Operation::Grant { id, ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX), owner };
        match self.submit_write(grant, origin, Instant::now() + timeout).await? {
            Outcome::Granted(id) => Ok(id),
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Renews a lease and returns its TTL. The lease may have been renewed even if this fails.
    pub async fn renew_lease(&self, id: LeaseId, timeout: Duration) -> Result<Duration, ReadError> {
        Ok(self.send_lease_call_to_leader(LeaseCall { id, renew: true }, Instant::now() + timeout).await?.ttl)
    }

    /// Returns a lease's TTL and remaining time.
    pub(crate) async fn fetch_lease_time(&self, id: LeaseId, timeout: Duration) -> Result<LeaseTime, ReadError> {
        self.send_lease_call_to_leader(LeaseCall { id, renew: false }, Instant::now() + timeout).await
    }

    /// Returns a lease's TTL and remaining time, and up to `limit` of its keys.
    pub async fn fetch_lease_with_keys(
        &self,
        id: LeaseId,
        start_after: Option<Bytes>,
        limit: usize,
        timeout: Duration,
    ) -> Result<(LeaseTime, Vec<Bytes>), ReadError> {
        let deadline = Instant::now() + timeout;
        let time = self.fetch_lease_time(id, timeout).await?;
        self.ensure_linearizable(deadline).await?;
        let reservation = reservation::current();
        let keys = move |state: &State| {
            state.reader()?.with_reservation(reservation).list_lease_keys(id, start_after.as_deref(), limit)
        };
        Ok((time, self.disk.run_promptly(deadline, keys).await?.ok_or(Rejection::NoLease(id))?))
    }

    /// Returns whether the local state, which may be stale, [allows](State::allows_renewal) `author` to renew a lease.
    pub async fn allows_renewal_locally(
        &self,
        id: LeaseId,
        author: &Author,
        timeout: Duration,
    ) -> Result<bool, ReadError> {
        self.check_serves_reads()?;
        if self.state.allows_renewal_if_cached(id, author) {
            return Ok(true);
        }
        let author = author.clone();
        self.disk.run_promptly(Instant::now() + timeout, move |state| state.allows_renewal(id, &author)).await
    }

    /// Lists all leases with a linearizable read. Fails if keys with a TTL make them too many for one response.
    pub async fn list_leases(&self, timeout: Duration) -> Result<Vec<LeaseId>, ReadError> {
        let list = |reader: &Reader| reader.lease_ids(None).take(MAX_LISTED + 1).collect::<Result<Vec<_>, _>>();
        let ids = self.read_with_freshness(None, Freshness::LINEARIZABLE, timeout, list).await?.data;
        if ids.len() > MAX_LISTED {
            let message = format!("there are more than {MAX_LISTED} leases; list them in pages with `GET /leases`");
            return Err(ReadError::TooLarge(message));
        }
        Ok(ids)
    }

    async fn send_lease_call_to_leader(&self, call: LeaseCall, deadline: Instant) -> Result<LeaseTime, ReadError> {
        self.wait_for_first_entry(deadline).await?;
        Ok(self
            .call_leader_with_retries(deadline, || self.leases.send_to_leader(call))
            .await?
            .ok_or(Rejection::NoLease(call.id))?)
    }
}
