//! One direction between two machines.

use std::ops::RangeInclusive;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::disturbances::Disturbances;
use crate::world::Millis;

/// The longest delay on a good local network.
const GOOD: Millis = 2;

/// The most bytes in a packet that passes [`Filter::LargePackets`].
const SMALL_PACKET: usize = 1_400;

/// Drops only some packets, as a firewall or a wrong MTU does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Filter {
    /// Drops packets of more than 1,400 bytes.
    LargePackets,
    /// Drops connection requests. Open connections keep working.
    NewConnections,
    /// Drops the packets of all connections that the sender opens or has opened.
    Calls,
}

/// A packet, as a [`Filter`] sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Packet {
    Syn,
    Segment { bytes: usize, is_from_dialler: bool },
    Datagram { bytes: usize },
}

impl Filter {
    pub(crate) fn drops(self, packet: Packet) -> bool {
        match (self, packet) {
            (Self::LargePackets, Packet::Segment { bytes, .. } | Packet::Datagram { bytes }) => bytes > SMALL_PACKET,
            (Self::NewConnections | Self::Calls, Packet::Syn) => true,
            (Self::Calls, Packet::Segment { is_from_dialler, .. }) => is_from_dialler,
            _ => false,
        }
    }
}

/// The faults and the delay of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    /// Drops all packets.
    pub cut: bool,
    /// Drops datagrams only.
    pub datagrams_cut: bool,
    /// Drops the segments of streams only.
    pub streams_cut: bool,
    /// Drops the packets that match.
    pub filter: Option<Filter>,
    /// The delay of each packet is random in this range.
    pub delay: RangeInclusive<Millis>,
    /// The bytes that each stream carries in a millisecond; `None`: no limit.
    pub stream_rate: Option<u64>,
    /// The share of packets that are lost, from 0 to 1.
    pub loss: f64,
    /// The share of datagrams that arrive twice, from 0 to 1.
    pub duplication: f64,
}

impl Default for Link {
    /// A good local network.
    fn default() -> Self {
        Self {
            cut: false,
            datagrams_cut: false,
            streams_cut: false,
            filter: None,
            delay: 1..=GOOD,
            stream_rate: None,
            loss: 0.0,
            duplication: 0.0,
        }
    }
}

impl Link {
    pub(crate) fn passes_datagram(&self, counts: &mut Disturbances, rng: &mut StdRng) -> bool {
        counts.datagrams_cut += u64::from(self.datagrams_cut);
        self.passes(self.datagrams_cut, counts, rng)
    }

    pub(crate) fn passes_segment(&self, counts: &mut Disturbances, rng: &mut StdRng) -> bool {
        counts.streams_cut += u64::from(self.streams_cut);
        self.passes(self.streams_cut, counts, rng)
    }

    fn passes(&self, is_kind_cut: bool, counts: &mut Disturbances, rng: &mut StdRng) -> bool {
        counts.cut += u64::from(self.cut);
        if self.cut || is_kind_cut {
            return false;
        }
        let lost = draw(self.loss, rng);
        counts.lost += u64::from(lost);
        !lost
    }

    pub(crate) fn duplicates(&self, counts: &mut Disturbances, rng: &mut StdRng) -> bool {
        let duplicated = draw(self.duplication, rng);
        counts.duplicated += u64::from(duplicated);
        duplicated
    }

    pub(crate) fn draw_delay(&self, counts: &mut Disturbances, rng: &mut StdRng) -> Millis {
        let delay = rng.random_range(self.delay.clone());
        counts.delayed += u64::from(delay > GOOD);
        delay
    }
}

/// Whether an event of this probability happens. Uses the generator only if the probability is not zero.
fn draw(probability: f64, rng: &mut StdRng) -> bool {
    probability > 0.0 && rng.random_bool(probability.min(1.0))
}
