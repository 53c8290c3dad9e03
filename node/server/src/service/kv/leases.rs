//! Lease operations. Grants go through the Raft log, but only the leader tracks the remaining time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use muster_replication::raft::LeaseTime;
use muster_store::disk::reservation;
use muster_store::model::quota::{MAX_LEASES, Owner};
use muster_store::model::{
    Author, Freshness, LeaseId, Operation, Origin, Outcome, ReadError, ReadResult, Rejection, Versioned, WriteError,
};
use muster_store::state::{Reader, State};
use tokio::time::Instant;

use super::Keyspace;

/// The most leases in one list. It is more than can be granted.
const MAX_LISTED: usize = 2 * MAX_LEASES;
/// The number of concurrent calls to a leader of release 5.0, which returns the time of one lease for each call.
const MAX_CONCURRENT_LOOKUPS: usize = 64;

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
        let deadline = Instant::now() + timeout;
        self.wait_for_first_entry(deadline).await?;
        let renewed = self.call_leader_with_retries(deadline, || self.leases.renew(id)).await?;
        Ok(renewed.ok_or(Rejection::NoLease(id))?.ttl)
    }

    /// Returns the TTL and the remaining time of those leases that have not ended, with one call to the leader.
    pub async fn fetch_lease_times(
        &self,
        ids: BTreeSet<LeaseId>,
        deadline: Instant,
    ) -> Result<BTreeMap<LeaseId, LeaseTime>, ReadError> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let ids = Vec::from_iter(ids);
        let mut times = self.ask_leader_for_times(ids.clone(), deadline).await?;
        let unanswered = Vec::from_iter(ids.iter().copied().skip(times.len()));
        let lookups = stream::iter(unanswered).map(|id| self.ask_leader_for_times(vec![id], deadline));
        times.extend(lookups.buffered(MAX_CONCURRENT_LOOKUPS).try_concat().await?);
        Ok(ids.into_iter().zip(times).filter_map(|(id, time)| Some((id, time?))).collect())
    }

    /// Returns the time until the key in `reading` expires, or `None` if it is absent or has no lease.
    ///
    /// Overwriting a key ends the lease of its TTL. So if the lease has ended and `is_latest` is set, this replaces
    /// `reading` with a newer one. Otherwise a key that is refreshed all the time could seem to have no time left.
    pub async fn fetch_key_ttl(
        &self,
        key: &[u8],
        reading: &mut ReadResult<Option<Versioned>>,
        is_latest: bool,
        timeout: Duration,
    ) -> Result<Option<Duration>, ReadError> {
        let deadline = Instant::now() + timeout;
        let mut ended = None;
        while let Some(id) = reading.data.as_ref().and_then(|found| found.lease) {
            if let Some(time) = self.fetch_lease_times([id].into(), deadline).await?.get(&id) {
                return Ok(Some(time.remaining));
            }
            if !is_latest || ended.replace(id) == Some(id) {
                return Ok(Some(Duration::ZERO));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            *reading = self.get(key, None, Freshness::LINEARIZABLE, left).await?;
        }
        Ok(None)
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
        let time = self.fetch_lease_times([id].into(), deadline).await?.remove(&id).ok_or(Rejection::NoLease(id))?;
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

    async fn ask_leader_for_times(
        &self,
        ids: Vec<LeaseId>,
        deadline: Instant,
    ) -> Result<Vec<Option<LeaseTime>>, ReadError> {
        self.wait_for_first_entry(deadline).await?;
        self.call_leader_with_retries(deadline, || self.leases.fetch_times(&ids)).await
    }
}
