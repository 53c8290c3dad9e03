//! One direction between two machines.

use std::ops::RangeInclusive;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::disturbances::Disturbances;
use crate::world::Millis;

/// The longest delay on a good local network.
const GOOD: Millis = 2;

/// The faults and the delay of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    /// Drops all packets.
    pub cut: bool,
    /// Drops datagrams only.
    pub datagrams_cut: bool,
    /// Drops the segments of streams only.
    pub streams_cut: bool,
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
