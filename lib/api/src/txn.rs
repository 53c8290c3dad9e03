//! Transactions: `POST /txn`.
//!
//! ```json
//! {"if":   [{"key": "stock", "modify_revision": 41}],
//!  "then": [{"put": {"key": "stock", "text": "6"}}, {"delete": {"key": "orders/17"}}],
//!  "else": [{"get": {"key": "stock"}}]}
//! ```

use serde::{Deserialize, Serialize};

use crate::Key;
use crate::kv::{Item, Page, Value};
use crate::lease::LeaseId;
use crate::quantity::Span;

/// The most conditions of a transaction, and operations per branch, unless the node has `--max-txn-ops`.
pub const DEFAULT_MAX_OPERATIONS: usize = 4_096;

/// Body of `POST /txn`. Each list has up to 4,096 items, or as many as the node's `--max-txn-ops` allows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Txn {
    /// The conditions. They see the keys as they are before the transaction.
    #[serde(rename = "if")]
    pub conditions: Vec<Condition>,
    /// The operations if all conditions hold. Each operation sees the writes of the earlier operations.
    pub then: Vec<Operation>,
    /// The operations if a condition does not hold.
    #[serde(rename = "else")]
    pub otherwise: Vec<Operation>,
}

/// A condition. It has `key` or `prefix`, and exactly one field to compare.
///
/// The revisions and the version of an absent key are 0. A condition on the value of an absent key is always false.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Condition {
    /// The key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Key>,
    /// The condition must hold for every key with this prefix. If no key has the prefix, the condition is evaluated as
    /// for an absent key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Key>,
    /// Whether the key exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// The revision that last wrote the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub modify_revision: Option<u64>,
    /// The revision that created the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub create_revision: Option<u64>,
    /// The number of writes since the key was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The lease of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
    /// The value. Values are ordered by their bytes.
    #[serde(rename = "base64", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::openapi::Base64>))]
    pub value: Option<Value>,
    /// The value as UTF-8 text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The operator that compares the key's field with the value in this condition.
    pub is: Relation,
}

/// The comparison operator of a `Condition`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Relation {
    /// The key's field equals the given value.
    #[default]
    Equal,
    /// The key's field differs from the given value.
    NotEqual,
    /// The key's field is less than the given value.
    Less,
    /// The key's field is greater than the given value.
    Greater,
}

/// An operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum Operation {
    /// Writes a key. No other operation of the branch may write or delete that key.
    Put(Put),
    /// Deletes a key.
    Delete {
        /// The key.
        key: Key,
    },
    /// Deletes all keys with a prefix.
    DeletePrefix {
        /// The prefix.
        prefix: Key,
        /// Confirms an empty prefix, which deletes every key.
        #[serde(default)]
        all: bool,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Key,
    },
    /// Reads a page of keys.
    List(List),
    /// Adds to the number in a key. No other operation of the branch may write or delete that key. If the value or the
    /// sum is not a signed 64-bit integer, the whole transaction fails.
    Increment(Increment),
}

/// The arguments of a put. It has `text` or `base64`, and at most one of `ttl` and `lease`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Put {
    /// The key.
    pub key: Key,
    /// The value.
    #[serde(default, rename = "base64", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::openapi::Base64>))]
    pub value: Option<Value>,
    /// The value as UTF-8 text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The `Content-Type` for reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The key is deleted this long after the write: one second or more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    /// The key is deleted when this lease ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseId>,
}

/// The arguments of an increment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[serde(deny_unknown_fields)]
pub struct Increment {
    /// The key. If it is absent, it counts as 0.
    pub key: Key,
    /// The number to add, which may be negative. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<i64>,
    /// The key's TTL, unless it already has a TTL or a lease: one second or more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
}

/// The arguments of a list operation, which mean the same as for `GET /kv`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
// In generated clients, the name `List` would hide the list type of the language.
#[cfg_attr(feature = "openapi", schema(as = ListArguments))]
pub struct List {
    /// Only keys with this prefix.
    pub prefix: Key,
    /// Lists only the keys that sort after this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_after: Option<Key>,
    /// The maximum number of keys, 1 to 1,000. Default: 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1000))]
    pub limit: Option<u64>,
    /// Leaves the values out.
    pub keys_only: bool,
}

