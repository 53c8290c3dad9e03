//! Converts etcd's messages to the store's model, for etcd's API and for the restore of etcd's snapshots.

use std::num::NonZeroU64;

use bytes::Bytes;
use muster_api::key::MAX_STORED_KEY;
use muster_api::users::{Access, KeyspaceKind};
use muster_etcd_wire::messages::{self as pb, KeyValue, PermissionType};
use muster_etcd_wire::{Code, Status};
use muster_store::model::auth::roles::Permission;
use muster_store::model::{Keys, LeaseId, Versioned};

/// Validates the `key` and `range_end` fields of an etcd request, and converts them to [`Keys`].
pub fn parse_key_range(key: &Bytes, range_end: &Bytes) -> Result<Keys, Status> {
    // Copy the keys so that they don't keep the whole request buffer alive.
    let copy = |key: &Bytes| Bytes::copy_from_slice(key);
    match (key.len(), &range_end[..]) {
        (0, _) => Err(Status::EMPTY_KEY),
        // The bounds of a range may be one byte longer than a key, because clients append a zero byte to mean "after
        // this key".
        (length, end) if length.max(end.len()) > MAX_STORED_KEY + usize::from(!end.is_empty()) => {
            Err(Status::new(Code::InvalidArgument, format!("key too long: the limit is {MAX_STORED_KEY} bytes")))
        }
        (_, []) => Ok(Keys::One(copy(key))),
        (_, [0]) => Ok(Keys::Range { start: copy(key), end: None }),
        _ => Ok(Keys::Range { start: copy(key), end: Some(copy(range_end)) }),
    }
}

/// Converts etcd's `KeyValue` to Muster's stored value.
pub(crate) fn from_etcd_key_value(kv: KeyValue) -> Versioned {
    Versioned {
        value: kv.value,
        content_type: None,
        create_revision: kv.create_revision as u64,
        modify_revision: kv.mod_revision as u64,
        version: kv.version as u64,
        lease: NonZeroU64::new(kv.lease as u64).map(LeaseId),
    }
}

/// Validates a permission from an etcd message and converts it to Muster's [`Permission`].
pub fn parse_permission(given: &pb::Permission) -> Result<Permission, Status> {
    let access = match given.kind {
        PermissionType::READ => Access::Read,
        PermissionType::WRITE => Access::Write,
        PermissionType::READWRITE => Access::ReadWrite,
        _ => return Err(Status::INVALID_AUTH_CHANGE),
    };
    // etcdctl up to 3.5 sends an empty key for the empty prefix.
    let key = if given.key.is_empty() && !given.range_end.is_empty() { &Bytes::from_static(&[0]) } else { &given.key };
    Ok(Permission {
        access,
        space: KeyspaceKind::Kv,
        keys: parse_key_range(key, &given.range_end).map_err(|_| Status::INVALID_AUTH_CHANGE)?,
    })
}
