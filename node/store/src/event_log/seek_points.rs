//! Evenly spaced positions in a segment, so that a read can begin close to a revision or an address.
//!
//! The points are only a cache in memory. A segment learns them from the records that are written to it, and after a
//! restart from those that are read.

use super::EventLogPosition;
use super::record::parse_records_unchecked;
use crate::threads::Mutex;

/// How many points a segment of the usual size has. They take 4 KiB, and are about 16 KiB apart.
const POINTS_PER_SEGMENT: u64 = 256;

/// The known positions of records in one segment.
#[derive(Debug)]
pub(super) struct SeekPoints {
    spacing: u64,
    /// Sorted, with at most one point between two multiples of `spacing`.
    points: Mutex<Vec<EventLogPosition>>,
}

impl SeekPoints {
    pub(super) fn new(segment_bytes: u64) -> Self {
        Self { spacing: segment_bytes.div_ceil(POINTS_PER_SEGMENT), points: Mutex::default() }
    }

    /// Adds the missing points within `records`, which begin at `address` and must be intact.
    pub(super) fn learn_from(&self, mut address: u64, records: &[u8]) {
        let mut points = self.points.lock();
        let mut last_interval = None;
        for record in parse_records_unchecked(records) {
            let interval = address / self.spacing;
            // A record without a key only marks a restart of the history.
            if last_interval.replace(interval) != Some(interval)
                && !record.key.is_empty()
                && let Err(at) = points.binary_search_by_key(&interval, |point| point.address / self.spacing)
            {
                points.insert(at, EventLogPosition::of_event(record.at, address));
            }
            address += record.size() as u64;
        }
    }

    /// Returns the last point that satisfies `is_early`, which must hold for all points up to some address.
    pub(super) fn find_last(&self, is_early: impl Fn(&EventLogPosition) -> bool) -> Option<EventLogPosition> {
        let points = self.points.lock();
        points[..points.partition_point(is_early)].last().copied()
    }
}
