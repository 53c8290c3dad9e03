//! Adds to the decimal number in a key. An increment is a step of a transaction, and is applied as an ordinary put.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::{Lifetime, Put, Versioned};

/// An increment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Increment {
    /// The key. If it is absent, it counts as 0.
    pub key: Bytes,
    /// The number to add.
    pub by: i64,
    /// The TTL in milliseconds that the key gets unless it already has a TTL or a lease. Otherwise a counter that was
    /// once written without a TTL would never expire.
    pub ttl_ms: Option<u64>,
}

/// Why a key cannot be incremented. New variants go at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[allow(missing_docs, reason = "the messages document the variants")]
pub enum IncrementError {
    #[error("its value is not a signed 64-bit integer in decimal")]
    NotANumber,
    #[error("its value has more than {} bytes, which is too long for a 64-bit integer", Increment::MAX_VALUE_BYTES)]
    TooLong,
    #[error("its value is {0}, so the sum would overflow a signed 64-bit integer")]
    Overflow(i64),
}

impl Increment {
    /// The maximum length of a number with its white space and leading zeros. Longer values are rejected unread. They
    /// may be in the value log, where a read would delay all writes, and a corrupt value would stop the replica.
    pub(crate) const MAX_VALUE_BYTES: usize = 128;

    /// Returns the sum and the put that stores it. `current` is `None` for an absent key.
    pub(crate) fn to_put(&self, current: Option<Versioned>) -> Result<(i64, Put), IncrementError> {
        let lifetime = match current.as_ref().and_then(|found| found.lease) {
            Some(_) => Lifetime::Unchanged,
            None => self.ttl_ms.map_or(Lifetime::Unlimited, Lifetime::Ttl),
        };
        let (number, content_type) = match current {
            Some(found) => (parse_number(&found.value)?, found.content_type),
            None => (0, None),
        };
        let sum = number.checked_add(self.by).ok_or(IncrementError::Overflow(number))?;
        Ok((sum, Put { content_type, lifetime, ..Put::new(self.key.clone(), sum.to_string()) }))
    }
}

fn parse_number(value: &[u8]) -> Result<i64, IncrementError> {
    str::from_utf8(value).ok().and_then(|text| text.trim().parse().ok()).ok_or(IncrementError::NotANumber)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_the_same_in_every_release() {
        for seven in ["7", "+7", "007", " 7\r\n", "\u{b}7\u{a0}"] {
            assert_eq!(parse_number(seven.as_bytes()), Ok(7), "{seven:?}");
        }
        for other in ["", " ", "-", "7.0", "7e0", "0x7", "1_0", "- 7", "\"7\"", "9223372036854775808"] {
            assert_eq!(parse_number(other.as_bytes()), Err(IncrementError::NotANumber), "{other:?}");
        }
        // Replicas would diverge if a new version of Unicode changed what `trim` removes.
        assert_eq!(('\0'..=char::MAX).filter(|character| character.is_whitespace()).count(), 25);
    }
}
