//! Checks whether a user may renew a lease, which needs the permission to write all of its keys.
//!
//! Clients renew the same leases again and again, so a cache holds the last user who passed the check for each lease.
//! An entry is valid until the users change or the lease gets a key. Losing a key cannot turn a permission into a denial.

use bytes::Bytes;
use muster_api::users::Access;

use super::{Reader, State};
use crate::model::auth::users::Users;
use crate::model::{Author, LeaseId, ReadError, Rights};

/// The cache takes this fraction of the row cache's memory. By default, that is enough for about 12,000 leases.
pub(super) const CACHE_DIVISOR: u64 = 32;

impl State {
    /// Returns whether [`Self::allows_renewal`] is known to be true. Never touches the disk.
    pub fn allows_renewal_if_cached(&self, id: LeaseId, author: &Author) -> bool {
        let users = self.users.borrow();
        match author.rights(&users) {
            Ok(Rights::All) => true,
            Ok(Rights::OfUser(name)) => {
                self.allowed_renewals.get(cache_key(id)).is_ok_and(|entry| entry == cache_entry(&users, name))
            }
            Err(_) => false,
        }
    }

    /// Returns whether `author` may renew a lease. Returns false for a user who needs permissions if this node does not
    /// know the lease. Unlike other reads, it also works in the middle of a delete that has outgrown the history. Blocks.
    pub fn allows_renewal(&self, id: LeaseId, author: &Author) -> Result<bool, ReadError> {
        let users = self.users.borrow().clone();
        let name = match author.rights(&users) {
            Ok(Rights::All) => return Ok(true),
            Ok(Rights::OfUser(name)) => name,
            Err(_) => return Ok(false),
        };
        // Take the ticket before the snapshot, so that the result is not cached if the lease gets a key in between.
        let ticket = self.allowed_renewals.ticket(&cache_key(id));
        let reader = Reader::including_partial_write(self.current_generation(), self.hold_history(u64::MAX))?;
        let grants = users.grants(name);
        let check = |keys: &[Bytes]| if grants.allows_keys(Access::Write, keys) { Ok(()) } else { Err(()) };
        let is_allowed = reader.check_lease_keys(id, check)? == Some(Ok(()));
        if is_allowed {
            self.allowed_renewals.insert_if_shard_unchanged(ticket, cache_key(id), cache_entry(&users, name));
        }
        Ok(is_allowed)
    }

    /// Removes a lease from the cache. Call it after committing a new key of the lease.
    pub(super) fn forget_allowed_renewal(&self, id: LeaseId) {
        self.allowed_renewals.set_or_remove(cache_key(id), None);
    }
}

fn cache_key(id: LeaseId) -> [u8; 8] {
    id.0.get().to_be_bytes()
}

/// Identifies a user and the version of all permissions.
fn cache_entry(users: &Users, name: &str) -> Bytes {
    [&users.changes.to_be_bytes(), name.as_bytes()].concat().into()
}
