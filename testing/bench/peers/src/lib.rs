//! Members that use other libraries. They report events in the same format as `gossip_agent` of `muster-e2e`, so that
//! all libraries are measured in the same way. Each event is a line on standard output: microseconds since 1970, the
//! event, the number of the member concerned, and its incarnation (always 0 here).

#![expect(clippy::print_stdout, reason = "the program reports events on standard output")]

use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Parser;

/// The protocol period of all compared libraries: Muster's preset `lan`, five times as fast.
pub const PERIOD: Duration = Duration::from_millis(200);

/// Arguments that the benchmark passes to each member.
#[derive(Debug, Parser)]
pub struct Flags {
    /// Address on which the member listens and is reached.
    #[arg(long)]
    pub bind: SocketAddr,
    /// Number of the member, from 0.
    #[arg(long)]
    pub number: usize,
    /// Address of a member to join.
    #[arg(long)]
    pub join: Vec<SocketAddr>,
    /// File for the incarnation. Unused, because these libraries do not store one.
    #[arg(long)]
    pub stamp: Option<String>,
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Prints an event.
pub fn tell(what: &str, whom: &str) {
    println!("{} {what} {whom} 0", now().as_micros());
}

/// A number that is higher at every start.
pub fn generation() -> u64 {
    u64::try_from(now().as_millis()).unwrap_or(u64::MAX)
}
