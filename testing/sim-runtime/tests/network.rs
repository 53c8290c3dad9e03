//! Tests of the simulated network, clocks and power.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_sim_runtime::net::{TcpListener, TcpStream, UdpSocket};
use muster_sim_runtime::{Simulation, wall_clock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};

const A: usize = 0;
const B: usize = 1;

fn at(machine: usize) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, machine as u8 + 1)), 7)
}

fn two(seed: u64) -> Simulation {
    let mut sim = Simulation::new(seed);
    sim.add(at(A).ip());
    sim.add(at(B).ip());
    sim
}

/// Messages from a program to the test.
#[derive(Debug, Clone, Default)]
struct Messages(Arc<Mutex<Vec<String>>>);

impl Messages {
    fn add(&self, what: impl Into<String>) {
        self.0.lock().unwrap().push(what.into());
    }

    fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

fn run_for(sim: &mut Simulation, time: u64) {
    (0..time).for_each(|_| sim.step());
}

/// Sends all received bytes back.
async fn echo() {
    let listener = TcpListener::bind(at(B)).await.unwrap();
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        tokio::spawn(async move {
            let (mut reader, mut writer) = stream.into_split();
            let _: Result<_, _> = tokio::io::copy(&mut reader, &mut writer).await;
        });
    }
}

/// Sends numbers to an echo server while 30 % of the packets are lost. Returns the trace and whether all came back.
fn echo_with_losses(seed: u64) -> (u64, usize) {
    let mut sim = two(seed);
    for (from, to) in [(A, B), (B, A)] {
        sim.link(from, to, |link| (link.loss, link.delay) = (0.3, 1..=30));
    }
    let received = Messages::default();
    let messages = received.clone();
    sim.start(B, echo);
    sim.start(A, || async move {
        let (mut reader, mut writer) = TcpStream::connect(at(B)).await.unwrap().into_split();
        tokio::spawn(async move {
            for number in 0..300u32 {
                writer.write_all(&number.to_le_bytes()).await.unwrap();
            }
        });
        for number in 0..300u32 {
            assert_eq!(reader.read_u32_le().await.unwrap(), number);
        }
        messages.add("all");
    });
    for _ in 0..100_000 {
        if received.all().is_empty() {
            sim.step();
        }
    }
    (sim.trace(), received.all().len())
}

#[test]
fn a_lossy_stream_stays_in_order_and_is_reproducible() {
    let (trace, done) = echo_with_losses(1);
    assert_eq!(done, 1);
    assert_eq!(echo_with_losses(1).0, trace);
    assert_ne!(echo_with_losses(2).0, trace);
}

#[test]
fn a_dead_process_refuses_but_a_dead_machine_is_silent() {
    for power_fails in [false, true] {
        let mut sim = two(3);
        let received = Messages::default();
        sim.start(B, echo);
        let messages = received.clone();
        sim.start(A, || async move {
            let (mut reader, mut writer) = TcpStream::connect(at(B)).await.unwrap().into_split();
            writer.write_all(b"x").await.unwrap();
            assert_eq!(reader.read_u8().await.unwrap(), b'x');
            sleep(Duration::from_millis(100)).await;
            let ended = tokio::time::timeout(Duration::from_secs(1), reader.read_u8()).await;
            messages.add(if ended.is_ok() { "ended" } else { "silent" });
            let connected = tokio::time::timeout(Duration::from_secs(1), TcpStream::connect(at(B))).await;
            let refused = matches!(connected, Ok(Err(ref error)) if error.kind() == io::ErrorKind::ConnectionRefused);
            messages.add(if refused { "refused" } else { "silent" });
            writer.write_all(b"y").await.unwrap();
            let lost = reader.read_u8().await.unwrap_err();
            messages.add(format!("{:?}", lost.kind()));
        });
        run_for(&mut sim, 50);
        if power_fails {
            sim.power_off(B)
        } else {
            sim.kill(B)
        }
        run_for(&mut sim, 60_000);
        let expected =
            if power_fails { ["silent", "silent", "ConnectionReset"] } else { ["ended", "refused", "UnexpectedEof"] };
        assert_eq!(received.all(), expected);
    }
}

#[test]
fn a_stream_continues_after_a_cut() {
    let mut sim = two(4);
    let received = Messages::default();
    sim.start(B, echo);
    let messages = received.clone();
    sim.start(A, || async move {
        let mut stream = TcpStream::connect(at(B)).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        stream.write_all(b"late").await.unwrap();
        let mut back = [0; 4];
        stream.read_exact(&mut back).await.unwrap();
        messages.add(String::from_utf8_lossy(&back));
    });
    run_for(&mut sim, 50);
    sim.link(A, B, |link| link.cut = true);
    run_for(&mut sim, 3_000);
    assert!(received.all().is_empty());
    sim.link(A, B, |link| link.cut = false);
    run_for(&mut sim, 6_000);
    assert_eq!(received.all(), ["late"]);
}

