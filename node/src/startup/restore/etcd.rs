//! Turns a snapshot file of etcd into the items of a backup.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | u64 revision, `_`, u64 place in it, and `t` for a delete (big-endian) | the key with its value and numbers |
//! | `lease` | the id | the id and the TTL |
//! | `authUsers`, `authRoles` | the name | the user, the role |
//! | `auth` | `authEnabled` | 1 or 0 |

use std::collections::HashSet;
use std::io::{self, Read, Seek};
use std::num::NonZeroU64;

use bytes::Bytes;
use muster_api::key::MAX_STORED_KEY;
use muster_etcd_wire::messages::{KeyValue, StoredLease, StoredRole, StoredUser};
use muster_etcd_wire::{Message, grpc};

use super::bolt::Bolt;
use crate::api::etcd::{permission, versioned};
use crate::model::LeaseId;
use crate::model::backup::Item;
use crate::model::users::{Secrets, User, Users};
use crate::service::backup::BackupHeader;

/// Finds the revision. The last one may be a delete that a compaction has removed.
pub(super) fn head(file: &mut Bolt<impl Read + Seek>) -> io::Result<BackupHeader> {
    let mut revision = 1;
    let mut note = |bytes: &[u8]| {
        revision = bytes.first_chunk().map_or(0, |first| u64::from_be_bytes(*first)).max(revision);
        Ok(())
    };
    file.each("key", |key, _| note(&key))?;
    file.each("meta", |key, value| if key == "finishedCompactRev" { note(&value) } else { Ok(()) })?;
    Ok(BackupHeader { cluster: None, revision, made: 0 })
}

/// Visits the users, the leases, and each change of a key in the order of the history.
pub(super) fn items(
    file: &mut Bolt<impl Read + Seek>,
    visit: &mut impl FnMut(Item) -> io::Result<()>,
) -> io::Result<()> {
    let users = users(file)?;
    if users.users.len() + users.roles.len() > 0 {
        visit(Item::Users(users))?;
    }
    let mut leases = HashSet::new();
    file.each("lease", |_, value| {
        let StoredLease { id, ttl } = decode(value)?;
        let id = NonZeroU64::new(id as u64).map(LeaseId).filter(|id| leases.insert(*id));
        id.map_or(Ok(()), |id| {
            visit(Item::Lease { id, ttl_ms: (ttl.max(1) as u64).saturating_mul(1_000), is_of_a_key: false })
        })
    })?;
    let mut too_long = HashSet::new();
    file.each("key", |place, value| {
        let kv: KeyValue = decode(value)?;
        let key = kv.key.clone();
        let is_delete = place.len() > 17;
        // An old version may have a lease that has ended. A later change replaces that version.
        let found =
            Some(versioned(kv)).filter(|found| !is_delete && found.lease.is_none_or(|lease| leases.contains(&lease)));
        match (key.len() > MAX_STORED_KEY, is_delete) {
            (false, _) => return visit(Item::Key(key, found)),
            (true, false) => too_long.insert(key),
            (true, true) => too_long.remove(&key),
        };
        Ok(())
    })?;
    let refusal =
        |key: &Bytes| format!("its key {}... is longer than {MAX_STORED_KEY} bytes", key[..60].escape_ascii());
    too_long.iter().next().map_or(Ok(()), |key| Err(io::Error::other(refusal(key))))
}

fn users(file: &mut Bolt<impl Read + Seek>) -> io::Result<Users> {
    let mut users = Users { changes: 1, ..Users::default() };
    file.each("auth", |key, value| {
        users.enabled |= key == "authEnabled" && value[..] == [1];
        Ok(())
    })?;
    file.each("authUsers", |_, value| {
        let StoredUser { name, password, roles } = decode(value)?;
        let secrets = Secrets::new(Some(password).filter(|hash| !hash.is_empty()));
        users.users.insert(name, User { secrets, roles: roles.into_iter().collect() });
        Ok(())
    })?;
    file.each("authRoles", |_, value| {
        let StoredRole { name, permissions } = decode(value)?;
        // An invalid permission allows nothing in etcd either.
        users.roles.insert(name, permissions.iter().filter_map(|given| permission(given).ok()).collect());
        Ok(())
    })?;
    Ok(users)
}

fn decode<M: Message>(value: Bytes) -> io::Result<M> {
    grpc::decode(value).map_err(|status| io::Error::other(format!("a value in it cannot be read ({})", status.message)))
}
