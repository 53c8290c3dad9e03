//! Tests the simulated faulty cable from both ends.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use muster_e2e::netns::Net;
use muster_e2e::wire::{Faults, Flip, Flips, Forwarded, Wire};
use nix::sched::{CloneFlags, setns};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const MS: Duration = Duration::from_millis(1);
/// Far longer than any step takes.
const SOON: Duration = Duration::from_secs(30);

fn net() -> Net {
    Net::new(2).expect("this test needs root and network namespaces")
}

/// Runs a function in the network namespace of a machine.
fn within<T: Send + 'static>(net: &Net, machine: usize, run: impl FnOnce() -> T + Send + 'static) -> T {
    let namespace = File::open(format!("/run/netns/{}", net.namespace(machine))).unwrap();
    let there = std::thread::spawn(move || {
        setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
        run()
    });
    there.join().unwrap()
}

/// UDP sockets on two machines. The second machine has the faulty cable.
struct Sockets {
    near: UdpSocket,
    far: UdpSocket,
}

impl Sockets {
    fn of(net: &Net) -> Self {
        let [near, far] = [0, 1].map(|machine| {
            let at = SocketAddr::from((net.address(machine), 0));
            let socket = within(net, machine, move || UdpSocket::bind(at)).unwrap();
            socket.set_read_timeout(Some(SOON)).unwrap();
            socket
        });
        near.connect(far.local_addr().unwrap()).unwrap();
        far.connect(near.local_addr().unwrap()).unwrap();
        let sockets = Self { near, far };
        // Let both machines resolve each other's MAC address now, so that no ARP packets interfere later.
        sockets.round_trip();
        sockets
    }

    fn round_trip(&self) -> Duration {
        let began = Instant::now();
        for (from, to) in [(&self.near, &self.far), (&self.far, &self.near)] {
            from.send(b"?").unwrap();
            assert_eq!(to.recv(&mut [0; 1]).unwrap(), 1);
        }
        began.elapsed()
    }

    /// Sends datagrams to the machine with the faulty cable. Returns those that arrived, in order, after a second of
    /// silence.
    fn say(&self, count: u32) -> Vec<Vec<u8>> {
        for number in 0..count {
            self.near.send(&text(number)).unwrap();
        }
        self.far.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let mut heard = Vec::new();
        let mut buffer = [0; 2_000];
        while let Ok(length) = self.far.recv(&mut buffer) {
            heard.push(buffer[..length].to_vec());
        }
        heard
    }
}

fn text(number: u32) -> Vec<u8> {
    number.to_be_bytes().repeat(64)
}

fn heal_wire(wire: Wire) -> Forwarded {
    let forwarded = wire.heal().unwrap();
    assert_eq!((forwarded.refused, forwarded.all().lost), (0, 0), "{forwarded:?}");
    forwarded
}

#[test]
#[ignore = "needs root"]
fn a_cable_delays_both_directions_until_it_is_restored() {
    let net = net();
    let sockets = Sockets::of(&net);
    let faults = Faults { delay: 100 * MS..120 * MS, ..Faults::default() };
    let wire = Wire::lay(&net, 1, &faults, 1).unwrap();
    for _ in 0..5 {
        assert!(sockets.round_trip() >= 200 * MS);
    }
    let forwarded = heal_wire(wire);
    assert!(forwarded.out.delayed >= 5 && forwarded.into.delayed >= 5, "{forwarded:?}");
    // On a busy machine, at least one of several round trips must be fast.
    assert!((0..20).any(|_| sockets.round_trip() < 200 * MS));
}

#[test]
#[ignore = "needs root"]
fn delayed_datagrams_keep_their_order_unless_overtaking() {
    let net = net();
    let sockets = Sockets::of(&net);
    let expected: Vec<_> = (0..150).map(text).collect();
    for overtaking in [false, true] {
        let faults = Faults { delay: MS..60 * MS, overtaking, flips: None };
        let wire = Wire::lay(&net, 1, &faults, 2).unwrap();
        let heard = sockets.say(150);
        let forwarded = heal_wire(wire);
        assert_eq!(heard != expected, overtaking);
        assert_eq!(heard.into_iter().collect::<BTreeSet<_>>(), expected.iter().cloned().collect());
        assert_eq!(forwarded.into.overtaken > 0, overtaking, "{forwarded:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn flipped_bits_arrive_only_with_a_valid_checksum() {
    let net = net();
    let sockets = Sockets::of(&net);
    let right: BTreeSet<_> = (0..150).map(text).collect();
    for kind in [Flip::Noticed, Flip::Unnoticed] {
        let flips = Some(Flips { one_in: 4, kind, spared: net.host() });
        let wire = Wire::lay(&net, 1, &Faults { flips, ..Faults::default() }, 3).unwrap();
        let heard = sockets.say(150);
        let flipped = heal_wire(wire).into.flipped;
        assert!(flipped > 10, "{flipped}");
        let wrong = heard.iter().filter(|text| !right.contains(*text)).count() as u64;
        match kind {
            Flip::Noticed => assert_eq!((wrong, heard.len() as u64), (0, 150 - flipped)),
            Flip::Unnoticed => assert_eq!((wrong, heard.len()), (flipped, 150)),
        }
    }
}

#[test]
#[ignore = "needs root"]
fn traffic_of_the_spared_address_is_unchanged() {
    let net = net();
    let far = within(&net, 1, {
        let at = SocketAddr::from((net.address(1), 0));
        move || UdpSocket::bind(at)
    });
    let near = UdpSocket::bind((net.host(), 0)).unwrap();
    let far = far.unwrap();
    let flips = Some(Flips { one_in: 1, kind: Flip::Unnoticed, spared: net.host() });
    let wire = Wire::lay(&net, 1, &Faults { flips, ..Faults::default() }, 4).unwrap();
    far.set_read_timeout(Some(SOON)).unwrap();
    for number in 0..20 {
        near.send_to(&text(number), far.local_addr().unwrap()).unwrap();
        let mut buffer = [0; 2_000];
        let length = far.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..length], text(number));
    }
    assert_eq!(heal_wire(wire).all().flipped, 0);
}

/// The kernel sends TCP data in large units without checksums. All of it must leave the cable as complete packets.
#[tokio::test]
#[ignore = "needs root"]
async fn a_long_stream_passes_the_cable_unchanged() {
    let net = net();
    let at = [0, 1].map(|machine| SocketAddr::from((net.address(machine), 0)));
    let listener = within(&net, 0, move || std::net::TcpListener::bind(at[0])).unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();
    let faults = Faults { delay: Duration::ZERO..2 * MS, ..Faults::default() };
    let wire = Wire::lay(&net, 1, &faults, 5).unwrap();
    let to = listener.local_addr().unwrap();
    let dialled = within(&net, 1, move || std::net::TcpStream::connect(to)).unwrap();
    dialled.set_nonblocking(true).unwrap();
    let mut near = TcpStream::from_std(dialled).unwrap();
    let mut far = listener.accept().await.unwrap().0;
    let sent: Vec<u8> = (0..4_000_000_u32).map(|at| (at ^ (at >> 9)) as u8).collect();
    for _ in ["out", "in"] {
        let mut heard = vec![0; sent.len()];
        let both = async { tokio::join!(near.write_all(&sent), far.read_exact(&mut heard)) };
        let (written, read) = tokio::time::timeout(SOON, both).await.expect("the transfer completes");
        written.unwrap();
        read.unwrap();
        assert!(heard == sent);
        std::mem::swap(&mut near, &mut far);
    }
    heal_wire(wire);
}
