//! Causal contexts, with which a client says which versions it has seen.
//!
//! ```text
//! form | actor, timestamp | actor, timestamp | ... | checksum        as URL-safe base64
//! ```
//!
//! A context is opaque to clients. Its length ranges from 28 characters, for one (actor, timestamp) pair, to 2,738.
//!
//! - A context covers only values that were included in the same response, so a client never replaces a value that it
//!   has not seen.
//! - The checksum is computed over the key as well, so that a context cannot be used for another key. Actor ids are
//!   shared between keys, so such a context could replace a value that the client has never read.

use std::cmp::Reverse;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::record::{Actor, Dot, MAX_SIBLINGS, Record, Version, VersionVector, timestamp_from_millis};

/// The maximum number of (actor id, timestamp) pairs in a context. It is enough for [`MAX_SIBLINGS`] siblings on each
/// side of a partition.
pub(crate) const MAX_PAIRS: usize = 2 * MAX_SIBLINGS;
/// The maximum number of former actors in a context. A former actor once wrote the key, but all its versions have since
/// been replaced. A context still lists such actors, so that the next write also replaces their versions on a lagging
/// owner.
const FORMER_ACTORS: usize = 4;

const FORM_VECTOR: u8 = 1;
const FORM_DOT_LIST: u8 = 2;
const PAIR_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
/// How far ahead of the wall clock a context's timestamps may be: a century, to tolerate wrong clocks. The limit is
/// relative to the clock because each write gets a timestamp above those in its context. If the limit were fixed, a
/// write with a forged context just below it would push the key's timestamps over the limit, and all later contexts for
/// that key would be rejected.
const MAX_AHEAD_MS: u64 = 100 * 365 * 24 * 3_600 * 1_000;

/// The versions that a write replaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CausalContext {
    /// All current versions: the client has sent no context.
    All,
    /// All versions that this version vector covers.
    Through(VersionVector),
    /// Exactly the listed versions. A version vector cannot express this, because it would also cover earlier siblings
    /// written by the same actors.
    Only(Vec<Dot>),
}

/// The text is not a valid context for the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid `Muster-Context`: send the value from an earlier response for the same key, or `none`")]
pub struct ContextError;

impl Record {
    /// Returns the context string to give a client that has read the versions of `key` for which `knows` returns true.
    /// The context also covers all deletions.
    pub fn encode_client_context(&self, key: &[u8], knows: impl Fn(&Version) -> bool) -> String {
        let known = self.versions().iter().filter(|version| version.value.is_none() || knows(version));
        let known: Vec<Dot> = known.map(|version| version.dot).collect();
        if known.len() < self.versions().len() {
            return encode_context(FORM_DOT_LIST, known, key);
        }
        let latest = self.version_vector().iter().map(|(actor, timestamp)| Dot { timestamp, actor });
        let (mut pairs, mut former): (Vec<Dot>, Vec<Dot>) =
            latest.partition(|latest| known.iter().any(|dot| dot.actor == latest.actor));
        former.sort_by_key(|dot| Reverse(*dot));
        pairs.extend(former.into_iter().take(FORMER_ACTORS));
        encode_context(FORM_VECTOR, pairs, key)
    }
}

impl CausalContext {
    /// Returns a context that covers no version, so that a write with it replaces nothing and adds a sibling.
    pub fn empty() -> Self {
        Self::Through(VersionVector::default())
    }

    /// Whether the write replaces this version.
    pub fn covers(&self, dot: Dot) -> bool {
        match self {
            Self::All => true,
            Self::Through(vector) => vector.covers(dot),
            Self::Only(dots) => dots.contains(&dot),
        }
    }

