//! The readers of formats that only old releases wrote. An upgrade rewrites nothing, and the log is only purged as it
//! grows, so a quiet cluster can keep such data indefinitely.
//!
//! ```text
//! up to 2.3   log segments without a salt         UNSALTED_SEGMENT_VERSION
//! up to 3.0   the row with the applied position   LegacyAppliedRow
//! up to 3.3   session rows without an owner       decode_session_row_end
//! up to 3.4   retry ids in log entries            LegacyRetryId
//! ```
//!
//! Old key rows and ring records need no reader here, because they are special cases of the current formats.

use serde::{Deserialize, Serialize};

use super::Idempotency;
use super::retry::session::{SessionOwner, WriteId};

/// The version of log segments without a salt. Later releases keep appending to such a segment until it is full.
pub(crate) const UNSALTED_SEGMENT_VERSION: u16 = 1;

/// The character that marks a legacy idempotency key as an encoded session sequence number. Real idempotency keys are
/// printable, so they never start with it.
const SESSION_PREFIX: char = '\u{1}';

/// The row with the applied position. It remains until the first flush after an upgrade.
#[derive(Debug, Deserialize)]
pub(crate) struct LegacyAppliedRow<Position> {
    pub(crate) position: Option<Position>,
    pub(crate) revision: u64,
    pub(crate) log_time_ms: u64,
    /// An unfinished prefix delete: its log index, the number of completed writes, and the number of deleted keys.
    pub(crate) part: Option<(u64, u64, u64)>,
}

/// Decodes the owner and the request digests at the end of a session row. Old rows have neither.
pub(crate) fn decode_session_row_end(bytes: &[u8]) -> Option<(SessionOwner, Vec<Option<u64>>)> {
    if bytes.is_empty() { Some(Default::default()) } else { postcard::from_bytes(bytes).ok() }
}

/// The id that identifies the retries of a write, in log entries of cluster version 0.
///
/// ```text
/// key "retry"                    digest 7   an idempotency key
/// key "\u{1}<32 hex digits>-1f"  digest 30  write 31 of a session; the writes below 30 are settled
/// ```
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
