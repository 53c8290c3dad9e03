//! Faults of random runs.

use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;

use super::{Latency, Sim, Slices, Watch};
use crate::swim::Input;

/// A fault, or an application request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// Datagrams are lost.
    Loss,
    /// Datagrams arrive twice or in another order.
    Disorder,
    /// A partition into two or three groups.
    Groups,
    /// Some links are cut in one direction.
    OneWay,
    /// Some links carry streams, but no datagrams.
    Deaf,
    /// All links work again.
    Heal,
    /// A process is suspended until the next such fault or the end of the faults.
    Pause,
    /// A process runs in time slices.
    Slow,
    /// A wall clock jumps forward or back.
    Jump,
    /// The clocks of a host run at a wrong speed.
    Drift,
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
        Self::Disorder,
        Self::Groups,
        Self::OneWay,
        Self::Deaf,
        Self::Heal,
        Self::Pause,
        Self::Slow,
        Self::Jump,
        Self::Drift,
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

/// The first hosts are seeds, and do not move to other addresses.
pub(super) const SEEDS: usize = 2;

impl<W: Watch> Sim<W> {
    /// Injects a random fault. Returns `None` if there is no host that it could affect.
    pub fn random_fault(&mut self, chance: &mut Xoshiro256PlusPlus) -> Option<Fault> {
        let fault = *Fault::ALL.choose(chance)?;
        self.inflict(fault, chance).then_some(fault)
    }

    /// Injects a fault at a random host. Returns whether there is one that it could affect.
    fn inflict(&mut self, fault: Fault, chance: &mut Xoshiro256PlusPlus) -> bool {
        let all = self.len();
        let up = self.up();
        let down: Vec<usize> = (0..all).filter(|host| !self.host(*host).is_up()).collect();
        let up = up.choose(chance).copied();
        let down = down.choose(chance).copied();
        match fault {
            Fault::Loss => self.network.loss = chance.random_range(0.05..0.4),
            Fault::Disorder => {
                self.network.duplicates = chance.random_range(0.0..0.3);
                self.network.late = (chance.random_range(0.0..0.2), Duration::from_millis(chance.random_range(1..800)));
            }
            Fault::Groups => {
                let groups = chance.random_range(2..=3);
                for host in 0..all {
                    self.network.put_in_group(host, chance.random_range(0..groups));
                }
            }
            Fault::OneWay => self.some_pairs(chance, |network, a, b| network.cut_one_way(a, b)),
            Fault::Deaf => self.some_pairs(chance, |network, a, b| network.block_datagrams(a, b)),
            Fault::Heal => self.network.heal(),
            Fault::Pause => return self.pause_or_resume(up),
            Fault::Slow => {
                let Some(host) = up else { return false };
                let ms = Duration::from_millis;
                let slices = Slices {
                    run: Latency::Uniform(ms(1), ms(chance.random_range(2..200))),
                    wait: Latency::Uniform(ms(1), ms(chance.random_range(2..2_000))),
                    mute: chance.random_bool(0.3),
                    work: Duration::ZERO,
                };
                self.set_slices(host, Some(slices));
            }
            Fault::Jump => {
                self.host_mut(chance.random_range(0..all)).clock.ahead_ms += chance.random_range(-60_000..60_000)
            }
            Fault::Drift => self.set_clock_rate(chance.random_range(0..all), chance.random_range(-50_000..50_000)),
            Fault::Crash => {
                let Some(host) = up else { return false };
                self.crash(host);
            }
            Fault::Restart | Fault::RestartEmpty | Fault::RestartRolledBack | Fault::RestartElsewhere => {
                let Some(host) = down.filter(|host| fault != Fault::RestartElsewhere || *host >= SEEDS) else {
                    return false;
                };
                match fault {
                    Fault::RestartEmpty => self.lose_disk(host),
                    Fault::RestartRolledBack => self.roll_back_disk(host),
                    Fault::RestartElsewhere => {
                        // No other host has used this address.
                        let number = 1_000 * (host + 1) + usize::try_from(self.host(host).starts).unwrap_or(0);
                        self.host_mut(host).address = Self::address(u32::try_from(number).unwrap_or(u32::MAX));
                    }
                    _ => {}
                }
                self.start(host, Self::first_addresses());
            }
            Fault::Leave => return self.ask_someone(up, |_| Input::Leave),
            Fault::Metadata => return self.ask_someone(up, Input::Metadata),
            Fault::Broadcast => return self.ask_someone(up, Input::Broadcast),
        }
        true
    }

    /// The seeds of all hosts.
    pub(super) fn first_addresses() -> Vec<std::net::SocketAddr> {
        (1..).take(SEEDS).map(Self::address).collect()
    }

    fn some_pairs(&mut self, chance: &mut Xoshiro256PlusPlus, mut cut: impl FnMut(&mut super::Network, usize, usize)) {
        for _ in 0..chance.random_range(1..=self.len()) {
            let a = chance.random_range(0..self.len());
            let b = chance.random_range(0..self.len());
            if a != b {
                cut(&mut self.network, a, b);
            }
        }
    }

    fn pause_or_resume(&mut self, host: Option<usize>) -> bool {
        let Some(host) = host else { return false };
        if self.is_held(host) {
            self.resume(host);
        } else {
            self.pause(host);
        }
        true
    }

    fn ask_someone(&mut self, host: Option<usize>, what: impl FnOnce(Bytes) -> Input) -> bool {
        let Some(host) = host.filter(|host| !self.is_held(*host)) else { return false };
        let text = Bytes::from(format!("{:?} of host {host}", self.time()));
        // A leaving member refuses.
        self.ask(host, what(text)).is_ok()
    }
}
