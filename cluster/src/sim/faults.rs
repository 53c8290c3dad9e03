//! The faults that randomized runs inject.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;

use super::{Latency, Sim, SimObserver, TimeSlices};
use crate::swim::Input;

/// A fault or an application request that a randomized run can inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// Datagrams are lost.
    Loss,
    /// Datagrams arrive twice or in another order.
    ReorderAndDuplicate,
    /// A partition into two or three groups.
    Partition,
    /// Some links are cut in one direction.
    OneWay,
    /// Some links carry streams, but no datagrams.
    BlockDatagrams,
    /// All links work again.
    Heal,
    /// A running process is suspended, or a suspended process is resumed.
    Pause,
    /// A process gets only short slices of CPU time, as on an overloaded machine.
    Slow,
    /// A wall clock jumps forward or back.
    ClockJump,
    /// The clocks of a host run at a wrong speed.
    ClockDrift,
    /// A process is killed.
    Crash,
    /// A process starts again.
    Restart,
    /// A process starts again with an empty disk.
    RestartEmpty,
    /// A process starts again with an older disk.
    RestartRolledBack,
    /// A process starts again at another address.
    RestartElsewhere,
    /// A member leaves.
    Leave,
    /// A member changes its metadata.
    Metadata,
    /// A member broadcasts.
    Broadcast,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 18] = [
        Self::Loss,
        Self::ReorderAndDuplicate,
        Self::Partition,
        Self::OneWay,
        Self::BlockDatagrams,
        Self::Heal,
        Self::Pause,
        Self::Slow,
        Self::ClockJump,
        Self::ClockDrift,
        Self::Crash,
        Self::Restart,
        Self::RestartEmpty,
        Self::RestartRolledBack,
        Self::RestartElsewhere,
        Self::Leave,
        Self::Metadata,
        Self::Broadcast,
    ];
}

/// The number of hosts that act as seeds. These are the first hosts, and they never change their addresses.
pub(super) const SEED_HOSTS: usize = 2;

impl<W: SimObserver> Sim<W> {
    /// Injects a random fault. Returns `None` if there is no host that it could affect.
    pub fn inject_random_fault(&mut self, chance: &mut Xoshiro256PlusPlus) -> Option<Fault> {
        let fault = *Fault::ALL.choose(chance)?;
        self.inject_fault(fault, chance).then_some(fault)
    }

    /// Injects a fault at a random host. Returns false if no host is in a state that the fault could affect.
    fn inject_fault(&mut self, fault: Fault, chance: &mut Xoshiro256PlusPlus) -> bool {
        let all = self.len();
        let up = self.running_hosts();
        let down: Vec<usize> = (0..all).filter(|host| !self.host(*host).is_up()).collect();
        let up = up.choose(chance).copied();
        let down = down.choose(chance).copied();
        match fault {
            Fault::Loss => self.network.loss = chance.random_range(0.05..0.4),
            Fault::ReorderAndDuplicate => {
                self.network.duplicates = chance.random_range(0.0..0.3);
                self.network.late = (chance.random_range(0.0..0.2), Duration::from_millis(chance.random_range(1..800)));
            }
            Fault::Partition => {
                let groups = chance.random_range(2..=3);
                for host in 0..all {
                    self.network.put_in_group(host, chance.random_range(0..groups));
                }
            }
            Fault::OneWay => self.break_random_links(chance, |network, a, b| network.cut_one_way(a, b)),
            Fault::BlockDatagrams => self.break_random_links(chance, |network, a, b| network.block_datagrams(a, b)),
            Fault::Heal => self.network.restore_links(),
            Fault::Pause => return self.toggle_pause(up),
            Fault::Slow => {
                let Some(host) = up else { return false };
                let ms = Duration::from_millis;
                let slices = TimeSlices {
                    run: Latency::Uniform(ms(1), ms(chance.random_range(2..200))),
                    wait: Latency::Uniform(ms(1), ms(chance.random_range(2..2_000))),
                    mute: chance.random_bool(0.3),
                    work: Duration::ZERO,
                };
                self.set_time_slices(host, Some(slices));
            }
            Fault::ClockJump => {
                self.host_mut(chance.random_range(0..all)).clock.ahead_ms += chance.random_range(-60_000..60_000)
            }
            Fault::ClockDrift => {
                self.set_clock_drift(chance.random_range(0..all), chance.random_range(-50_000..50_000))
            }
            Fault::Crash => {
                let Some(host) = up else { return false };
                self.crash(host);
            }
            Fault::Restart | Fault::RestartEmpty | Fault::RestartRolledBack | Fault::RestartElsewhere => {
                let Some(host) = down.filter(|host| fault != Fault::RestartElsewhere || *host >= SEED_HOSTS) else {
                    return false;
                };
                match fault {
                    Fault::RestartEmpty => self.lose_disk(host),
                    Fault::RestartRolledBack => self.roll_back_disk(host),
                    Fault::RestartElsewhere => {
                        // Derive a fresh address that no host has used before.
                        let number = 1_000 * (host + 1) + usize::try_from(self.host(host).starts).unwrap_or(0);
                        self.host_mut(host).address =
                            Self::address_for_number(u32::try_from(number).unwrap_or(u32::MAX));
                    }
                    _ => {}
                }
                self.start(host, Self::seed_addresses());
            }
            Fault::Leave => return self.submit_request_if_running(up, |_| Input::Leave),
            Fault::Metadata => return self.submit_request_if_running(up, Input::Metadata),
            Fault::Broadcast => return self.submit_request_if_running(up, Input::Broadcast),
        }
        true
    }

    /// Returns the seed addresses that every host is started with.
    pub(super) fn seed_addresses() -> Vec<std::net::SocketAddr> {
        (1..).take(SEED_HOSTS).map(Self::address_for_number).collect()
    }

    fn break_random_links(
        &mut self,
        chance: &mut Xoshiro256PlusPlus,
        mut cut: impl FnMut(&mut super::Network, usize, usize),
    ) {
        for _ in 0..chance.random_range(1..=self.len()) {
            let a = chance.random_range(0..self.len());
            let b = chance.random_range(0..self.len());
            if a != b {
                cut(&mut self.network, a, b);
            }
        }
    }

    fn toggle_pause(&mut self, host: Option<usize>) -> bool {
        let Some(host) = host else { return false };
        if self.is_stalled(host) {
            self.resume(host);
        } else {
            self.pause(host);
        }
        true
    }

    fn submit_request_if_running(&mut self, host: Option<usize>, what: impl FnOnce(Bytes) -> Input) -> bool {
        let Some(host) = host.filter(|host| !self.is_stalled(*host)) else { return false };
        let text = Bytes::from(format!("{:?} of host {host}", self.time()));
        // The request fails if the member is leaving, and then does not count as injected.
        self.submit_request(host, what(text)).is_ok()
    }
}
