//! The state of the data directory, and the operations that change it.
//!
//! ```text
//! the files ──inspect──> DirState ──┐
//!                                   ├──decide──> proceed, finish an interrupted operation first, or refuse
//! a command, or an event ───────────┘
//! ```
//!
//! [`crate::files::layout`] names the files. An operation with several steps writes a marker file first, so that
//! a crash leaves a state that can be named.

pub mod identity;
pub mod quarantine;
pub mod restored;
pub mod state;
