//! TCP streams between members.
//!
//! ```text
//!   dial, accept    open a stream and exchange its prefaces
//!   exchange        relays the frames of state exchanges and TCP probes to the driver
//!   keys            the current keyring; closes a stream when its key is removed
//!   stream          the open stream, which the application reads and writes
//!   sealed, guard   the Noise handshake, and records that are encrypted or have a checksum
//! ```

pub(super) mod accept;
pub(super) mod dial;
pub(super) mod exchange;
mod guard;
pub(super) mod keys;
pub(super) mod sealed;
pub(super) mod stream;
