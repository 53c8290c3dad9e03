//! Contexts: how a client says which versions it has read.
//!
//! ```text
//! version 1 | actor, timestamp | actor, timestamp | ... | checksum        as URL-safe base64
//! ```
//!
//! A context of one actor takes 28 characters. Clients do not interpret it.
//!
//! The checksum also covers the key. An actor writes many keys, so the context of another key could cover, and thus
//! replace, a value that the client has never read.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::record::{Actor, VersionVector};

const FORMAT: u8 = 1;
const PAIR: usize = 16;
const CHECKSUM: usize = 4;
/// Any client can compute a checksum. No clock reaches these timestamps, and no later write could exceed the highest.
const IMPOSSIBLE: u64 = 1 << 63;

/// A text is not a context of the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid `Muster-Context`: send the value from an earlier answer for the same key, or `none`")]
pub struct ContextError;

impl VersionVector {
    /// As a text for clients of this key.
    pub fn to_context(&self, key: &[u8]) -> String {
        let mut bytes = Vec::with_capacity(1 + PAIR * self.iter().count() + CHECKSUM);
        bytes.push(FORMAT);
        for (actor, timestamp) in self.iter() {
            bytes.extend(actor.0.to_be_bytes());
            bytes.extend(timestamp.to_be_bytes());
        }
        bytes.extend(checksum(key, &bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// The inverse of [`Self::to_context`].
    ///
    /// # Errors
    /// When the text is damaged, or belongs to another key or release.
    pub fn from_context(text: &str, key: &[u8]) -> Result<Self, ContextError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| ContextError)?;
        let (content, sum) = bytes.split_last_chunk::<CHECKSUM>().ok_or(ContextError)?;
        if checksum(key, content) != *sum {
            return Err(ContextError);
        }
        let Some((&FORMAT, pairs)) = content.split_first() else {
            return Err(ContextError);
        };
        let (pairs, []) = pairs.as_chunks::<PAIR>() else { return Err(ContextError) };
        let number = |bytes: &[u8]| bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let vector: Self = pairs.iter().map(|pair| (Actor(number(&pair[..8])), number(&pair[8..]))).collect();
        if vector.latest() < IMPOSSIBLE { Ok(vector) } else { Err(ContextError) }
    }
}

fn checksum(key: &[u8], content: &[u8]) -> [u8; CHECKSUM] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(content);
    hasher.finalize().to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"cart/7";

    #[test]
    fn a_context_is_read_as_it_was_written() {
        let one: VersionVector = [(Actor::new(7, 2), IMPOSSIBLE - 1)].into_iter().collect();
        let two = [(Actor::new(7, 2), 1), (Actor(0), 5)].into_iter().collect();
        assert_eq!(one.to_context(KEY).len(), 28);
        for vector in [VersionVector::default(), one, two] {
            assert_eq!(VersionVector::from_context(&vector.to_context(KEY), KEY), Ok(vector));
        }
    }

    #[test]
    fn a_damaged_or_foreign_context_is_refused() {
        let text = [(Actor(3), 4)].into_iter().collect::<VersionVector>().to_context(KEY);
        for at in 0..text.len() {
            let mut damaged = text.clone().into_bytes();
            damaged[at] = if damaged[at] == b'A' { b'B' } else { b'A' };
            assert_eq!(
                VersionVector::from_context(&String::from_utf8(damaged).unwrap(), KEY),
                Err(ContextError),
                "{at}"
            );
        }
        assert_eq!(VersionVector::from_context(&text, b"cart/8"), Err(ContextError));
        let forged = [(Actor(3), u64::MAX)].into_iter().collect::<VersionVector>().to_context(KEY);
        assert_eq!(VersionVector::from_context(&forged, KEY), Err(ContextError));
        for wrong in ["", "none", "AAAA", "=", &text[..20], &format!("{text}AAAA")] {
            assert_eq!(VersionVector::from_context(wrong, KEY), Err(ContextError), "{wrong}");
        }
    }
}
