//! Kept versions, which outlast the history: `/versions/...`, and the messages of writes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Key;

/// The most rules of a cluster. Each write is compared with all of them.
pub const MAX_RULES: usize = 64;
/// The most changes that a rule keeps of each key. Each write rewrites the key's list of them.
pub const MAX_VERSIONS: u32 = 100;
/// The maximum length of a message in bytes, which is enough for a commit's id and subject. It is stored with each key
/// that the write changes.
pub const MAX_MESSAGE: usize = 200;
/// How long the versions of a deleted key are kept. A rule limits only the versions of each key, not the number of keys.
pub const FORGET_DELETED_AFTER: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Response to `GET /versions/rules` and `PUT /versions/rules`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Rules {
    /// The rules in byte order of their prefixes. Without the role `root`, only those that overlap the keys that the user
    /// may read or write.
    pub rules: Vec<Rule>,
    /// Whether rules and messages are still refused, because the upgrade to release 6.0 has not been finalized.
    pub upgrade_pending: bool,
}

/// A rule that keeps the last changes of each key under a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Rule {
    /// The prefix. If several rules match a key, the longest prefix counts.
    pub prefix: Key,
    /// How many changes of each key are kept, including the latest one.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 100))]
    pub versions: u32,
}

impl Rules {
    /// Returns the rule for `key`, if there is one.
    pub fn find(&self, key: &Key) -> Option<&Rule> {
        self.rules.iter().rfind(|rule| key.as_bytes().starts_with(rule.prefix.as_bytes()))
    }

    /// Returns whether a rule covers any of the keys that begin with `prefix`.
    pub fn overlaps(&self, prefix: &Key) -> bool {
        self.find(prefix).is_some() || self.rules.iter().any(|it| it.prefix.as_bytes().starts_with(prefix.as_bytes()))
    }
}

/// Body of `PUT /versions/rules`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct RuleRequest {
    /// The prefix.
    pub prefix: Key,
    /// How many changes of each key to keep. 0 removes the rule, and its keys fall to a shorter prefix or lose their versions.
    #[cfg_attr(feature = "openapi", schema(maximum = 100))]
    pub versions: u32,
    /// Confirms an empty prefix, which covers every key.
    #[serde(default)]
    pub all: bool,
}

impl RuleRequest {
    /// Creates a request to keep `versions` changes of each key under `prefix`.
    pub fn new(prefix: impl Into<Key>, versions: u32) -> Self {
        Self { prefix: prefix.into(), versions, all: false }
    }
}

/// Body of `POST /versions/purge`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PurgeRequest {
    /// The key.
    pub key: Key,
}

impl PurgeRequest {
    /// Creates a request to forget all kept changes of `key` except the latest one.
    pub fn new(key: impl Into<Key>) -> Self {
        Self { key: key.into() }
    }
}

/// Response to `POST /versions/purge`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct PurgeResponse {
    /// How many changes were forgotten.
    pub purged: u64,
    /// Old values of the key may be read from the history until `POST /compact` gets this revision; `null` if the history
    /// has none.
    #[cfg_attr(feature = "openapi", schema(required))]
    pub compact_to: Option<u64>,
}

/// A message is too long, or is not one line of text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a message must be one line of up to {MAX_MESSAGE} bytes of UTF-8, without control characters")]
pub struct InvalidMessage;

/// Checks the message of a write.
///
/// # Errors
/// When `message` has more than [`MAX_MESSAGE`] bytes, or a control character.
pub fn check_message(message: &str) -> Result<(), InvalidMessage> {
    if message.len() > MAX_MESSAGE || message.contains(char::is_control) { Err(InvalidMessage) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_prefix_counts() {
        let rule = |prefix: &str, versions| Rule { prefix: prefix.into(), versions };
        let rules = Rules { rules: vec![rule("a/", 1), rule("a/b/", 2), rule("c/d/", 3)], upgrade_pending: false };
        let versions = |key: &str| rules.find(&key.into()).map(|rule| rule.versions);
        assert_eq!(["a/x", "a/b/x", "a/c", "a", "c/"].map(versions), [Some(1), Some(2), Some(1), None, None]);
        assert_eq!(["", "a/x", "c/", "c/e"].map(|prefix| rules.overlaps(&prefix.into())), [true, true, true, false]);
    }
}
