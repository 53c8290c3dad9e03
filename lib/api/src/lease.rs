//! Leases and locks: `/leases` and `/locks/{name}`.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Key;
use crate::kv::Value;
use crate::quantity::Span;

/// One second. A shorter lease would end during every election.
pub const MIN_TTL: Duration = Duration::from_secs(1);
/// Ten years.
pub const MAX_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
/// The keys of all locks begin with this.
pub const LOCKS: &str = "_locks/";

/// The id of a lease. As text and in JSON it has 16 hexadecimal digits, because JavaScript rounds large numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(value_type = String, pattern = "^[0-9a-f]{16}$"))]
pub struct LeaseId(pub NonZeroU64);

/// A text is not a [`LeaseId`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid lease id `{0:.40}`: write the 16 hexadecimal digits that the grant returned")]
pub struct LeaseIdError(String);

impl FromStr for LeaseId {
    type Err = LeaseIdError;

    fn from_str(text: &str) -> Result<Self, LeaseIdError> {
        let id = u64::from_str_radix(text, 16).ok().filter(|_| !text.starts_with('+'));
        id.and_then(NonZeroU64::new).map(Self).ok_or_else(|| LeaseIdError(text.to_owned()))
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
        match deserializer.is_human_readable() {
            true => String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom),
            false => NonZeroU64::deserialize(deserializer).map(Self),
        }
    }
}

/// Body of `POST /leases`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// How long the lease lives after the grant and after each renewal, one second to ten years.
    pub ttl: Span,
}

/// Answer to `POST /leases` and `POST /leases/{id}/renew`. The lease lives for at least `ttl` from the moment when the
/// client sent the request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Granted {
    /// The lease.
    pub id: LeaseId,
    /// Its time to live.
    pub ttl: Span,
}

/// Answer to `GET /leases/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeaseInfo {
    /// The lease.
    pub id: LeaseId,
    /// Its time to live.
    pub ttl: Span,
    /// The milliseconds that are left without a renewal. A change of leader may add some.
    pub remaining_ms: u64,
    /// The keys that end with it, in byte order; up to 1,000.
    pub keys: Vec<Key>,
    /// The `start_after` for the following keys; `null` if there are none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<Key>,
}

/// Answer to `GET /leases`. A user who may not read all keys sees a lease only if it has keys, and all are readable.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LeasePage {
    /// In order of their ids, each with up to three keys.
    pub leases: Vec<LeaseInfo>,
    /// The `start_after` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<LeaseId>,
}

/// Answer to `GET /locks`: the locks and elections of both APIs whose keys the user may read.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LockPage {
    /// In order of their prefixes.
    pub locks: Vec<HeldLock>,
    /// The `start_after` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<Key>,
}

/// A lock that has a holder.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HeldLock {
    /// Its name.
    pub name: Key,
    /// The holder's key in `/kv`. Its value tells about the holder.
    pub key: Key,
    /// The holder's fencing token.
    pub token: u64,
    /// The holder's lease.
    pub lease: LeaseId,
    /// The number of clients that wait for it.
    pub waiting: u64,
}

/// Answer to `DELETE /leases/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Revoked {
    /// The revision that deleted the keys. If the lease had none, the revision of the store.
    pub revision: u64,
    /// How many keys were deleted.
    pub deleted: u64,
}

/// Body of `POST /locks/{name}`. It has either `ttl` or `lease`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Acquire {
    /// The node grants a lease with this time to live, and renews it during the wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    /// A lease that the client renews. After a 409 it keeps its place in the queue, so the client can ask again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
    /// How long to wait for other holders, up to a minute. Without it the node does not wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Span>,
    /// Tells other clients about the holder, for example its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::openapi::Base64>))]
    pub value: Option<Value>,
    /// The value as UTF-8 text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
}

/// Answer to `POST` and `GET /locks/{name}`: the holder of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Holder {
    /// The fencing token. Each holder has a higher one than all before it.
    pub token: u64,
    /// The lock ends with this lease.
    pub lease: LeaseId,
    /// The holder's key in `/kv`. Its create revision is the token, so a transaction can check that the lock is held.
    pub key: Key,
    /// The value that the holder gave.
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::Base64))]
    pub value: Value,
}

/// The prefix in `/kv` under which the holder of a lock and the clients that wait for it have a key each.
pub fn lock_prefix(name: &Key) -> String {
    format!("{LOCKS}{}/", name.to_path())
}

/// If a key holds a lock or waits for it, returns the prefix of that lock's keys.
///
/// Such a key ends with a slash and the id of its lease. That also holds for the locks and elections of etcd's clients.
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
    // etcd's clients write the id with a sign.
    let named = i128::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    (named == i128::from(id) || named == i128::from(id.cast_signed())).then_some(prefix)
}
