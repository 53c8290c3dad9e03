//! Converts an etcd snapshot into backup items.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | u64 revision, `_`, u64 sub-revision, and `t` for a delete (big-endian) | the key, its value and metadata |
//! | `lease` | the id | the id and the TTL |
//! | `authUsers`, `authRoles` | the name | the user, the role |
//! | `auth` | `authEnabled` | 1 or 0 |

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::io::{self, Read, Seek};
use std::num::NonZeroU64;

use bytes::Bytes;
use muster_api::key::MAX_STORED_KEY;
use muster_api::users::ROOT;
use muster_etcd_wire::messages::{KeyValue, StoredLease, StoredRole, StoredUser};
use muster_etcd_wire::{Message, grpc};
use muster_store::model::LeaseId;
use muster_store::model::auth::roles::Role;
use muster_store::model::auth::users::{Secrets, User, Users};
use muster_store::model::backup::{Item, KeyRecord};

use super::bolt::Bolt;
use crate::service::backup::BackupHeader;
use crate::service::etcd::{from_etcd_key_value, parse_permission};

/// The keys whose lease is not in the snapshot. etcd keeps such keys, and they never expire.
#[derive(Debug, Default)]
pub(super) struct KeysWithoutLease(BTreeSet<Bytes>);

/// Continues the description of a snapshot.
impl fmt::Display for KeysWithoutLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MAX_SHOWN: usize = 10;
        let count = self.0.len();
        if count == 0 {
            return Ok(());
        }
        let keys = Vec::from_iter(self.0.iter().take(MAX_SHOWN).map(|key| key.escape_ascii().to_string())).join(", ");
        let more = if count > MAX_SHOWN { ", ..." } else { "" };
        write!(f, "; keys whose LEASE IS MISSING, so that they never expire: {count} ({keys}{more})")
    }
}

/// Builds a backup header with the etcd snapshot's revision. That is the highest revision of any key, or the revision
/// of the last compaction if it is higher, because a compaction may have removed a final delete.
pub(super) fn read_header(file: &mut Bolt<impl Read + Seek>) -> io::Result<BackupHeader> {
    let mut revision = 1;
    let mut note = |bytes: &[u8]| {
        revision = bytes.first_chunk().map_or(0, |first| u64::from_be_bytes(*first)).max(revision);
        Ok(())
    };
    file.for_each_in_bucket("key", |key, _| note(&key))?;
    file.for_each_in_bucket("meta", |key, value| if key == "finishedCompactRev" { note(&value) } else { Ok(()) })?;
    Ok(BackupHeader { cluster: None, revision, made: 0 })
}

/// Visits the users, the leases, and each change of a key in the order of the history.
pub(super) fn for_each_item(
    file: &mut Bolt<impl Read + Seek>,
    visit: &mut impl FnMut(Item) -> io::Result<()>,
) -> io::Result<KeysWithoutLease> {
    let users = read_users_and_roles(file)?;
    if users.users.len() + users.roles.len() > 0 {
        visit(Item::Users(users))?;
    }
    let mut leases = HashSet::new();
    file.for_each_in_bucket("lease", |_, value| {
        let StoredLease { id, ttl } = decode_protobuf(value)?;
        let id = NonZeroU64::new(id as u64).map(LeaseId).filter(|id| leases.insert(*id));
        let Some(id) = id else { return Ok(()) };
        visit(Item::Lease { id, ttl_ms: (ttl.max(1) as u64).saturating_mul(1_000), is_key_ttl: false })
    })?;
    let mut too_long = HashSet::new();
    let mut without_lease = BTreeSet::new();
    file.for_each_in_bucket("key", |revision_key, value| {
        let kv: KeyValue = decode_protobuf(value)?;
        let key = kv.key.clone();
        // `etcdutl snapshot restore --bump-revision` records the new revision as a row with an empty value.
        if key.is_empty() {
            return Ok(());
        }
        let is_delete = revision_key.len() > 17;
        let mut found = if is_delete { None } else { Some(KeyRecord::from(from_etcd_key_value(kv))) };
        // Old versions often refer to an expired lease, so only a key's last change counts.
        match found.as_mut().and_then(|found| found.lease.take_if(|lease| !leases.contains(lease))) {
            // Copy the key, so that it does not keep its whole page alive.
            Some(_) => without_lease.insert(Bytes::copy_from_slice(&key)),
            None => without_lease.remove(&key),
        };
        match (key.len() > MAX_STORED_KEY, is_delete) {
            (false, _) => return visit(Item::Key(key, found)),
            (true, false) => too_long.insert(key),
            (true, true) => too_long.remove(&key),
        };
        Ok(())
    })?;
    if let Some(key) = too_long.iter().next() {
        let prefix = key[..60].escape_ascii();
        return Err(io::Error::other(format!("key {prefix}... is longer than {MAX_STORED_KEY} bytes")));
    }
    Ok(KeysWithoutLease(without_lease))
}

