//! The checkers check the record of a run for violations. Each file contains one property and shows that the checker
//! rejects a broken history.
//!
//! | checker | property |
//! |---|---|
//! | [`linearizable`] | the writes and linearizable reads of every key fit into one order that respects real time |
//! | [`order`] | revisions grow in real time over the whole store, and no two writes share one |
//! | [`cut`] | a read shows the key as it was at the named revision |
//! | [`durable`] | at the end, all acknowledged writes exist and no refused ones |
//! | [`once`] | a repeated write is applied once |
//! | [`stale`] | a read is no older than the response says |
//! | [`session`] | a user of the client library reads its own writes and never goes back in time |
//! | [`own_writes`] | a node reads the writes that it has acknowledged |
//! | [`minority`] | a node without a majority says so within 5 s |
//! | [`leaders`] | a term has one leader |
//! | [`replicas`] | all nodes have the same data at the end |
//! | [`live`] | writes resume after a fault |
//! | [`failures`] | no response reports a failed node, unless its disk is faulty |
//! | [`watches`] | a watch delivers each event once and in order, and its progress is never ahead of its events |
//! | [`serializable`] | transactions take effect at once, completely, and in an order that respects real time |
//! | [`leases`] | a lease never ends early, gets the time of an outage back, and ends in time |
//! | [`locks`] | a lock has one holder at a time, and tokens grow |
//! | [`semaphores`] | a lock with a limit has no more holders than that, and nobody overtakes |
//! | [`abandoned`] | a call for a lock that gives up leaves no key behind, and releases no lock |
//! | [`caches`] | a cache equals the store at the revision that it reports, and catches up after the faults |
//! | [`failover`] | no call of the Python client fails because a leader is killed |
//! | [`atomic`] | the ring's reads and writes of every key fit into one order that respects real time |
//! | [`kept`] | an acknowledged value of the ring stays until a write replaces it |
//! | [`gone`] | a value of the ring that was deleted or replaced never returns |
//! | [`siblings`] | each value in a response of the ring was written, is there once, and was not replaced |

pub mod abandoned;
pub mod atomic;
#[cfg(test)]
mod builder;
pub mod caches;
pub mod cut;
pub mod durable;
pub mod failover;
pub mod failures;
pub mod gone;
pub mod kept;
pub mod leaders;
pub mod leases;
pub mod linearizable;
pub mod live;
pub mod locks;
pub mod minority;
pub mod once;
pub mod order;
pub mod own_writes;
pub mod replicas;
mod search;
pub mod semaphores;
pub mod serializable;
pub mod served;
pub mod session;
pub mod siblings;
pub mod stale;
pub mod watches;
pub mod write;

use std::fmt;

use crate::history::record::Record;

/// A violation of a property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Name of the checker.
    pub checker: &'static str,
    /// Description.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(to, "{}: {}", self.checker, self.what)
    }
}

/// A checker with its name.
pub type Checker = (&'static str, fn(&Record) -> Vec<String>);

/// All checkers.
pub const CHECKERS: [Checker; 25] = [
    ("linearizable", linearizable::check),
    ("order", order::check),
    ("cut", cut::check),
    ("durable", durable::check),
    ("once", once::check),
    ("stale", stale::check),
    ("session", session::check),
    ("own writes", own_writes::check),
    ("minority", minority::check),
    ("leaders", leaders::check),
    ("replicas", replicas::check),
    ("live", live::check),
    ("failures", failures::check),
    ("watches", watches::check),
    ("serializable", serializable::check),
    ("leases", leases::check),
    ("locks", locks::check),
    ("semaphores", semaphores::check),
    ("abandoned", abandoned::check),
    ("caches", caches::check),
    ("failover", failover::check),
    ("atomic", atomic::check),
    ("kept", kept::check),
    ("gone", gone::check),
    ("siblings", siblings::check),
];

/// Runs all checkers.
pub fn check(record: &Record) -> Vec<Violation> {
    let by =
        |(checker, of): &Checker| of(record).into_iter().map(|what| Violation { checker, what }).collect::<Vec<_>>();
    CHECKERS.iter().flat_map(by).collect()
}
