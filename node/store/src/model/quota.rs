//! The limits of the replicated tables that every node keeps in memory.
//!
//! All replicas must reach the same decision, so these limits are constants, and changing one requires a new cluster
//! version. Together, the tables take about 40 MiB.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The most granted leases. Each takes about 160 bytes. The leases of keys with a TTL are on disk, and do not count.
pub const MAX_LEASES: usize = 1 << 17;
/// The most bytes of sessions and their outcomes, which is enough for about 13,000 sessions. Further clients fall back to
/// idempotency keys, which are on disk.
pub const MAX_SESSION_BYTES: usize = 16 << 20;
/// An owner must leave this fraction of what it holds to the others. So the first owner can fill 94 % of a table, the
/// next 94 % of the rest, and so on.
const RESERVE_DIVISOR: usize = 16;

/// Who is charged for an entry of a table. New variants go at the end.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Owner {
    /// The lease was restored from a backup, or the session was opened without authentication.
    #[default]
    Unknown,
    /// A node.
    Node,
    /// A user.
    User(String),
    /// A client without a user.
    Address(IpAddr),
}

impl Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("unknown clients"),
            Self::Node => f.write_str("the nodes"),
            Self::User(name) => write!(f, "the user {name:?}"),
            Self::Address(address) => write!(f, "the address {address}"),
        }
    }
}

/// How much of a table each owner holds.
#[derive(Debug, Default)]
pub struct Quota {
    total: usize,
    by_owner: BTreeMap<Owner, usize>,
}

impl Quota {
    /// Returns whether `owner` may add to a table with this limit.
    pub(crate) fn has_room(&self, owner: &Owner, limit: usize) -> bool {
        limit.saturating_sub(self.total) > self.by_owner.get(owner).unwrap_or(&0) / RESERVE_DIVISOR
    }

    /// Records that an entry of `owner` has changed its size from `old` to `new`. An absent entry has the size 0.
    pub(crate) fn resize(&mut self, owner: &Owner, old: usize, new: usize) {
        self.total = self.total + new - old;
        match self.by_owner.get_mut(owner) {
            Some(held) if *held + new == old => drop(self.by_owner.remove(owner)),
            Some(held) => *held = *held + new - old,
            None if new > 0 => drop(self.by_owner.insert(owner.clone(), new)),
            None => {}
        }
    }

    /// Returns what all owners hold.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the owner that holds the most.
    pub fn largest_owner(&self) -> Option<Owner> {
        self.by_owner.iter().max_by_key(|(_, held)| **held).map(|(owner, _)| owner.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_gets_nearly_all_that_is_left() {
        let mut quota = Quota::default();
        let owners = ["a", "b", "c"].map(|name| Owner::User(name.to_owned()));
        let totals = owners.each_ref().map(|owner| {
            while quota.has_room(owner, 10_000) {
                quota.resize(owner, 0, 1);
            }
            quota.total()
        });
        assert_eq!(totals, [9_412, 9_966, 9_998]);
        quota.resize(&owners[0], 9_412, 0);
        assert_eq!((quota.largest_owner(), quota.by_owner.len()), (Some(owners[1].clone()), 2));
    }
}