    /// Parses a context from [`Record::encode_client_context`]. `now_ms` is the wall-clock time in milliseconds since
    /// 1970.
    ///
    /// # Errors
    /// When the text is corrupt or too long, or belongs to another key or release.
    pub fn parse(text: &str, key: &[u8], now_ms: u64) -> Result<Self, ContextError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| ContextError)?;
        let (content, sum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(ContextError)?;
        let (form, pairs) = content.split_first().ok_or(ContextError)?;
        let (pairs, []) = pairs.as_chunks::<PAIR_BYTES>() else { return Err(ContextError) };
        let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let dots = || pairs.iter().map(|pair| Dot { actor: Actor(number(&pair[..8])), timestamp: number(&pair[8..]) });
        let limit = timestamp_from_millis(now_ms.saturating_add(MAX_AHEAD_MS));
        if context_checksum(key, content) != *sum || pairs.len() > MAX_PAIRS || dots().any(|dot| dot.timestamp > limit)
        {
            return Err(ContextError);
        }
        match *form {
            FORM_VECTOR => Ok(Self::Through(dots().map(|dot| (dot.actor, dot.timestamp)).collect())),
            FORM_DOT_LIST => Ok(Self::Only(dots().collect())),
            _ => Err(ContextError),
        }
    }
}

/// Encodes a context. Pairs beyond [`MAX_PAIRS`] are dropped, so a write with this context keeps those versions as
/// siblings.
fn encode_context(form: u8, pairs: Vec<Dot>, key: &[u8]) -> String {
    let mut bytes = vec![form];
    for Dot { actor, timestamp } in pairs.into_iter().take(MAX_PAIRS) {
        bytes.extend(actor.0.to_be_bytes());
        bytes.extend(timestamp.to_be_bytes());
    }
    bytes.extend(context_checksum(key, &bytes));
    URL_SAFE_NO_PAD.encode(bytes)
}

fn context_checksum(key: &[u8], content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(content);
    hasher.finalize().to_be_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::Write;

    const KEY: &[u8] = b"cart/7";

    fn put(record: &mut Record, id: u64, actor: u64, seen: CausalContext) {
        let value = Some("value".into());
        let actor = Actor(actor);
        record
            .apply_write(Write { id, is_repeated: false, actor, now: 0, seen, value, metadata: Default::default() })
            .unwrap();
    }

    proptest! {
        #[test]
        fn a_context_covers_exactly_the_known_values(
            writes in prop::collection::vec((0..9_u64, any::<bool>()), 0..12)) {
            let mut record = Record::default();
            for (id, (actor, _)) in (0..).zip(&writes) {
                put(&mut record, id, *actor, CausalContext::empty());
            }
            let knows = |version: &Version| writes[version.write as usize].1;
            let seen = CausalContext::parse(&record.encode_client_context(KEY, knows), KEY, 0).unwrap();
            prop_assert!(record.versions().iter().all(|version| seen.covers(version.dot) == knows(version)));
        }
    }

    #[test]
    fn neither_many_actors_nor_forged_ones_make_a_long_context() {
        let mut record = Record::default();
        for id in 0..1_000 {
            let forged = (1..100).map(|number| (Actor(number << 32 | id), 1)).chain(record.version_vector().iter());
            let seen = CausalContext::Through(forged.collect());
            put(&mut record, id, id, seen);
        }
        assert_eq!(record.encode_client_context(KEY, |_| true).len(), 114);
        assert!(record.version_vector().iter().count() <= 1_000 + MAX_PAIRS);
    }

    #[test]
    fn a_damaged_or_foreign_context_is_refused() {
        let text = encode_context(FORM_VECTOR, vec![Dot { actor: Actor(3), timestamp: 4 }], KEY);
        assert_eq!(text.len(), 28);
        for at in 0..text.len() {
            let mut corrupt = text.clone().into_bytes();
            corrupt[at] = if corrupt[at] == b'A' { b'B' } else { b'A' };
            assert_eq!(CausalContext::parse(&String::from_utf8(corrupt).unwrap(), KEY, 0), Err(ContextError), "{at}");
        }
        assert_eq!(CausalContext::parse(&text, b"cart/8", 0), Err(ContextError));
        let forged = encode_context(FORM_VECTOR, vec![Dot { actor: Actor(3), timestamp: i64::MAX as u64 }], KEY);
        let mut long = vec![FORM_VECTOR; 1 + PAIR_BYTES * (MAX_PAIRS + 1)];
        long.extend(context_checksum(KEY, &long));
        let long = URL_SAFE_NO_PAD.encode(long);
        for wrong in ["", "none", "AAAA", "=", &text[..20], &format!("{text}AAAA"), &forged, &long] {
            assert_eq!(CausalContext::parse(wrong, KEY, 0), Err(ContextError), "{wrong}");
        }
    }
}
