//! Leaders die, networks break, clocks are wrong, and clients overload a node.

mod clocks;
mod distance;
mod failover;
mod half_open;
mod outage;
mod overload;
mod partition;
mod slow_link;
mod stalled_leader;
mod torture;
#[cfg(target_os = "linux")]
mod wire;
