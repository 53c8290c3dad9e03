//! The sizes, keys and values that a seed determines.

use bytes::Bytes;
use rand::distr::Alphanumeric;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The prefix of all keys.
pub(super) const PREFIX: &str = "data/";
/// Each key has this character once, and nothing else has it. So it counts the keys in any text output.
const MARKER: char = '~';
/// Values are slices of this much text, which is too long for a store to compress its repetitions.
const TEXT_BYTES: usize = 2 << 20;

pub(super) struct Data {
    /// An odd number. Multiplying by it maps different numbers to different numbers, in another order.
    multiplier: u64,
    growth: f64,
    text: Bytes,
}

impl Data {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let (multiplier, growth) = (rng.random::<u64>() | 1, rng.random_range(1.0..1.2));
        Self { multiplier, growth, text: rng.sample_iter(Alphanumeric).take(TEXT_BYTES).collect() }
    }

    /// Returns up to a fifth more than `size`, so that no store is tuned to one round number.
    pub(super) fn draw_size(&self, size: u64) -> u64 {
        (size as f64 * self.growth) as u64
    }

    /// Returns the prefix of the ten keys from `10 * number` on.
    pub(super) fn directory(&self, number: u64) -> String {
        format!("{PREFIX}{:016x}/", number.wrapping_mul(self.multiplier))
    }

    pub(super) fn key(&self, number: u64) -> String {
        format!("{}{MARKER}{}", self.directory(number / 10), number % 10)
    }

    /// Returns the choice with this number among `0..choices`.
    pub(super) fn choose(&self, number: u64, choices: u64) -> u64 {
        (number.wrapping_mul(self.multiplier) >> 24) % choices
    }

    /// Returns letters and digits, which every interface takes as they are.
    pub(super) fn value(&self, number: u64, bytes: u64) -> Bytes {
        let start = self.choose(number, TEXT_BYTES as u64 - bytes) as usize;
        self.text.slice(start..start + bytes as usize)
    }
}

pub(super) fn count_keys(output: impl AsRef<[u8]>) -> u64 {
    output.as_ref().iter().filter(|byte| char::from(**byte) == MARKER).count() as u64
}
