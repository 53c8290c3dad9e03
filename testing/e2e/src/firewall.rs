//! Firewall rules of a simulated machine. `nft` drops packets and counts them, so that a test can prove that the fault
//! took effect.

use std::net::{Ipv4Addr, SocketAddrV4};

use crate::netns::Net;

const TABLE: &str = "torture";

/// The kind of traffic that a rule affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// All traffic.
    All,
    /// UDP, used by gossip.
    Datagrams,
    /// TCP, used by replication.
    Streams,
    /// Packets of more than 1,400 bytes.
    LargePackets,
    /// TCP to the default peer port.
    Calls,
    /// Connection requests to the default peer port.
    NewConnections,
}

impl Kind {
    fn rule(self) -> &'static str {
        match self {
            Self::All => "",
            Self::Datagrams => "meta l4proto udp",
            Self::Streams => "meta l4proto tcp",
            Self::LargePackets => "meta length > 1400",
            Self::Calls => "tcp dport 8051",
            Self::NewConnections => "tcp dport 8051 tcp flags & (syn | ack) == syn",
        }
    }
}

/// Silently drops packets that a machine receives from others.
///
/// # Errors
/// When `nft` or its kernel support is missing.
pub fn block_incoming(net: &Net, machine: usize, to: &[usize], kind: Kind) -> Result<(), String> {
    add(net, machine, "input", &format!("ip saddr {} {} counter drop", set(net, to), kind.rule()))
}

/// Silently drops packets that a machine sends to others.
///
/// # Errors
/// Same as [`block_incoming`].
pub fn block_outgoing(net: &Net, machine: usize, to: &[usize], kind: Kind) -> Result<(), String> {
    add(net, machine, "output", &format!("ip daddr {} {} counter drop", set(net, to), kind.rule()))
}

/// Drops this percentage of the packets that a machine receives from others.
///
/// # Errors
/// Same as [`block_incoming`].
pub fn lose(net: &Net, machine: usize, to: &[usize], percent: u8) -> Result<(), String> {
    let rule = format!("ip saddr {} numgen random mod 100 < {percent} counter drop", set(net, to));
    add(net, machine, "input", &rule)
}

/// Delivers every packet from a machine twice.
///
/// # Errors
/// Same as [`block_incoming`].
pub fn double(net: &Net, machine: usize) -> Result<(), String> {
    // Packets are duplicated when they are sent. A packet duplicated on arrival would pass this rule again and again.
    let rules = format!(
        "add table netdev {TABLE}; add chain netdev {TABLE} out {{ type filter hook egress device eth0 priority 0; }}; \
         add rule netdev {TABLE} out meta mark != 7 meta mark set 7 counter dup to eth0"
    );
    net.nft(machine, &rules).map(drop)
}

/// Silently drops all packets of the machine's current TCP connections to the others, as after the restart of a
/// firewall between them. New connections work. Returns the number of connections.
///
/// # Errors
/// Same as [`block_incoming`], or when `ss` is missing.
pub fn forget(net: &Net, machine: usize) -> Result<usize, String> {
    let streams = net.streams(machine)?;
    let end =
        |(own, other): &(SocketAddrV4, SocketAddrV4)| format!("{} . {} . {}", other.ip(), other.port(), own.port());
    let ends = streams.iter().map(end).collect::<Vec<_>>().join(", ");
    if !streams.is_empty() {
        add(net, machine, "input", &format!("ip saddr . tcp sport . tcp dport {{ {ends} }} counter drop"))?;
        add(net, machine, "output", &format!("ip daddr . tcp dport . tcp sport {{ {ends} }} counter drop"))?;
    }
    Ok(streams.len())
}

fn add(net: &Net, machine: usize, hook: &str, rule: &str) -> Result<(), String> {
    let rules = format!(
        "add table inet {TABLE}; add chain inet {TABLE} {hook} {{ type filter hook {hook} priority 0; }}; \
         add rule inet {TABLE} {hook} {rule}"
    );
    net.nft(machine, &rules).map(drop)
}

fn set(net: &Net, machines: &[usize]) -> String {
    let addresses: Vec<String> = machines.iter().map(|&machine| net.address(machine)).map(text).collect();
    format!("{{ {} }}", addresses.join(", "))
}

fn text(address: Ipv4Addr) -> String {
    address.to_string()
}

/// Counts the packets that a machine receives, by kind. Each kind has a name and an `nft` condition.
///
/// # Errors
/// Same as [`block_incoming`].
pub fn watch(net: &Net, machine: usize, kinds: &[(&str, &str)]) -> Result<(), String> {
    let mut rules = format!(
        "add table netdev {TABLE}; \
         add chain netdev {TABLE} watch {{ type filter hook ingress device eth0 priority 0; }}; "
    );
    for (name, condition) in kinds {
        rules += &format!(
            "add counter netdev {TABLE} {name}; add rule netdev {TABLE} watch {condition} counter name {name}; "
        );
    }
    net.nft(machine, &rules).map(drop)
}

/// Number of packets of a watched kind that a machine has received.
///
/// # Errors
/// When the kind is not being watched.
pub fn heard(net: &Net, machine: usize, name: &str) -> Result<u64, String> {
    let told = net.nft(machine, &format!("list counter netdev {TABLE} {name}"))?;
    let mut words = told.split_whitespace().skip_while(|word| *word != "packets");
    words.nth(1).and_then(|count| count.parse().ok()).ok_or(told)
}

/// Number of packets that the rules of a machine have matched so far.
pub fn matched_packets(net: &Net, machine: usize) -> u64 {
    let listed = net.nft(machine, "list ruleset").unwrap_or_default();
    let mut words = listed.split_whitespace();
    let mut sum = 0;
    while let Some(word) = words.next() {
        if word == "packets" {
            sum += words.next().and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
        }
    }
    sum
}

/// Removes all rules of a machine.
pub fn open(net: &Net, machine: usize) {
    for family in ["inet", "netdev"] {
        // The table may not exist.
        let _ = net.nft(machine, &format!("delete table {family} {TABLE}"));
    }
}
