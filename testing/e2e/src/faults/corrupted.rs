//! A bad cable: a bit flips in one of 5 to 100 packets between a machine and its peers, anywhere in the packet.
//! Evidence: packets with a flipped bit, and packets that the kernels at both ends discarded because of their
//! checksums.

use std::process::Command;
use std::time::Duration;

use rand::RngExt;

use super::{Injected, Injecting, hold_wire};
use crate::torture::World;
use crate::wire::{Faults, Flip, Flips};

pub(super) fn inject(world: &mut World, hold: Duration) -> Injecting<'_> {
    Box::pin(async move {
        let victim = world.victim().await?;
        let one_in = world.rng.random_range(5..100);
        let on = format!("{}, one packet in {one_in}", world.names(&[victim]));
        let before = noticed(world)?;
        let flips = Flips { one_in, kind: Flip::Noticed, spared: world.net.host() };
        let faults = Faults { flips: Some(flips), ..Faults::default() };
        let counts = hold_wire(world, victim, &faults, hold).await?.all();
        let noticed = noticed(world)? - before;
        let evidence = format!("{} of {} packets corrupted, {noticed} detected", counts.flipped, counts.left);
        let happened = counts.flipped > 0 && noticed > 0;
        happened
            .then_some(Injected { on, evidence })
            .ok_or_else(|| format!("{} packets corrupted, {noticed} detected", counts.flipped))
    })
}

/// Number of packets that the machines' kernels have discarded so far because of an invalid header or checksum.
fn noticed(world: &World) -> Result<u64, String> {
    world.all().into_iter().map(|machine| bad_packets(&world.net.namespace(machine))).sum()
}

fn bad_packets(namespace: &str) -> Result<u64, String> {
    let output = Command::new("ip").args(["netns", "exec", namespace, "cat", "/proc/net/snmp"]).output();
    let text = output.map_err(|error| error.to_string())?.stdout;
    let text = String::from_utf8_lossy(&text);
    let counters = [("Ip:", "InHdrErrors"), ("Tcp:", "InErrs"), ("Udp:", "InCsumErrors")];
    counters.into_iter().map(|(of, name)| counter(&text, of, name).ok_or_else(|| format!("no {of} {name}"))).sum()
}

/// Finds a counter. One line contains the names, the next line the values.
fn counter(text: &str, of: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with(of)).map(str::split_whitespace);
    let names = lines.next()?;
    let values = lines.next()?;
    names.zip(values).find_map(|(known, value)| (known == name).then(|| value.parse().ok())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_found_by_name() {
        let text = "Ip: Forwarding InHdrErrors\nIp: 1 7\nTcp: InSegs InErrs\nTcp: 2 9\n";
        assert_eq!(counter(text, "Ip:", "InHdrErrors"), Some(7));
        assert_eq!(counter(text, "Tcp:", "InErrs"), Some(9));
        assert_eq!(counter(text, "Tcp:", "InHdrErrors"), None);
        assert_eq!(counter(text, "Udp:", "InErrors"), None);
    }
}
