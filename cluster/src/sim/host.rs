//! A host: its disk, its clocks and its process.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::network::duration_to_nanos;
use super::slices::{ProcessState, TimeSlices};
use crate::keyring::Keyring;
use crate::swim::{HlcTimestamp, Input, Output, Swim};
use crate::time::{Mono, Now, Wall};

/// The correct wall clock at the start of a run, in milliseconds since the Unix epoch.
pub const EPOCH_MS: u64 = 1_800_000_000_000;

/// How many datagrams fit into a socket's receive buffer. This matches the Linux default for this protocol's typical
/// packet size.
pub(super) const SOCKET_BUFFER_DATAGRAMS: usize = 256;

/// The monotonic clock and the wall clock of a simulated host.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    /// How far the wall clock is ahead of the correct time, in milliseconds.
    pub ahead_ms: i64,
    /// The drift of both clocks, in parts per million. Quartz clocks stay within 100, and -500,000 means half speed.
    ppm: i64,
    /// When the drift last changed, as a pair of the simulation time and this clock's reading, both in nanoseconds.
    since: (u64, u64),
}

impl Clock {
    /// Returns the reading of the monotonic clock at the simulation time `time`, in nanoseconds.
    fn monotonic_nanos_at(&self, time: u64) -> u64 {
        let passed = time.saturating_sub(self.since.0);
        let extra = i128::from(passed) * i128::from(self.ppm) / 1_000_000;
        let read = i128::from(self.since.1) + i128::from(passed) + extra;
        u64::try_from(read).unwrap_or(0)
    }

    /// Returns the simulation time at which the monotonic clock shows `mono`. The result may be up to two nanoseconds
    /// late.
    pub(super) fn to_simulation_time(self, mono: Mono) -> u64 {
        let shown = duration_to_nanos(mono.since_origin());
        if self.ppm == 0 {
            return shown.saturating_sub(self.since.1).saturating_add(self.since.0);
        }
        let wanted = i128::from(shown.saturating_sub(self.since.1));
        let passed = wanted * 1_000_000 / i128::from(1_000_000 + self.ppm) + 2;
        u64::try_from(passed).unwrap_or(u64::MAX).saturating_add(self.since.0)
    }

    /// Sets the drift in parts per million, clamped so that the clock runs at between a tenth and ten times the correct
    /// speed.
    pub(super) fn set_drift(&mut self, time: u64, ppm: i64) {
        self.since = (time, self.monotonic_nanos_at(time));
        self.ppm = ppm.clamp(-900_000, 9_000_000);
    }

    pub(super) fn reading_at(&self, time: u64) -> Now {
        let mono = self.monotonic_nanos_at(time);
        let wall = (EPOCH_MS + mono / 1_000_000).saturating_add_signed(self.ahead_ms);
        Now { mono: Mono::new(Duration::from_nanos(mono)), wall: Wall::from_millis(wall) }
    }
}

/// A simulated machine that runs at most one member.
#[derive(Debug)]
pub struct Host {
    /// The id of the member that runs here.
    pub id: Uuid,
    /// The member's address. A change takes effect at the next start.
    pub address: SocketAddr,
    /// The metadata that the member uses at its next start.
    pub metadata: Bytes,
    /// The keys that the member uses at its next start. [`Sim::set_keys`](super::Sim::set_keys) also rekeys a running
    /// member.
    pub keys: Keyring,
    /// The timestamp that is persisted on the host's disk.
    pub disk: HlcTimestamp,
    /// The previously persisted timestamp, which a disk rollback restores.
    pub previous_disk: HlcTimestamp,
    /// The member, if the host is up.
    pub swim: Option<Swim>,
    /// How often a process has been started on this host. Frames and disk completions for an earlier process are
    /// discarded.
    pub starts: u64,
    /// Whether the member left the cluster.
    pub left: bool,
    /// The host's clocks.
    pub clock: Clock,
    /// The simulation time at which the member's next timer expires, in nanoseconds.
    pub(super) next_wakeup: u64,
    pub(super) process_state: ProcessState,
    /// Whether a timer expired while the process was suspended or busy.
    pub(super) missed_timer: bool,
    /// The queued inputs that the process has not handled yet. The field `unread` counts the datagrams among them.
    pub(super) inbox: VecDeque<Input>,
    pub(super) unread: usize,
    /// The outputs that are held back while the simulation delays this process's packets.
    pub(super) outbox: Vec<Output>,
    pub(super) slices: Option<TimeSlices>,
    /// Incremented whenever the CPU schedule changes, so that events queued under an earlier schedule can be ignored.
    pub(super) schedule_generation: u64,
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
            next_wakeup: u64::MAX,
            process_state: ProcessState::Running,
            missed_timer: false,
            inbox: VecDeque::new(),
            unread: 0,
            outbox: Vec::new(),
            slices: None,
            schedule_generation: 0,
        }
    }

    /// Whether a process exists on this host, even a suspended process.
    #[must_use]
    pub const fn is_up(&self) -> bool {
        self.swim.is_some()
    }

    /// Returns the incarnation timestamp of the running member, or zero if there is none.
    #[must_use]
    pub fn incarnation_timestamp(&self) -> HlcTimestamp {
        let own = self.swim.as_ref().and_then(|swim| swim.member(self.id));
        own.map_or(HlcTimestamp::ZERO, |own| own.incarnation)
    }

    /// Ends the process.
    pub(super) fn terminate_process(&mut self) {
        self.swim = None;
        self.next_wakeup = u64::MAX;
        self.process_state = ProcessState::Running;
        self.missed_timer = false;
        self.inbox.clear();
        self.unread = 0;
        self.outbox.clear();
        self.slices = None;
        self.schedule_generation += 1;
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
            clock.set_drift(3 * SECOND, ppm);
            let mut last = clock.reading_at(3 * SECOND).mono;
            assert_eq!(last, Mono::new(Duration::from_secs(3)), "the clock jumped");
            for step in 1..1_000 {
                let now = clock.reading_at(3 * SECOND + step * 7_777_777).mono;
                assert!(now > last);
                last = now;
            }
            let alarm = last + Duration::from_millis(1_234);
            let at = clock.to_simulation_time(alarm);
            assert!(clock.reading_at(at).mono >= alarm, "{ppm}: woken too early");
            assert!(clock.reading_at(at.saturating_sub(40)).mono < alarm, "{ppm}: woken too late");
        }
    }
}
