//! Checks the simulated clocks of the harness: they must change only the time of day.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::sync::mpsc::channel;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant, SystemTime};

use muster_e2e::clock::{Clock, Shift};
use muster_e2e::{Process, until};
use rustix::time::{ClockId, clock_gettime};

/// An offset of one year in either direction.
const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// 200 ms: the clock changes several dozen times meanwhile.
const WAIT: Duration = Duration::from_millis(200);
/// An additional 5 s for a busy machine.
const LATE: Duration = Duration::from_secs(5);
/// Set in the child process, which runs with the wrong clock.
const CHILD: &str = "MUSTER_CLOCKS_CHILD";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_simulated_clock_changes_no_timers() {
    if std::env::var_os(CHILD).is_some() {
        tokio::task::spawn_blocking(by_a_wrong_clock).await.unwrap();
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let clock = Clock::new(&folder.path().join("clock")).expect("this test needs faketime");
    let args = ["--exact", "a_simulated_clock_changes_no_timers", "--nocapture"];
    let process = Process::new("child", std::env::current_exe().unwrap(), args.map(str::to_owned));
    let mut process = clock.given_to(process.with_env(CHILD, "1"));
    process.spawn();
    let shifts = [Shift::Ahead(YEAR), Shift::NONE, Shift::Behind(YEAR), Shift::NONE];
    let mut next = shifts.iter().cycle();
    let ended = until(Duration::from_secs(60), async || {
        clock.set(*next.next().unwrap());
        process.exited()
    });
    let ended = ended.await.unwrap_or_else(|| panic!("it hangs:\n{}", process.run_log()));
    assert!(ended.success(), "{}", process.run_log());
}

/// The time according to the kernel, without any preloaded library.
fn kernel(clock: ClockId) -> Duration {
    let now = clock_gettime(clock);
    Duration::new(now.tv_sec.cast_unsigned(), u32::try_from(now.tv_nsec).unwrap())
}

fn by_a_wrong_clock() {
    let before = kernel(ClockId::Monotonic);
    let origin = Instant::now();
    let after = kernel(ClockId::Monotonic);
    let waits: [(&str, fn()); 5] = [
        ("thread", || std::thread::sleep(WAIT)),
        ("condition", || {
            let never = Condvar::new();
            let lock = Mutex::new(());
            drop(never.wait_timeout_while(lock.lock().unwrap(), WAIT, |()| true).unwrap());
        }),
        ("channel", || {
            let (_kept, receiver) = channel::<()>();
            receiver.recv_timeout(WAIT).unwrap_err();
        }),
        ("tokio", || runtime().block_on(async { tokio::time::sleep(WAIT).await })),
        ("a silent socket", || {
            runtime().block_on(async {
                let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
                tokio::time::timeout(WAIT, socket.recv(&mut [0; 1])).await.unwrap_err();
            });
        }),
    ];
    let mut ahead = 0;
    let mut behind = 0;
    let mut right = 0;
    for (what, wait) in waits {
        let since = kernel(ClockId::Monotonic);
        wait();
        let took = kernel(ClockId::Monotonic) - since;
        assert!((WAIT..WAIT + LATE).contains(&took), "{what} waited {took:?}");
    }
    let since = Instant::now();
    while ahead == 0 || behind == 0 || right == 0 {
        assert!(since.elapsed() < Duration::from_secs(30), "{ahead} ahead, {behind} behind, {right} right");
        let least = kernel(ClockId::Monotonic) - after;
        let told = origin.elapsed();
        let most = kernel(ClockId::Monotonic) - before;
        assert!((least..=most).contains(&told), "the monotonic clock shows {told:?}, expected {least:?} to {most:?}");
        let day = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        let truth = kernel(ClockId::Realtime);
        match day {
            _ if day > truth + YEAR / 2 => ahead += 1,
            _ if day + YEAR / 2 < truth => behind += 1,
            _ => right += 1,
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}
