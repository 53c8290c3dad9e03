//! The log keyspace, `/kv`.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::Key;
use crate::lease::LeaseId;

const NOT_BASE64: &str = "invalid base64; to send a plain value, use `text` instead of `base64`";

/// How fresh a read of `/kv` must be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read includes every write that was acknowledged before it began. It needs a quorum.
    #[default]
    Linearizable,
    /// The node responds from its own copy at once, even without a quorum. The copy may be arbitrarily stale.
    Local,
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Local { "local" } else { "linearizable" })
    }
}

impl FromStr for Consistency {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "linearizable" => Ok(Self::Linearizable),
            "local" => Ok(Self::Local),
            _ => Err("expected local or linearizable"),
        }
    }
}

/// The bytes of a value. By itself, it is serialized as base64 (standard alphabet, with padding).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Value(pub Bytes);

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        bytes.map(|bytes| Self(bytes.into())).map_err(|_| serde::de::Error::custom(NOT_BASE64))
    }
}

/// Returns a value that is readable text: UTF-8 without control characters other than tabs and line breaks. Excluding
/// those also keeps JSON's escapes from making a response six times as large.
pub fn as_readable_text(value: &[u8]) -> Option<&str> {
    let is_binary = value.iter().any(|byte| *byte < b' ' && !b"\t\n\r".contains(byte));
    if is_binary { None } else { str::from_utf8(value).ok() }
}

/// Serializes a flattened `Option<Value>` as the field `text` if it is [readable](as_readable_text), or else as `base64`.
#[doc(hidden)]
pub mod text_or_base64 {
    use super::{Deserialize, Deserializer, Serialize, Serializer, Value, as_readable_text};

    #[derive(Serialize, Deserialize)]
    struct Fields<T, V> {
        #[serde(skip_serializing_if = "Option::is_none")]
        text: Option<T>,
        #[serde(skip_serializing_if = "Option::is_none")]
        base64: Option<V>,
    }

    pub fn serialize<S: Serializer>(value: &Option<Value>, serializer: S) -> Result<S::Ok, S::Error> {
        let text = value.as_ref().and_then(|value| as_readable_text(&value.0));
        Fields { text, base64: if text.is_some() { None } else { value.as_ref() } }.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Value>, D::Error> {
        let Fields::<String, Value> { text, base64 } = Fields::deserialize(deserializer)?;
        Ok(base64.or(text.map(|text| Value(text.into()))))
    }
}

/// The maximum length of a content type, which is stored with every value. Any registered media type fits, with
/// parameters.
const MAX_CONTENT_TYPE: usize = 256;

/// A content type is too long, or a header cannot carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("Content-Type must be up to {MAX_CONTENT_TYPE} bytes of visible ASCII text")]
pub struct InvalidContentType;

/// Checks the content type of a value, for either keyspace.
///
/// # Errors
/// When `given` has more than 256 bytes, or a byte that is neither a tab nor printable ASCII.
pub fn checked_content_type(given: &[u8]) -> Result<String, InvalidContentType> {
    if given.len() <= MAX_CONTENT_TYPE && given.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\t')) {
        Ok(String::from_utf8_lossy(given).into_owned())
    } else {
        Err(InvalidContentType)
    }
}

/// Response to `PUT /kv/{key}`, with status 201 if `created` and 200 otherwise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PutResponse {
    /// The decoded key.
    pub key: Key,
    /// The revision of this write.
    pub revision: u64,
    /// Whether the key was absent before.
    pub created: bool,
}

/// Response to `POST /increment/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct IncrementResponse {
    /// The decoded key.
    pub key: Key,
    /// The revision of this write.
    pub revision: u64,
    /// The key's new value.
    pub sum: i64,
}

/// Response to `DELETE /kv/{key}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DeleteResponse {
    /// The decoded key.
    pub key: Key,
    /// The revision of this write. If the key was absent, the delete creates no revision, and this field is the store's
    /// current revision.
    pub revision: u64,
    /// Whether the key existed.
    pub existed: bool,
}

/// Response to `DELETE /kv?prefix=P`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DeletePrefixResponse {
    /// The revision of this write. If no key matched, this field is the store's current revision.
    pub revision: u64,
    /// How many keys were deleted.
    pub deleted: u64,
}

/// Response to `GET /kv?prefix=P`: one page of a consistent snapshot, in byte order of the keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Page {
    /// The revision of the snapshot. Send it as `revision` for the next page.
    pub revision: u64,
    /// The keys and their values.
    #[cfg_attr(feature = "openapi", schema(max_items = 1000))]
    pub items: Vec<Item>,
    /// With `delimiter`, the common prefixes in byte order. Each one ends with the delimiter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub prefixes: Option<Vec<Key>>,
    /// The `start_after` of the next page; `null` on the last page.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub next: Option<Key>,
}

/// A key as it was at some revision.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Item {
    /// The key.
    pub key: Key,
    /// The value; absent with `keys_only=true`.
    #[serde(flatten, with = "crate::kv::text_or_base64")]
    #[cfg_attr(feature = "openapi", schema(value_type = crate::openapi::TextOrBase64, inline))]
    pub value: Option<Value>,
    /// The `Content-Type` that the value was written with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub content_type: Option<String>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision that last modified the key. `If-Match` is compared with this revision.
    pub modify_revision: u64,
    /// The number of writes since the key was created, starting at 1.
    pub version: u64,
    /// The lease that the key is attached to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub lease: Option<LeaseId>,
    /// In a listing with `with_ttl=true`, the milliseconds that `lease` has left now. It is 0 if the lease has ended
    /// since the listing's revision. A key's TTL also ends when the key is overwritten.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ttl_ms: Option<u64>,
}

impl Item {
    /// Creates an item whose revisions and version are 0.
    pub fn new(key: impl Into<Key>, value: Value) -> Self {
        Self { key: key.into(), value: Some(value), ..Self::default() }
    }
}

/// Body of `POST /compact`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CompactRequest {
    /// The oldest revision to keep.
    pub revision: u64,
}

impl CompactRequest {
    /// Creates a request to drop the history before `revision`.
    pub fn new(revision: u64) -> Self {
        Self { revision }
    }
}

/// Response to `POST /compact`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct CompactResponse {
    /// The oldest revision that can be read. It is higher than the requested revision if an earlier compaction went
    /// further.
    pub oldest_revision: u64,
    /// The prefixes whose kept versions stay readable until `POST /versions/purge`; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_prefixes: Vec<Key>,
}

/// The body of `POST /retention/pause`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PauseRetentionRequest {
    /// The prefix whose keys the client wants to revert to an earlier revision. The client needs permission to read and
    /// write these keys.
    pub prefix: Key,
}

impl PauseRetentionRequest {
    /// Creates a request to keep old revisions in the history while the client reverts the keys under `prefix`.
    pub fn new(prefix: impl Into<Key>) -> Self {
        Self { prefix: prefix.into() }
    }
}

/// How long `POST /retention/pause` suspends the history's age limit.
pub const RETENTION_PAUSE: std::time::Duration = std::time::Duration::from_secs(3_600);

/// The default number of keys per page.
pub const DEFAULT_PAGE: usize = 100;
/// The maximum number of keys per page.
pub const MAX_PAGE: usize = 1_000;
/// The maximum size of a page in bytes. It is limited because a client keeps a whole page in memory.
pub const MAX_PAGE_BYTES: usize = 4 * 1024 * 1024;
