//! Which contenders hold a lock.
//!
//! Each contender has a limit. It holds the lock when fewer contenders are ahead of it than the smallest limit among
//! those contenders and itself:
//!
//! ```text
//! limits, oldest first   holders
//! 3 3 3 3                the first three
//! 3 3 1 3                the first two; the third waits until it is alone, and the fourth does not overtake it
//! 1 3 3                  the first
//! ```
//!
//! Contenders ahead can only leave, so a holder stays a holder. The holders are always the oldest contenders.
//!
//! The limit is stored as the content type of the contender's key, because the value belongs to the client. A key without
//! that content type has the limit 1. Clients of etcd and nodes that know no limits write such keys, and wait until no key
//! is ahead of theirs, so they follow the same rule.

use bytes::Bytes;
use muster_api::lease::MAX_LOCK_LIMIT;

const CONTENT_TYPE: &str = "application/vnd.muster.lock; limit=";

/// The largest number of holders that a contender accepts, including itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockLimit(u32);

impl LockLimit {
    /// The limit of a plain lock.
    pub const EXCLUSIVE: Self = Self(1);

    /// Returns `None` unless `limit` is 1 to [`MAX_LOCK_LIMIT`].
    pub fn new(limit: u32) -> Option<Self> {
        (1..=MAX_LOCK_LIMIT).contains(&limit).then_some(Self(limit))
    }

    /// Returns the limit as a number.
    pub fn get(self) -> u32 {
        self.0
    }

    pub(super) fn from_content_type(content_type: Option<&[u8]>) -> Self {
        let parse = |text| Self::new(str::from_utf8(text).ok()?.strip_prefix(CONTENT_TYPE)?.parse().ok()?);
        content_type.and_then(parse).unwrap_or(Self::EXCLUSIVE)
    }

    pub(super) fn to_content_type(self) -> Option<Bytes> {
        (self != Self::EXCLUSIVE).then(|| format!("{CONTENT_TYPE}{}", self.0).into())
    }
}

/// Returns how many contenders hold the lock, given their limits in queue order.
pub(super) fn count_holders(limits: impl IntoIterator<Item = LockLimit>) -> usize {
    let mut smallest = u32::MAX;
    let holds = |(ahead, limit): &(u32, LockLimit)| {
        smallest = smallest.min(limit.0);
        *ahead < smallest
    };
    (0..).zip(limits).take_while(holds).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strictest_limit_up_to_a_contender_decides() {
        let cases: [(&[u32], usize); 8] = [
            (&[], 0),
            (&[1, 1], 1),
            (&[3, 3], 2),
            (&[3, 3, 3, 3], 3),
            (&[3, 3, 1, 3], 2),
            (&[1, 3, 3], 1),
            (&[5, 2, 5], 2),
            (&[5, 5, 3, 5], 3),
        ];
        for (limits, holders) in cases {
            assert_eq!(count_holders(limits.iter().copied().map(LockLimit)), holders, "{limits:?}");
        }
    }

    #[test]
    fn any_other_content_type_means_exclusive() {
        let read = |text: &str| LockLimit::from_content_type(Some(text.as_bytes())).get();
        assert_eq!(read("application/vnd.muster.lock; limit=3"), 3);
        for limit in ["", "0", "101", "-1", "3x"] {
            assert_eq!(read(&format!("{CONTENT_TYPE}{limit}")), 1, "{limit}");
        }
        assert_eq!(read("text/plain; limit=3"), 1);
        for limit in (1..=MAX_LOCK_LIMIT).map(LockLimit) {
            assert_eq!(LockLimit::from_content_type(limit.to_content_type().as_deref()), limit);
        }
    }
}
