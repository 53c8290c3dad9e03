//! Leases and locks: `/leases` and `/locks/{name}`.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Key;
use crate::kv::Value;
use crate::quantity::Span;

/// The minimum TTL. A shorter lease would expire during every election.
pub const MIN_TTL: Duration = Duration::from_secs(1);
/// The maximum TTL, ten years.
pub const MAX_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
/// The prefix in `/kv` under which locks store their keys.
pub const LOCKS: &str = "_locks/";
/// The largest limit of a lock. Each waiting client costs its node that many watches.
pub const MAX_LOCK_LIMIT: u32 = 100;

/// The id of a lease. As text and in JSON it has 16 hexadecimal digits, because JavaScript rounds large numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, pattern = "^[0-9a-f]{16}$"))]
pub struct LeaseId(pub NonZeroU64);

/// The error for a string that is not a valid [`LeaseId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid lease id `{0:.40}`: write the 16 hexadecimal digits that the grant returned")]
pub struct LeaseIdError(String);

impl FromStr for LeaseId {
    type Err = LeaseIdError;

    fn from_str(text: &str) -> Result<Self, LeaseIdError> {
        match u64::from_str_radix(text, 16).map(NonZeroU64::new) {
            // `from_str_radix` also accepts a leading plus sign.
            Ok(Some(id)) if !text.starts_with('+') => Ok(Self(id)),
            _ => Err(LeaseIdError(text.to_owned())),
        }
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Serialize for LeaseId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(self) } else { self.0.serialize(serializer) }
    }
}

impl<'de> Deserialize<'de> for LeaseId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
        } else {
            NonZeroU64::deserialize(deserializer).map(Self)
        }
    }
}

/// Body of `POST /leases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct GrantRequest {
    /// How long the lease lives after the grant and after each renewal, one second to ten years.
    pub ttl: Span,
}

impl GrantRequest {
    /// Creates a request for a lease with this time to live.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl: Span(ttl) }
    }
}

/// Response to `POST /leases` and `POST /leases/{id}/renew`. The lease lives for at least `ttl` from the moment when
/// the client sent the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct GrantResponse {
    /// The lease.
    pub id: LeaseId,
    /// The lease's time to live.
    pub ttl: Span,
}

/// Response to `GET /leases/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LeaseInfo {
    /// The lease.
    pub id: LeaseId,
    /// The lease's time to live.
    pub ttl: Span,
    /// The milliseconds that are left without a renewal. A leader change may extend this time.
    pub remaining_ms: u64,
    /// Up to 1,000 of the keys that are attached to the lease, in byte order.
    pub keys: Vec<Key>,
    /// The `start_after` for the following keys; `null` if there are none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<Key>,
}

/// Response to `GET /leases`. A user without read access to the whole keyspace sees a lease only if it has at least one
/// key and the user may read all its keys.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LeasePage {
    /// The leases, sorted by id. Each lease lists up to three of its keys.
    pub leases: Vec<LeaseInfo>,
    /// The `start_after` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<LeaseId>,
}

/// Response to `GET /locks`: the locks and elections of both APIs whose keys the user may read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LockPage {
    /// The locks, sorted by key prefix.
    pub locks: Vec<HeldLock>,
    /// The `start_after` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<Key>,
}

/// A lock that has a holder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct HeldLock {
    /// The lock's name.
    pub name: Key,
    /// The oldest holder's key in `/kv`. Its value may identify the holder.
    pub key: Key,
    /// The oldest holder's fencing token.
    pub token: u64,
    /// The oldest holder's lease.
    pub lease: LeaseId,
    /// The smallest limit among the holders.
    #[serde(default = "exclusive_limit")]
    pub limit: u32,
    /// The other holders of a lock with a limit above 1, oldest first.
    #[serde(default)]
    pub other_holders: Vec<ListedHolder>,
    /// The number of clients that wait for the lock.
    pub waiting: u64,
}

fn exclusive_limit() -> u32 {
    1
}

impl HeldLock {
    /// Returns all holders, oldest first.
    pub fn holders(&self) -> impl Iterator<Item = ListedHolder> {
        let oldest = ListedHolder { key: self.key.clone(), token: self.token, lease: self.lease };
        std::iter::once(oldest).chain(self.other_holders.iter().cloned())
    }
}

