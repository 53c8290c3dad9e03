//! A machine with its sockets, clock, disk and random generator.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;

use crate::disk::Disk;
use crate::net::{listener, udp};
use crate::world::Millis;

/// The first port that the system chooses.
const EPHEMERAL: u16 = 40_000;

#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) ip: IpAddr,
    /// Without power, it neither sends nor receives.
    pub(crate) powered: bool,
    /// The time on its clock at the beginning of the run, since 1970.
    pub(crate) clock: Duration,
    /// See [`crate::runs_next_release`].
    pub(crate) runs_next_release: bool,
    pub(crate) rng: StdRng,
    pub(crate) disk: Disk,
    /// How long its processes were paused in total.
    pub(crate) slept: Millis,
    pub(crate) datagrams: BTreeMap<u16, Arc<udp::Bound>>,
    pub(crate) listeners: BTreeMap<u16, Arc<listener::Bound>>,
    next_port: u16,
}

impl Machine {
    pub(crate) fn new(ip: IpAddr, clock: Duration, rng: StdRng) -> Self {
        let datagrams = BTreeMap::new();
        let listeners = BTreeMap::new();
        let disk = Disk::default();
        Self {
            ip,
            powered: true,
            clock,
            runs_next_release: false,
            rng,
            disk,
            slept: 0,
            datagrams,
            listeners,
            next_port: EPHEMERAL,
        }
    }

    /// Returns an unused port. The same port comes again only after all others.
    pub(crate) fn free_port(&mut self) -> u16 {
        loop {
            let port = self.next_port;
            self.next_port = self.next_port.checked_add(1).unwrap_or(EPHEMERAL);
            if !self.datagrams.contains_key(&port) && !self.listeners.contains_key(&port) {
                return port;
            }
        }
    }
}