/// Response to `POST /txn`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct TxnResponse {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The revision that all writes of the transaction share. If the transaction changed nothing, the revision at which
    /// it read.
    pub revision: u64,
    /// One result for each operation of the branch that ran.
    pub results: Vec<OperationResult>,
}

/// The result of an `Operation`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum OperationResult {
    /// The result of a put.
    Put {
        /// Whether the key was absent before.
        created: bool,
    },
    /// The result of a delete.
    Delete {
        /// Whether the key existed.
        existed: bool,
    },
    /// The result of a prefix delete.
    DeletePrefix {
        /// How many keys were deleted.
        deleted: u64,
    },
    /// The result of a get; `null` if the key is absent.
    Get(Option<Item>),
    /// The result of a list.
    List(Page),
    /// The result of an increment.
    Increment {
        /// The key's new value.
        sum: i64,
    },
}

impl Condition {
    fn for_key(key: impl Into<Key>) -> Self {
        Self { key: Some(key.into()), ..Self::default() }
    }

    /// The key exists.
    pub fn exists(key: impl Into<Key>) -> Self {
        Self { exists: Some(true), ..Self::for_key(key) }
    }

    /// The key is absent.
    pub fn absent(key: impl Into<Key>) -> Self {
        Self { exists: Some(false), ..Self::for_key(key) }
    }

    /// The key was last modified at this revision. With 0, the key is absent.
    pub fn modify_revision(key: impl Into<Key>, revision: u64) -> Self {
        Self { modify_revision: Some(revision), ..Self::for_key(key) }
    }

    /// The key was created at this revision.
    pub fn create_revision(key: impl Into<Key>, revision: u64) -> Self {
        Self { create_revision: Some(revision), ..Self::for_key(key) }
    }

    /// The key was written this many times since it was created.
    pub fn version(key: impl Into<Key>, version: u64) -> Self {
        Self { version: Some(version), ..Self::for_key(key) }
    }

    /// The key has this value.
    pub fn value(key: impl Into<Key>, value: impl Into<Vec<u8>>) -> Self {
        Self { value: Some(Value(value.into().into())), ..Self::for_key(key) }
    }

    /// Makes the condition compare with `relation` instead of equality.
    pub fn is(self, relation: Relation) -> Self {
        Self { is: relation, ..self }
    }
}

impl Put {
    /// A put without options.
    pub fn new(key: impl Into<Key>, value: impl Into<Vec<u8>>) -> Self {
        Self { key: key.into(), value: Some(Value(value.into().into())), ..Self::default() }
    }
}

impl Increment {
    /// An increment without a TTL.
    pub fn new(key: impl Into<Key>, by: i64) -> Self {
        Self { key: key.into(), by: Some(by), ttl: None }
    }
}

impl Operation {
    /// Writes a key. For a lease or a content type, fill in a [`Put`].
    pub fn put(key: impl Into<Key>, value: impl Into<Vec<u8>>) -> Self {
        Self::Put(Put::new(key, value))
    }

    /// Adds `by` to the number in a key. An absent key counts as 0. For a TTL, fill in an [`Increment`].
    pub fn increment(key: impl Into<Key>, by: i64) -> Self {
        Self::Increment(Increment::new(key, by))
    }

    /// Deletes a key.
    pub fn delete(key: impl Into<Key>) -> Self {
        Self::Delete { key: key.into() }
    }

    /// Deletes all keys with a prefix, which must not be empty.
    pub fn delete_prefix(prefix: impl Into<Key>) -> Self {
        Self::DeletePrefix { prefix: prefix.into(), all: false }
    }

    /// Reads a key.
    pub fn get(key: impl Into<Key>) -> Self {
        Self::Get { key: key.into() }
    }

    /// Reads the first page of the keys with a prefix.
    pub fn list(prefix: impl Into<Key>) -> Self {
        Self::List(List { prefix: prefix.into(), ..List::default() })
    }
}
