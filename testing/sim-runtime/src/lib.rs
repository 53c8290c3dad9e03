//! A simulated world for whole programs: machines with clocks and disks, and a network between them.
//!
//! Everything runs in one thread and in virtual time, without real sockets. All random numbers come from one seed.
//!
//! ```text
//! Simulation -- step: 1 ms --> network: delivers packets --> each machine runs until it is idle
//!     |                                                       (each has its own tokio runtime)
//!     +-- start, kill, power_off, fail_power_at_sync, pause, resume, move_clock
//!     +-- link(a, b): cut, delay, loss and duplication, for each direction
//!     +-- disturbances(a, b), sectors, slept, syncs: the effects of the faults
//! ```
//!
//! A program runs here if it uses the sockets of [`net`], [`wall_clock`], [`random`] and [`uuid()`], and tokio's time.
//! The same seed gives the same run. For this, tokio needs `--cfg tokio_unstable`; otherwise `select!` chooses its
//! branches with another random generator.
//!
//! Streams behave like TCP. Lost segments arrive later, in order. If a process is dead, its machine refuses connections
//! and resets existing ones. A machine without power is silent, and its peers give up after [`net::LOST`].

pub mod disk;
mod disturbances;
mod link;
mod machine;
pub mod net;
mod queue;
mod random;
mod simulation;
mod world;

pub use disturbances::Disturbances;
pub use link::{Filter, Link};
pub use random::{random, uuid};
pub use simulation::Simulation;
pub use world::{Millis, now, runs_next_release, wall_clock};
