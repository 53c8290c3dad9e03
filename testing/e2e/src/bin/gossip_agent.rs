//! Runs [`muster_e2e::gossip::agent`].

use clap::Parser;
use muster_e2e::gossip::agent::{self, Flags};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    agent::run(Flags::parse())
}
