//! Membership without a store.
//!
//! Most experiments repeat published ones. They run the production core in the simulator of `muster-cluster`, in
//! virtual time and from a seed, so their results do not depend on the machine. [`processes`] compares the simulator
//! with real processes.

pub(crate) mod convergence;
pub(crate) mod exhaustion;
mod foca;
mod group;
pub(crate) mod joins;
pub(crate) mod lifeguard;
pub(crate) mod processes;
mod simulated;
pub(crate) mod spread;
pub(crate) mod swim;
