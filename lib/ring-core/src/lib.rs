//! The rules of the ring keyspace (`/d`), as pure logic without I/O, clocks or threads.
//!
//! ```text
//! key --hash--> slot --layout--> owners        layout    which nodes own a slot, and how a slot moves
//!                                              placement which node should own which slot
//!                                              plan      the next change of the layout
//! owners --quorum--> record                    quorum    how many owners have to respond
//!                                              operation a read or write, as its coordinator executes it
//!                                              recent    votes for one attempt of each write
//!                                              record    the versions of a key
//! ```
//!
//! # Invariants
//!
//! - All owners that acknowledge a write do so in the same epoch of the slot. So each acknowledged write reached a
//!   quorum within one step of a move.
//! - A new owner serves a slot only after it has copied the slot from a quorum of the old owners. Only an operator can
//!   remove lost owners without a move ([`plan::plan_forget_member`]).
//! - Only an owner assigns a write its [`Dot`], and it handles one write of a key at a time.
//! - Quorum reads and writes of a key are linearizable. Concurrent writes are kept until a later write replaces them.

pub mod context;
pub mod layout;
mod metadata;
pub mod operation;
pub mod placement;
pub mod plan;
pub mod quorum;
pub mod recent;
pub mod record;

pub use context::{CausalContext, ContextError};
pub use layout::{HashRange, Horizon, Layout, LayoutChange, Member, Move, NodeNumber, Slot, Step};
pub use metadata::Metadata;
pub use operation::{Coordinator, Operation, Output, Reply};
pub use recent::{Attempt, DedupStatus, DedupToken, RecentWrites};
pub use record::{Actor, Dot, Record, Version, VersionVector, Write};