/// A holder of a [`HeldLock`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct ListedHolder {
    /// The holder's key in `/kv`. Its value may identify the holder.
    pub key: Key,
    /// The holder's fencing token.
    pub token: u64,
    /// The holder's lease.
    pub lease: LeaseId,
}

/// Response to `DELETE /leases/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RevokeResponse {
    /// The revision that deleted the keys. If the lease had no keys, this field is the store's current revision.
    pub revision: u64,
    /// How many keys were deleted.
    pub deleted: u64,
}

/// Body of `POST /locks/{name}`. It has either `ttl` or `lease`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct AcquireRequest {
    /// The node grants a lease with this time to live, and renews it during the wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    /// An existing lease, which the client renews itself. If the wait times out (409 `lock_held`), the client keeps its
    /// position in the lock's queue, and can repeat the request with the same lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
    /// How long to wait for other holders, up to a minute. By default, the node does not wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Span>,
    /// How many clients may hold the lock at once, 1 to 100. The default is 1. If clients disagree, the smallest limit
    /// among this client and those ahead of it applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// A value that other clients can read from the holder, such as its address.
    #[serde(default, rename = "base64", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::openapi::Base64>))]
    pub value: Option<Value>,
    /// The value as UTF-8 text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

impl AcquireRequest {
    /// Creates a request that uses an existing lease, and does not wait.
    pub fn with_lease(lease: LeaseId) -> Self {
        Self { lease: Some(lease), ..Self::default() }
    }
}

/// Response to `POST` and `GET /locks/{name}`: the holder of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Holder {
    /// The fencing token. Tokens increase in the order of arrival. With a `limit`, that many are valid at once.
    pub token: u64,
    /// The holder's lease. The lock is released when this lease expires or is revoked.
    pub lease: LeaseId,
    /// The holder's key in `/kv`. Its create revision is the token, so a transaction can check that the lock is held.
    pub key: Key,
    /// The value that the holder supplied when it acquired the lock.
    #[serde(flatten, with = "crate::kv::text_or_base64")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::TextOrBase64, inline))]
    pub value: Option<Value>,
}

/// Returns the key prefix of the lock `name`. The holder and each waiting client have one key under this prefix.
pub fn lock_prefix(name: &Key) -> String {
    format!("{LOCKS}{}/", name.to_path())
}

/// Splits a key of one of Muster's own locks into the lock's prefix and the lease that the key is named after. Unlike
/// [`lock_of`], it also recognizes a key that was overwritten without its lease, and so never expires.
///
/// Replicas decide with this function which keys an operator may delete, so a change needs a cluster version.
pub fn parse_lock_key(key: &[u8]) -> Option<(&[u8], LeaseId)> {
    let (_name, id) = str::from_utf8(key).ok()?.strip_prefix(LOCKS)?.split_once('/')?;
    Some((&key[..key.len() - id.len()], parse_lease_in_key(id)?))
}

/// Parses the end of a contender's key. Clients of etcd may choose a negative lease id, which has a minus sign there.
pub fn parse_lease_in_key(text: &str) -> Option<LeaseId> {
    let Some(digits) = text.strip_prefix('-') else { return text.parse().ok() };
    NonZeroU64::new(digits.parse::<LeaseId>().ok()?.0.get().wrapping_neg()).map(LeaseId)
}

/// Returns the lock's key prefix if `key` belongs to the holder of a lock or to a waiting client.
///
/// Such a key ends with a slash and the id of its own lease. The locks and elections of etcd's clients use the same
/// convention.
///
/// ```
/// use muster_api::lease::lock_of;
///
/// assert_eq!(lock_of(b"jobs/nightly/2a", "2a".parse().ok()), Some(&b"jobs/nightly/"[..]));
/// assert_eq!(lock_of(b"jobs/nightly/2a", "2b".parse().ok()), None);
/// ```
pub fn lock_of(key: &[u8], lease: Option<LeaseId>) -> Option<&[u8]> {
    let id = lease?.0.get();
    let (prefix, digits) = key.split_at(key.iter().rposition(|byte| *byte == b'/')? + 1);
    // etcd's clients format the lease id as a signed number, so accept both the signed and the unsigned form.
    let named = i128::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    (named == i128::from(id) || named == i128::from(id.cast_signed())).then_some(prefix)
}
