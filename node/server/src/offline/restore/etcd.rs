//! Converts an etcd snapshot into backup items.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | u64 revision, `_`, u64 sub-revision, and `t` for a delete (big-endian) | the key, its value and metadata |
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
use muster_store::model::LeaseId;
use muster_store::model::auth::users::{Secrets, User, Users};
use muster_store::model::backup::{Item, KeyRecord};

use super::bolt::Bolt;
use crate::service::backup::BackupHeader;
use crate::service::etcd::{from_etcd_key_value, parse_permission};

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
) -> io::Result<()> {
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
    file.for_each_in_bucket("key", |revision_key, value| {
        let kv: KeyValue = decode_protobuf(value)?;
        let key = kv.key.clone();
        // `etcdutl snapshot restore --bump-revision` records the new revision as a row with an empty value.
        if key.is_empty() {
            return Ok(());
        }
        let is_delete = revision_key.len() > 17;
        // An old version of a key may refer to an expired lease. Skip that version's value, because a later change
        // replaces or deletes the key anyway.
        let found = Some(KeyRecord::from(from_etcd_key_value(kv)))
            .filter(|found| !is_delete && found.lease.is_none_or(|lease| leases.contains(&lease)));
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
    Ok(())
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
        users.roles.insert(name, permissions.iter().filter_map(|given| parse_permission(given).ok()).collect());
        Ok(())
    })?;
    Ok(users)
}

fn decode_protobuf<M: Message>(value: Bytes) -> io::Result<M> {
    grpc::decode_message(value)
        .map_err(|status| io::Error::other(format!("invalid value in snapshot: {}", status.message)))
}
