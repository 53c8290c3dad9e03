//! Client sessions, which let the cluster deduplicate retries and apply each write once.
//!
//! A client numbers its writes. A write is *settled* once the client will never send it again. Each request includes
//! the lowest unsettled number, so that the cluster can forget the outcomes of all earlier writes:
//!
//! ```text
//! write 7, 5 and 6 in flight   session=2f0c…-7-5   remember the outcomes from 5 on
//! write 7 again                session=2f0c…-7-5   the same outcome, applied once
//! write 8, all others settled  session=2f0c…-8-8   forget the outcomes below 8
//! ```
//!
//! (D. Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 6.3.)

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

/// The name of the query parameter that carries a [`WriteId`].
pub const PARAMETER: &str = "session";

/// Identifies one write of one session. Written as `SESSION-NUMBER-SETTLED`: 32 hex digits and two decimal numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteId {
    /// The id of the session, a random number.
    pub session: u128,
    /// The sequence number of the write within its session, starting at 1.
    pub number: u64,
    /// All writes below this number are settled: the client will not send them again. From 1 to `number`.
    pub settled_below: u64,
}

/// The error for a string that is not a valid [`WriteId`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a session is written as SESSION-NUMBER-SETTLED: 32 hex digits, then two whole numbers with 1 <= SETTLED <= NUMBER"
)]
pub struct WriteIdError;

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}-{}-{}", self.session, self.number, self.settled_below)
    }
}

impl FromStr for WriteId {
    type Err = WriteIdError;

    fn from_str(text: &str) -> Result<Self, WriteIdError> {
        let mut parts = text.split('-');
        let (Some(session), Some(number), Some(settled), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(WriteIdError);
        };
        let hex = session.len() == 32 && session.bytes().all(|byte| byte.is_ascii_hexdigit());
        match (u128::from_str_radix(session, 16), parse_digits(number), parse_digits(settled)) {
            (Ok(session), Some(number), Some(settled_below)) if hex && (1..=number).contains(&settled_below) => {
                Ok(Self { session, number, settled_below })
            }
            _ => Err(WriteIdError),
        }
    }
}

/// Parses a decimal number. Unlike `str::parse`, it rejects a leading plus sign.
fn parse_digits(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

/// Assigns sequence numbers to one client's writes, and tracks which of them are still in flight.
#[derive(Debug)]
pub struct Session {
    id: u128,
    writes: Mutex<Writes>,
}

#[derive(Debug, Default)]
struct Writes {
    last: u64,
    in_flight: BTreeSet<u64>,
}

/// A write in flight. Dropping the ticket allows the cluster to forget the write's outcome, so the write must not be
/// retried after that.
#[derive(Debug)]
pub struct Ticket {
    session: Arc<Session>,
    id: WriteId,
}

impl Session {
    /// Creates a session. `id` must be random, so that no two clients use the same session.
    pub fn new(id: u128) -> Arc<Self> {
        Arc::new(Self { id, writes: Mutex::default() })
    }

    /// Assigns the next sequence number to a new write, which counts as in flight until the ticket is dropped.
    pub fn begin(self: &Arc<Self>) -> Ticket {
        let mut writes = self.lock_writes();
        writes.last += 1;
        let number = writes.last;
        writes.in_flight.insert(number);
        let settled_below = writes.in_flight.first().copied().unwrap_or(number);
        Ticket { session: self.clone(), id: WriteId { session: self.id, number, settled_below } }
    }

    fn lock_writes(&self) -> MutexGuard<'_, Writes> {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ticket {
    /// Returns the id of the write, which every retry must reuse.
    pub fn id(&self) -> WriteId {
        self.id
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.session.lock_writes().in_flight.remove(&self.id.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_under_way_is_not_settled() {
        let session = Session::new(7);
        let first = session.begin();
        let second = session.begin();
        assert_eq!(first.id(), WriteId { session: 7, number: 1, settled_below: 1 });
        assert_eq!(second.id(), WriteId { session: 7, number: 2, settled_below: 1 });
        drop(second);
        assert_eq!(session.begin().id().settled_below, 1);
        drop(first);
        assert_eq!(session.begin().id(), WriteId { session: 7, number: 4, settled_below: 4 });
    }

    #[test]
    fn an_id_is_read_as_it_was_written() {
        let id = WriteId { session: u128::MAX - 1, number: 17, settled_below: 15 };
        assert_eq!(id.to_string(), "fffffffffffffffffffffffffffffffe-17-15");
        assert_eq!(id.to_string().parse(), Ok(id));
        let session = "0".repeat(32);
        for wrong in ["", "1-1-1", &session, &format!("{session}-1"), &format!("{session}-0-0")] {
            assert_eq!(wrong.parse::<WriteId>(), Err(WriteIdError), "{wrong}");
        }
        for wrong in ["1-2", "1-0", "+1-1", "1-1-1", "-1", "1-x", "18446744073709551616-1"] {
            assert_eq!(format!("{session}-{wrong}").parse::<WriteId>(), Err(WriteIdError), "{wrong}");
        }
    }
}
