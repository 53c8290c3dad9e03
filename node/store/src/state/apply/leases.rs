//! Grants and revokes leases, and tracks their keys. The leader decides when a lease expires, with the
//! [lessor](crate::model::lessor) or the index of deadlines.

use std::num::NonZeroU64;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{Applier, encode_row_value};
use crate::error::StateError;
use crate::model::quota::{MAX_LEASES, Owner};
use crate::model::{Keys, LeaseId, Outcome, Rejection};
use crate::rows;
use crate::rows::{Lease, LeaseKeys, leased_row_name};

impl Applier<'_> {
    pub(super) fn read_lease(&self, id: LeaseId) -> Result<Option<Lease>, StateError> {
        self.get_decoded_row(&rows::lease_row_name(id))
    }

    pub(super) fn grant_lease(
        &mut self,
        id: Option<LeaseId>,
        ttl_ms: u64,
        owner: &Owner,
    ) -> Result<Outcome, StateError> {
        if let Some(id) = id
            && self.read_lease(id)?.is_some()
        {
            return Ok(Outcome::Rejected(Rejection::LeaseExists(id)));
        }
        if !self.state.lock_lessor().quota.has_room(owner, MAX_LEASES) {
            return Ok(Outcome::Rejected(Rejection::TooManyLeases));
        }
        self.create_lease(id, ttl_ms, false, owner.clone()).map(Outcome::Granted)
    }

    /// Creates a lease with the given unused `id`, or with a generated id if `id` is `None`. Returns the id.
    pub(super) fn create_lease(
        &mut self,
        id: Option<LeaseId>,
        ttl_ms: u64,
        is_key_ttl: bool,
        owner: Owner,
    ) -> Result<LeaseId, StateError> {
        let id = match id {
            Some(id) => id,
            None => self.generate_lease_id()?,
        };
        self.add_lease(id, Lease { ttl_ms, index: 0, log_time_ms: 0, is_key_ttl, keys: LeaseKeys::None, owner })?;
        Ok(id)
    }

    /// Picks an unused id. The choice is the same on every replica, and unlikely to match a lease of an earlier
    /// cluster. The id is positive as an `i64`, as etcd's clients expect.
    fn generate_lease_id(&self) -> Result<LeaseId, StateError> {
        let seed = [self.applier_state.applied.log_time_ms, self.position.index, self.part.writes, self.part.events];
        let mut number = xxh3_64(seed.map(u64::to_le_bytes).as_flattened()) >> 2;
        loop {
            let id = LeaseId(NonZeroU64::MIN.saturating_add(number));
            if self.read_lease(id)?.is_none() {
                return Ok(id);
            }
            number += 1;
        }
    }

    pub(super) fn renew_lease(&mut self, id: LeaseId) -> Result<Outcome, StateError> {
        let Some(lease) = self.read_lease(id)? else { return Ok(Outcome::Rejected(Rejection::NoLease(id))) };
        self.remove_lease(id, &lease);
        self.add_lease(id, lease)?;
        Ok(Outcome::Configured)
    }

    /// Stores a lease, whose TTL counts from the log time of the entry that is being applied.
    fn add_lease(&mut self, id: LeaseId, lease: Lease) -> Result<(), StateError> {
        let lease = Lease { index: self.position.index, log_time_ms: self.applier_state.applied.log_time_ms, ..lease };
        if lease.is_key_ttl {
            self.applier_state.applied.key_ttls += 1;
        } else {
            self.state.lock_lessor().quota.resize(&lease.owner, 0, 1);
            self.batch.timers.push((id, Some(lease.timer_start(Some(self.position.term)))));
        }
        self.set_row(lease.index_row_name(id), Some(Bytes::new()));
        self.set_row(rows::lease_row_name(id), Some(encode_row_value(&lease)?));
        Ok(())
    }

    fn remove_lease(&mut self, id: LeaseId, lease: &Lease) {
        if lease.is_key_ttl {
            self.applier_state.applied.key_ttls -= 1;
        } else {
            self.state.lock_lessor().quota.resize(&lease.owner, 1, 0);
            self.batch.timers.push((id, None));
        }
        self.set_row(lease.index_row_name(id), None);
        self.set_row(rows::lease_row_name(id), None);
    }

    /// Revokes each of the `leases` unless it was renewed after the log index `seen`. Does nothing unless the current
    /// entry was logged in `term`, the term in which the leader decided the expiry. See
    /// [`ClusterOperation::Expire`](crate::model::ClusterOperation::Expire).
    pub(super) fn expire_leases(&mut self, term: u64, seen: u64, leases: &[LeaseId]) -> Result<(), StateError> {
        if term != self.position.term {
            return Ok(());
        }
        self.is_expiring = true;
        for id in leases {
            if let Some(lease) = self.read_lease(*id)?.filter(|lease| lease.index <= seen) {
                self.revoke_lease(*id, lease)?;
                self.finish_revision();
            }
        }
        self.is_expiring = false;
        Ok(())
    }

    /// Removes a lease and its keys, and returns the number of keys.
    pub(super) fn revoke_lease(&mut self, id: LeaseId, lease: Lease) -> Result<u64, StateError> {
        let deleted = match lease.keys.clone() {
            LeaseKeys::None => 0,
            LeaseKeys::One(key) => {
                self.commit_partial_entry_if_batch_is_large()?;
                // Remove the lease first, so that deleting the key does not have to decode the lease again.
                self.remove_lease(id, &lease);
                return self.delete_keys(&Keys::One(key));
            }
            LeaseKeys::InRows => self.delete_listed_keys(&rows::lease_keys_prefix(id), &Keys::ALL)?,
        };
        self.remove_lease(id, &lease);
        Ok(deleted)
    }

    /// Detaches a key from the lease `from`, and attaches it to the lease `to`.
    pub(super) fn move_key_between_leases(
        &mut self,
        key: &[u8],
        from: Option<LeaseId>,
        to: Option<LeaseId>,
    ) -> Result<(), StateError> {
        if from == to {
            return Ok(());
        }
        if let Some(id) = from
            && let Some(lease) = self.read_lease(id)?
        {
            self.detach_key(key, id, lease)?;
        }
        if let Some(id) = to
            && let Some(lease) = self.read_lease(id)?
        {
            self.batch.grown_leases.push(id);
            let mut keys = lease.keys.clone();
            for key in keys.attach(key) {
                self.set_row(leased_row_name(id, &key), Some(Bytes::new()));
            }
            if keys != lease.keys {
                self.set_lease_keys(id, lease, keys)?;
            }
        }
        Ok(())
    }

    pub(super) fn detach_key(&mut self, key: &[u8], id: LeaseId, lease: Lease) -> Result<(), StateError> {
        match lease.keys {
            _ if lease.is_key_ttl => self.remove_lease(id, &lease),
            LeaseKeys::InRows => self.set_row(leased_row_name(id, key), None),
            LeaseKeys::None | LeaseKeys::One(_) => self.set_lease_keys(id, lease, LeaseKeys::None)?,
        }
        Ok(())
    }

    fn set_lease_keys(&mut self, id: LeaseId, lease: Lease, keys: LeaseKeys) -> Result<(), StateError> {
        self.set_row(rows::lease_row_name(id), Some(encode_row_value(&Lease { keys, ..lease })?));
        Ok(())
    }
}