fn read_users_and_roles(file: &mut Bolt<impl Read + Seek>) -> io::Result<Users> {
    let mut users = Users { changes: 1, ..Users::default() };
    file.for_each_in_bucket("auth", |key, value| {
        users.enabled |= key == "authEnabled" && value[..] == [1];
        Ok(())
    })?;
    file.for_each_in_bucket("authUsers", |_, value| {
        let StoredUser { name, password, roles } = decode_protobuf(value)?;
        let secrets = Secrets::new(Some(password).filter(|hash| !hash.is_empty()));
        users.users.insert(name, User { secrets, roles: roles.into_iter().collect() });
        Ok(())
    })?;
    file.for_each_in_bucket("authRoles", |_, value| {
        let StoredRole { name, permissions } = decode_protobuf(value)?;
        // Skip invalid permissions, which grant no access in etcd either.
        let role: Role = permissions.iter().filter_map(|given| parse_permission(given).ok()).collect();
        users.roles.insert(name, role.into());
        Ok(())
    })?;
    revoke_undefined_roles(&mut users);
    Ok(users)
}

/// An undefined role grants nothing in etcd, but here it could be the built-in role `operator`.
fn revoke_undefined_roles(users: &mut Users) {
    for (_, user) in users.users.iter_mut() {
        user.roles.retain(|role| role == ROOT || users.roles.contains_key(role));
    }
}

fn decode_protobuf<M: Message>(value: Bytes) -> io::Result<M> {
    grpc::decode_message(value)
        .map_err(|status| io::Error::other(format!("invalid value in snapshot: {}", status.message)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offline::restore::fuzz::build_etcd_snapshot;

    #[test]
    fn an_undefined_role_makes_no_operator() {
        let mut users = Users::default();
        users.roles.insert("web".to_owned(), Default::default());
        let roles = ["operator", "root", "web"].map(str::to_owned).into();
        users.users.insert("ann".to_owned(), User { secrets: Secrets::new(None), roles });
        revoke_undefined_roles(&mut users);
        assert_eq!(Vec::from_iter(&users.users["ann"].roles), ["root", "web"]);
    }

    #[test]
    fn a_key_whose_lease_is_missing_is_kept_and_reported() {
        for (lease, report) in [(0, ""), (3, "; keys whose LEASE IS MISSING, so that they never expire: 1 (a)")] {
            let mut file = Bolt::open(io::Cursor::new(build_etcd_snapshot("1", lease))).unwrap().unwrap();
            let mut items = Vec::new();
            let without_lease = for_each_item(&mut file, &mut |item| {
                items.push(item);
                Ok(())
            });
            assert!(matches!(&items[..], [Item::Key(_, Some(found))] if found.value == "1" && found.lease.is_none()));
            assert_eq!(without_lease.unwrap().to_string(), report);
        }
    }
}
