//! A host: its disk, its clocks and its process.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::network::nanos;
use super::slices::{Hold, Slices};
use crate::keyring::Keyring;
use crate::swim::{HlcTimestamp, Input, Output, Swim};
use crate::time::{Mono, Now, Wall};

/// The correct wall clock at the start of a run, in milliseconds since the Unix epoch.
pub const EPOCH_MS: u64 = 1_800_000_000_000;

/// Datagrams that fit into a socket's buffer. This is the default of Linux for the typical packets of this protocol.
pub(super) const SOCKET: usize = 256;

/// The two clocks of a host.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    /// How far the wall clock is ahead.
    pub ahead_ms: i64,
    /// The speed error of both clocks in millionths. Quartz clocks are within 100, and -500,000 is half speed.
    ppm: i64,
    /// When the speed last changed, by the correct clock and by this one, in nanoseconds.
    since: (u64, u64),
}

impl Clock {
    /// The monotonic clock at this time.
    fn mono(&self, time: u64) -> u64 {
        let passed = time.saturating_sub(self.since.0);
        let extra = i128::from(passed) * i128::from(self.ppm) / 1_000_000;
        let read = i128::from(self.since.1) + i128::from(passed) + extra;
        u64::try_from(read).unwrap_or(0)
    }

    /// When the monotonic clock shows `mono`, up to two nanoseconds late.
    pub(super) fn when(&self, mono: Mono) -> u64 {
        let shown = nanos(mono.since_origin());
        if self.ppm == 0 {
            return shown.saturating_sub(self.since.1).saturating_add(self.since.0);
        }
        let wanted = i128::from(shown.saturating_sub(self.since.1));
        let passed = wanted * 1_000_000 / i128::from(1_000_000 + self.ppm) + 2;
        u64::try_from(passed).unwrap_or(u64::MAX).saturating_add(self.since.0)
    }

    /// Changes the speed, to between a tenth and ten times the correct one.
    pub(super) fn set_rate(&mut self, time: u64, ppm: i64) {
        self.since = (time, self.mono(time));
        self.ppm = ppm.clamp(-900_000, 9_000_000);
    }

    pub(super) fn now(&self, time: u64) -> Now {
        let mono = self.mono(time);
        let wall = (EPOCH_MS + mono / 1_000_000).saturating_add_signed(self.ahead_ms);
        Now { mono: Mono::new(Duration::from_nanos(mono)), wall: Wall::from_millis(wall) }
    }
}

/// A host.
#[derive(Debug)]
pub struct Host {
    /// The id of the member that runs here.
    pub id: Uuid,
    /// Its address. Changes take effect at the next start.
    pub address: SocketAddr,
    /// The metadata for its next start.
    pub metadata: Bytes,
    /// The keys for its next start. [`Sim::set_keys`](super::Sim::set_keys) also rekeys a running member.
    pub keys: Keyring,
    /// The timestamp on its disk.
    pub disk: HlcTimestamp,
    /// The timestamp that was on its disk before, for rollbacks.
    pub previous_disk: HlcTimestamp,
    /// The member, if the host is up.
    pub swim: Option<Swim>,
    /// The number of starts. Packets for an earlier process are lost.
    pub starts: u64,
    /// Whether the member left the cluster.
    pub left: bool,
    /// Its clocks.
    pub clock: Clock,
    /// When its next timer expires, in nanoseconds.
    pub(super) wake: u64,
    pub(super) hold: Hold,
    /// A timer expired while the process was suspended.
    pub(super) overslept: bool,
    /// Inputs that wait for the process, and how many of them are datagrams.
    pub(super) inbox: VecDeque<Input>,
    pub(super) unread: usize,
    /// Delayed outputs.
    pub(super) outbox: Vec<Output>,
    pub(super) slices: Option<Slices>,
    /// Counts changes of the schedule. Events of an earlier schedule are stale.
    pub(super) plan: u64,
}

impl Host {
    pub(super) fn new(id: Uuid, address: SocketAddr) -> Self {
        Self {
            id,
            address,
            metadata: Bytes::new(),
            keys: Keyring::default(),
            disk: HlcTimestamp::ZERO,
            previous_disk: HlcTimestamp::ZERO,
            swim: None,
            starts: 0,
            left: false,
            clock: Clock::default(),
            wake: u64::MAX,
            hold: Hold::None,
            overslept: false,
            inbox: VecDeque::new(),
            unread: 0,
            outbox: Vec::new(),
            slices: None,
            plan: 0,
        }
    }

    /// Whether there is a process, even if it is suspended.
    #[must_use]
    pub const fn is_up(&self) -> bool {
        self.swim.is_some()
    }

    /// The timestamp of the running member, or zero.
    #[must_use]
    pub fn timestamp(&self) -> HlcTimestamp {
        let own = self.swim.as_ref().and_then(|swim| swim.member(self.id));
        own.map_or(HlcTimestamp::ZERO, |own| own.incarnation)
    }

    /// Ends the process.
    pub(super) fn end(&mut self) {
        self.swim = None;
        self.wake = u64::MAX;
        self.hold = Hold::None;
        self.overslept = false;
        self.inbox.clear();
        self.unread = 0;
        self.outbox.clear();
        self.slices = None;
        self.plan += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn a_clock_with_wrong_speed_rises_and_wakes_in_time() {
        for ppm in [-900_000, -200, 0, 37, 100_000, 9_000_000] {
            let mut clock = Clock::default();
            clock.set_rate(3 * SECOND, ppm);
            let mut last = clock.now(3 * SECOND).mono;
            assert_eq!(last, Mono::new(Duration::from_secs(3)), "the clock jumped");
            for step in 1..1_000 {
                let now = clock.now(3 * SECOND + step * 7_777_777).mono;
                assert!(now > last);
                last = now;
            }
            let alarm = last + Duration::from_millis(1_234);
            let at = clock.when(alarm);
            assert!(clock.now(at).mono >= alarm, "{ppm}: woken too early");
            assert!(clock.now(at.saturating_sub(40)).mono < alarm, "{ppm}: woken too late");
        }
    }
}
