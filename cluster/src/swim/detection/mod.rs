//! Failure detection: SWIM's probes with the Lifeguard extensions.
//!
//! | module | contains |
//! |---|---|
//! | `probe`, `relay`, `stream_probe` | direct probes, indirect probes, and the TCP fallback |
//! | `probe_order` | which member is probed next |
//! | `round_trips`, `health` | adaptive probe timeouts |
//! | `suspicion` | how long a suspect has to refute before it is declared failed |

pub(crate) mod health;
pub(crate) mod probe;
pub(crate) mod probe_order;
pub(crate) mod relay;
pub(crate) mod round_trips;
pub(crate) mod stream_probe;
pub(crate) mod suspicion;
#[cfg(test)]
mod tests;