#[test]
fn datagrams_are_lost_duplicated_and_cut() {
    let mut sim = two(5);
    let received = Messages::default();
    let messages = received.clone();
    sim.start(B, || async move {
        let socket = UdpSocket::bind(at(B)).await.unwrap();
        let mut buffer = [0; 16];
        loop {
            let (length, from) = socket.recv_from(&mut buffer).await.unwrap();
            assert_eq!(from, at(A));
            messages.add(String::from_utf8_lossy(&buffer[..length]));
        }
    });
    sim.start(A, || async move {
        let socket = UdpSocket::bind(at(A)).await.unwrap();
        loop {
            socket.send_to(b"hello", at(B)).await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
    });
    run_for(&mut sim, 1_000);
    let whole = received.all().len();
    assert!((95..=100).contains(&whole), "{whole}");
    sim.link(A, B, |link| link.loss = 0.5);
    run_for(&mut sim, 1_000);
    let lossy = received.all().len() - whole;
    assert!((30..70).contains(&lossy), "{lossy}");
    sim.link(A, B, |link| (link.loss, link.duplication) = (0.0, 1.0));
    run_for(&mut sim, 1_000);
    let duplicated = received.all().len() - whole - lossy;
    assert!((190..=201).contains(&duplicated), "{duplicated}");
    sim.link(A, B, |link| link.datagrams_cut = true);
    run_for(&mut sim, 10);
    let cut = received.all().len();
    run_for(&mut sim, 1_000);
    assert_eq!(received.all().len(), cut);
}

#[test]
fn a_paused_process_sees_the_time_that_has_passed() {
    let mut sim = two(6);
    let received = Messages::default();
    let messages = received.clone();
    sim.start(A, || async move {
        let start = Instant::now();
        let wall = wall_clock();
        sleep(Duration::from_millis(100)).await;
        sleep(Duration::from_millis(100)).await;
        let passed = start.elapsed();
        let shown = wall_clock() - wall;
        messages.add(format!("{} {}", passed.as_millis() >= 5_000, shown >= Duration::from_secs(3_600)));
    });
    run_for(&mut sim, 50);
    sim.pause(A);
    run_for(&mut sim, 5_000);
    assert!(received.all().is_empty());
    sim.move_clock(A, 3_600_000);
    sim.resume(A);
    run_for(&mut sim, 200);
    assert_eq!(received.all(), ["true true"]);
}

#[test]
fn an_inspected_process_shows_virtual_time() {
    let mut sim = two(8);
    sim.start(A, std::future::pending);
    let before = sim.within(A, Instant::now);
    run_for(&mut sim, 50);
    std::thread::sleep(Duration::from_millis(60));
    assert_eq!(sim.within(A, || before.elapsed()), Duration::from_millis(50));
}

/// Sends a datagram when its task is dropped.
struct SendOnDrop(Arc<UdpSocket>, u8);

impl Drop for SendOnDrop {
    fn drop(&mut self) {
        self.0.try_send_to(&[self.1], at(B)).unwrap();
    }
}

fn send_while_dying(seed: u64) -> u64 {
    let mut sim = two(seed);
    sim.start(A, || async {
        let socket = Arc::new(UdpSocket::bind(at(A)).await.unwrap());
        for number in 0..8 {
            let sender = SendOnDrop(socket.clone(), number);
            tokio::spawn(async move {
                std::future::pending::<()>().await;
                drop(sender);
            });
        }
    });
    run_for(&mut sim, 3);
    sim.kill(A);
    run_for(&mut sim, 5);
    sim.trace()
}

#[test]
fn tasks_of_a_killed_process_end_in_a_fixed_order() {
    let first = send_while_dying(7);
    let other = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for _ in 0..3 {
        drop(other.spawn(async {}));
        assert_eq!(send_while_dying(7), first);
    }
}

#[test]
fn keep_alive_probes_notice_a_power_failure() {
    let mut sim = two(1);
    let received = Messages::default();
    let messages = received.clone();
    sim.start(B, echo);
    sim.start(A, || async move {
        let mut stream = TcpStream::connect(at(B)).await.unwrap();
        stream.read_u8().await.unwrap_err();
        messages.add("ended");
    });
    run_for(&mut sim, 100);
    sim.power_off(B);
    run_for(&mut sim, muster_sim_runtime::net::LOST - 100);
    assert!(received.all().is_empty());
    run_for(&mut sim, 200);
    assert_eq!(received.all(), ["ended"]);
}
