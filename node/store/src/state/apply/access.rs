//! Checks the [permissions](crate::model::auth::access) of a write against the users and leases at its position in the
//! log.
//!
//! If a node crashes in the middle of a write, the check runs again after the restart and reaches the same result. The
//! partly applied write cannot affect the check: a write that spans several batches never changes users, and it
//! attaches to a lease only keys that its author may write.

use muster_api::lease::parse_lock_key;
use muster_api::users::KeyspaceKind;

use super::Applier;
use crate::error::StateError;
use crate::model::auth::access::RequiredPermissions;
use crate::model::auth::roles::Grants;
use crate::model::auth::users::UserChange;
use crate::model::{
    AccessError, Author, ClusterOperation, Command, Envelope, Keys, LeaseId, Operation, Outcome, Rejection, Rights,
    Write,
};
use crate::rows;
use crate::rows::LeaseKeys;

impl Applier<'_> {
    pub(super) fn apply_if_allowed(&mut self, write: &Write) -> Result<Outcome, StateError> {
        if let Envelope::Authored(origin) = &write.envelope
            && let Some(error) = self.check_permissions(&origin.author, &write.command)?
        {
            return Ok(Outcome::Rejected(Rejection::Denied(error)));
        }
        self.record_author(write)?;
        self.message = write.envelope.message().cloned();
        self.apply_command(&write.command)
    }

    fn check_permissions(&self, author: &Author, command: &Command) -> Result<Option<AccessError>, StateError> {
        let users = self.state.users.borrow();
        let name = match author.rights(&users) {
            Ok(Rights::OfUser(name)) => name,
            Ok(Rights::All) => return Ok(None),
            Err(error) => return Ok(Some(error)),
        };
        let needs = match command {
            Command::Kv(Operation::FreeLock { key, .. })
                if users.is_operator(name) && parse_lock_key(key).is_some() =>
            {
                return Ok(None);
            }
            Command::Kv(operation) => RequiredPermissions::for_operation(operation),
            Command::Cluster(ClusterOperation::ChangeUsers(changes))
                if let [UserChange::SetOwnPassword(user, _)] = &changes[..]
                    && user == name =>
            {
                return Ok(None);
            }
            Command::Cluster(_) => None,
        };
        let Some(needs) = needs else { return Ok(Some(AccessError::NotRoot)) };
        let grants = users.grants(name);
        if !needs.permissions().all(|wanted| grants.allows(&wanted)) {
            return Ok(Some(AccessError::Keys));
        }
        for lease in needs.leases {
            if !self.may_write_lease_keys(lease, &grants)? {
                return Ok(Some(AccessError::Lease(lease)));
            }
        }
        Ok(None)
    }

    /// Returns whether `grants` allows writing every key attached to `lease`. Reads at most one key per permission,
    /// because all other writes wait for this check.
    fn may_write_lease_keys(&self, lease: LeaseId, grants: &Grants<'_>) -> Result<bool, StateError> {
        let covering = |key: &[u8]| grants.writable(KeyspaceKind::Kv).find_map(|keys| keys.find_span(key));
        match self.read_lease(lease)?.map(|lease| lease.keys) {
            None | Some(LeaseKeys::None) => return Ok(true),
            Some(LeaseKeys::One(key)) => return Ok(covering(&key).is_some()),
            Some(LeaseKeys::InRows) => {}
        }
        let prefix = rows::lease_keys_prefix(lease);
        let mut unchecked = rows::row_name_range(&prefix, &Keys::ALL, None);
        while !unchecked.is_empty()
            && let Some((row, _)) = self.read_next_rows(&mut unchecked, 1)?.pop()
        {
            let Some(covered) = covering(&row[prefix.len()..]) else { return Ok(false) };
            unchecked.start = rows::row_name_range(&prefix, &covered.clone().into(), None).end;
        }
        Ok(true)
    }
}
