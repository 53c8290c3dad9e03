//! Simulated elections: thousands of small clusters in virtual time, with an unreliable network and crashing nodes.
//!
//! A failure prints its seed. `MUSTER_SEED` selects that seed, or a range of seeds.

#![allow(clippy::expect_used, clippy::print_stdout, reason = "tests")]

mod checks;
mod scenarios;
mod vote;
mod world;
