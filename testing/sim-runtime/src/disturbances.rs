//! Counts what the network did to packets, so that a test can show that a fault had an effect.

use std::ops::{AddAssign, Sub};

/// The packets of one direction between two machines, since the run began. A segment that is sent again counts again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Disturbances {
    /// Packets dropped because the link was cut.
    pub cut: u64,
    /// Datagrams dropped because only datagrams were cut.
    pub datagrams_cut: u64,
    /// Segments dropped because only streams were cut.
    pub streams_cut: u64,
    /// Packets dropped by a filter.
    pub filtered: u64,
    /// Packets lost at random.
    pub lost: u64,
    /// Packets that took longer than on a good local network.
    pub delayed: u64,
    /// Datagrams that arrived twice.
    pub duplicated: u64,
}

impl AddAssign for Disturbances {
    fn add_assign(&mut self, more: Self) {
        self.cut += more.cut;
        self.datagrams_cut += more.datagrams_cut;
        self.streams_cut += more.streams_cut;
        self.filtered += more.filtered;
        self.lost += more.lost;
        self.delayed += more.delayed;
        self.duplicated += more.duplicated;
    }
}

impl Sub for Disturbances {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            cut: self.cut - before.cut,
            datagrams_cut: self.datagrams_cut - before.datagrams_cut,
            streams_cut: self.streams_cut - before.streams_cut,
            filtered: self.filtered - before.filtered,
            lost: self.lost - before.lost,
            delayed: self.delayed - before.delayed,
            duplicated: self.duplicated - before.duplicated,
        }
    }
}
