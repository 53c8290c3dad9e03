//! Decodes the retry ids (idempotency keys and session sequence numbers) in log entries that releases up to 3.4 wrote
//! at cluster version 0.
//!
//! ```text
//! key "retry"                    digest 7   an idempotency key
//! key "\u{1}<32 hex digits>-1f"  digest 30  write 31 of a session; the writes below 30 are settled
//! ```
//!
//! This release never creates ids in this format. But the log is only purged as it grows, so a quiet cluster can keep
//! such entries indefinitely, and a new node replays them.

use serde::{Deserialize, Serialize};

use super::Idempotency;
use super::retry::session::WriteId;

/// The character that marks a legacy idempotency key as an encoded session sequence number. Real idempotency keys are
/// printable, so they never start with it.
const SESSION_PREFIX: char = '\u{1}';

/// The id that identifies the retries of a write, in the format of releases up to 3.4.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyRetryId(Idempotency);

/// The meaning of a [`LegacyRetryId`].
#[derive(Debug, PartialEq, Eq)]
pub enum LegacyRetry<'a> {
    /// An idempotency key.
    Key(&'a Idempotency),
    /// A sequence number in a session. The old format stores neither the owner of the session nor the digest of the
    /// request.
    Session(WriteId),
}

impl LegacyRetryId {
    #[cfg(test)]
    pub(crate) fn new(key: &str, digest: u64) -> Self {
        Self(Idempotency { key: key.to_owned(), digest })
    }

    /// Decodes the id as either a session's sequence number or an idempotency key.
    pub fn decode(&self) -> LegacyRetry<'_> {
        self.as_session_write_id().map_or(LegacyRetry::Key(&self.0), LegacyRetry::Session)
    }

    fn as_session_write_id(&self) -> Option<WriteId> {
        let (session, number) = self.0.key.strip_prefix(SESSION_PREFIX)?.split_once('-')?;
        let session = u128::from_str_radix(session, 16).ok()?;
        let number = u64::from_str_radix(number, 16).ok()?;
        let settled_below = self.0.digest;
        (1..=number).contains(&settled_below).then_some(WriteId { session, number, settled_below })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_session_writes_are_decoded_as_such() {
        let id = WriteId { session: u128::MAX - 1, number: 0x1f, settled_below: 0x1e };
        let mark = LegacyRetryId::new("\u{1}fffffffffffffffffffffffffffffffe-1f", 0x1e);
        assert_eq!(mark.decode(), LegacyRetry::Session(id));
        for (key, digest) in [
            ("0000-1", 1),
            ("\u{1}0000", 1),
            ("\u{1}0000-", 1),
            ("\u{1}zz-1", 1),
            ("\u{1}0000-zz", 1),
            // Release 2.2 does not say what is settled.
            ("\u{1}00000000000000000000000000000001-1", 0),
            // Settled beyond the write itself.
            ("\u{1}00000000000000000000000000000001-1", 2),
        ] {
            let mark = LegacyRetryId::new(key, digest);
            assert_eq!(mark.decode(), LegacyRetry::Key(&mark.0));
        }
    }
}
