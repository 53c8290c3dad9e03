//! Lease operations. Grants go through the Raft log, but only the leader tracks the remaining time.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Keyspace;
use crate::model::{LeaseId, Operation, Origin, Outcome, ReadError, Rejection, WriteError};
use crate::raft::{LeaseCall, LeaseTime};
use crate::storage::state::State;

impl Keyspace {
    /// Creates a lease, waiting like [`Self::write`]. Without an `id`, the cluster picks one.
    pub async fn grant(
        &self,
        id: Option<LeaseId>,
        ttl: Duration,
        origin: Origin,
        timeout: Duration,
    ) -> Result<LeaseId, WriteError> {
        let grant = Operation::Grant { id, ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX) };
        match self.change(grant, origin, Instant::now() + timeout).await? {
            Outcome::Granted(id) => Ok(id),
            _ => Err(WriteError::IdempotencyMismatch),
        }
    }

    /// Renews a lease and returns its TTL. The lease may have been renewed even if this fails.
    pub async fn renew(&self, id: LeaseId, timeout: Duration) -> Result<Duration, ReadError> {
        Ok(self.send_lease_call_to_leader(LeaseCall { id, renew: true }, Instant::now() + timeout).await?.ttl)
    }

    /// Returns a lease's TTL and remaining time.
    pub async fn lease_time(&self, id: LeaseId, timeout: Duration) -> Result<LeaseTime, ReadError> {
        self.send_lease_call_to_leader(LeaseCall { id, renew: false }, Instant::now() + timeout).await
    }

    /// Returns a lease's TTL and remaining time, and up to `limit` of its keys.
    pub async fn lease(
        &self,
        id: LeaseId,
        start_after: Option<Bytes>,
        limit: usize,
        timeout: Duration,
    ) -> Result<(LeaseTime, Vec<Bytes>), ReadError> {
        let deadline = Instant::now() + timeout;
        let time = self.lease_time(id, timeout).await?;
        self.linearize(deadline).await?;
        let keys = move |state: &State| state.reader()?.leased(id, start_after.as_deref(), limit);
        Ok((time, self.disk.run(deadline, keys).await?.ok_or(Rejection::NoLease(id))?))
    }

    /// Lists all leases with a linearizable read.
    pub async fn leases(&self, timeout: Duration) -> Result<Vec<LeaseId>, ReadError> {
        self.linearize(Instant::now() + timeout).await?;
        Ok(self.local_leases())
    }

    /// Returns the leases in this node's copy.
    pub(crate) fn local_leases(&self) -> Vec<LeaseId> {
        self.state.lessor().ids()
    }

    async fn send_lease_call_to_leader(&self, call: LeaseCall, deadline: Instant) -> Result<LeaseTime, ReadError> {
        self.wait_for_history(deadline).await?;
        Ok(self
            .call_leader_with_retries(deadline, || self.leases.ask(call))
            .await?
            .ok_or(Rejection::NoLease(call.id))?)
    }
}
