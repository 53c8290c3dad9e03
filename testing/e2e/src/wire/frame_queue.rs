//! One direction of a faulty cable. Decides the fate of each frame from a seed, without sockets or clocks.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::frame::{Parts, flip};

/// At most 16,384 frames wait: more than a machine sends during the longest delay. When the queue is full, further
/// frames are lost, as in a switch.
const WAITING: usize = 16_384;

/// The faults of a cable.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// Range of the random delay of each frame. Empty for no delay.
    pub delay: Range<Duration>,
    /// Whether frames with a shorter delay overtake others. Otherwise the order is kept.
    pub overtaking: bool,
    /// Bit flips.
    pub flips: Option<Flips>,
}

/// Bit flips, at most one per frame.
#[derive(Debug, Clone, Copy)]
pub struct Flips {
    /// Flips a bit in one of this many eligible frames.
    pub one_in: u32,
    /// Which bits flip.
    pub kind: Flip,
    /// Frames from or to this address are never changed.
    pub spared: Ipv4Addr,
}

/// Which bit flips.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flip {
    /// Any bit of the packet. Its checksum becomes invalid, as with a bad cable.
    Noticed,
    /// A bit of the payload, with a corrected checksum, as with a bad network card or switch.
    Unnoticed,
}

/// Counters of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// Forwarded frames.
    pub left: u64,
    /// Delayed frames among them.
    pub delayed: u64,
    /// Sum of all delays.
    pub delays: Duration,
    /// Frames that were overtaken by a later one.
    pub overtaken: u64,
    /// Frames with a flipped bit.
    pub flipped: u64,
    /// Frames lost because the queue was full.
    pub lost: u64,
}

impl std::ops::Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            left: self.left + other.left,
            delayed: self.delayed + other.delayed,
            delays: self.delays + other.delays,
            overtaken: self.overtaken + other.overtaken,
            flipped: self.flipped + other.flipped,
            lost: self.lost + other.lost,
        }
    }
}

/// One direction of a cable.
#[derive(Debug)]
pub struct FrameQueue {
    faults: Faults,
    rng: StdRng,
    waiting: BinaryHeap<Reverse<Held>>,
    entered: u64,
    /// When the most recently received frame is due.
    last_due: Duration,
    /// One more than the highest number of a forwarded frame.
    last_left: u64,
    counts: Counts,
}

/// A waiting frame. Frames leave in the derived order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Held {
    due: Duration,
    number: u64,
    since: Duration,
    frame: Vec<u8>,
}

impl FrameQueue {
    /// An empty queue.
    pub fn new(faults: Faults, seed: u64) -> Self {
        Self {
            faults,
            rng: StdRng::seed_from_u64(seed),
            waiting: BinaryHeap::new(),
            entered: 0,
            last_due: Duration::ZERO,
            last_left: 0,
            counts: Counts::default(),
        }
    }

    /// Adds a received frame.
    pub fn enter(&mut self, now: Duration, mut frame: Vec<u8>) {
        if self.waiting.len() >= WAITING {
            self.counts.lost += 1;
            return;
        }
        if let Some(parts) = Parts::of(&frame) {
            parts.complete_checksum(&mut frame);
            self.may_flip(&parts, &mut frame);
        }
        let range = self.faults.delay.clone();
        let delay = if range.is_empty() { range.start } else { self.rng.random_range(range) };
        let due = if self.faults.overtaking { now + delay } else { (now + delay).max(self.last_due) };
        self.last_due = due;
        self.waiting.push(Reverse(Held { due, number: self.entered, since: now, frame }));
        self.entered += 1;
    }

    fn may_flip(&mut self, parts: &Parts, frame: &mut [u8]) {
        let Some(flips) = self.faults.flips else { return };
        let bits = match flips.kind {
            Flip::Noticed => parts.bits(),
            Flip::Unnoticed => parts.payload_bits(),
        };
        if [parts.from, parts.to].contains(&flips.spared) || bits.is_empty() {
            return;
        }
        if !self.rng.random_ratio(1, flips.one_in) {
            return;
        }
        flip(frame, self.rng.random_range(bits));
        if flips.kind == Flip::Unnoticed {
            parts.complete_checksum(frame);
        }
        self.counts.flipped += 1;
    }

    /// When the next frame is due.
    pub fn next_due(&self) -> Option<Duration> {
        self.waiting.peek().map(|Reverse(held)| held.due)
    }

    /// Takes the next frame if it is due.
    pub fn leave(&mut self, now: Duration) -> Option<Vec<u8>> {
        if self.next_due()? > now {
            return None;
        }
        let Reverse(held) = self.waiting.pop()?;
        self.counts.left += 1;
        if !self.faults.delay.end.is_zero() {
            self.counts.delayed += 1;
            self.counts.delays += now.saturating_sub(held.since);
        }
        self.counts.overtaken += u64::from(held.number < self.last_left);
        self.last_left = self.last_left.max(held.number + 1);
        Some(held.frame)
    }

    /// The counters so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::tests::datagram;
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn text(frame: &[u8]) -> u32 {
        u32::from_be_bytes(*frame.last_chunk().unwrap())
    }

    /// Sends a thousand datagrams, one per millisecond. Returns the forwarded frames with the millisecond in which each
    /// left.
    fn pass(faults: &Faults, seed: u64) -> (Vec<(u64, Vec<u8>)>, Counts) {
        let mut frame_queue = FrameQueue::new(faults.clone(), seed);
        let mut left = Vec::new();
        for now in 0..2_000_u32 {
            if now < 1_000 {
                frame_queue.enter(MS * now, datagram(1, 2, &now.to_be_bytes()));
            }
            while let Some(frame) = frame_queue.leave(MS * now) {
                left.push((u64::from(now), frame));
            }
        }
        (left, frame_queue.counts())
    }

    fn right(number: u32) -> Vec<u8> {
        let mut frame = datagram(1, 2, &number.to_be_bytes());
        Parts::of(&frame).unwrap().complete_checksum(&mut frame);
        frame
    }

    #[test]
    fn without_faults_frames_leave_at_once_with_valid_checksums() {
        let (left, counts) = pass(&Faults::default(), 1);
        let expected: Vec<_> = (0..1_000).map(|now| (u64::from(now), right(now))).collect();
        assert_eq!(left, expected);
        assert_eq!(counts, Counts { left: 1_000, ..Counts::default() });
    }

    #[test]
    fn delayed_frames_keep_their_order_and_delay_limits() {
        let faults = Faults { delay: 20 * MS..80 * MS, ..Faults::default() };
        let (left, counts) = pass(&faults, 2);
        assert_eq!(left.len(), 1_000);
        for (number, (at, frame)) in (0..).zip(&left) {
            assert_eq!(text(frame), number);
            assert!((20..=80).contains(&(at - u64::from(number))), "{number} at {at}");
        }
        assert_eq!((counts.delayed, counts.overtaken), (1_000, 0));
        assert!(counts.delays >= 20 * MS * 1_000, "{counts:?}");
        assert_eq!(pass(&faults, 2).0, left, "the same seed gives the same result");
        assert_ne!(pass(&faults, 3).0, left);
    }

    #[test]
    fn frames_overtake_if_allowed() {
        let faults = Faults { delay: MS..30 * MS, overtaking: true, flips: None };
        let (left, counts) = pass(&faults, 4);
        let mut numbers: Vec<u32> = left.iter().map(|(_, frame)| text(frame)).collect();
        let mut highest = 0;
        let behind = numbers.iter().filter(|number| {
            let behind = **number < highest;
            highest = highest.max(**number);
            behind
        });
        assert_eq!(behind.count() as u64, counts.overtaken);
        assert!(counts.overtaken > 300, "{counts:?}");
        numbers.sort_unstable();
        assert_eq!(numbers, (0..1_000).collect::<Vec<_>>(), "no frame is lost or duplicated");
    }

    #[test]
    fn one_bit_flips_in_the_configured_share_of_frames() {
        for kind in [Flip::Noticed, Flip::Unnoticed] {
            let flips = Flips { one_in: 10, kind, spared: Ipv4Addr::LOCALHOST };
            let (left, counts) = pass(&Faults { flips: Some(flips), ..Faults::default() }, 5);
            let mut hit = 0;
            for (number, (_, frame)) in (0..).zip(&left) {
                let before = right(number);
                let mut again = frame.clone();
                if let Some(parts) = Parts::of(frame) {
                    parts.complete_checksum(&mut again);
                }
                let different = |from: usize| -> u32 {
                    before.iter().zip(frame).skip(from).map(|(before, now)| (before ^ now).count_ones()).sum()
                };
                hit += u64::from(*frame != before);
                match kind {
                    Flip::Noticed => assert!(different(0) <= 1),
                    Flip::Unnoticed => assert!(different(42) <= 1 && again == *frame, "the checksum is valid"),
                }
            }
            assert_eq!(hit, counts.flipped);
            assert!((50..200).contains(&hit), "{hit} of 1,000");
        }
    }

    #[test]
    fn frames_of_the_spared_address_are_never_changed() {
        for spared in [Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(10, 0, 0, 2)] {
            let flips = Flips { one_in: 1, kind: Flip::Unnoticed, spared };
            assert_eq!(pass(&Faults { flips: Some(flips), ..Faults::default() }, 6).1.flipped, 0);
        }
    }

    #[test]
    fn frames_beyond_the_queue_limit_are_lost_and_counted() {
        let mut frame_queue = FrameQueue::new(Faults { delay: MS..2 * MS, ..Faults::default() }, 7);
        (0..WAITING + 3).for_each(|_| frame_queue.enter(Duration::ZERO, vec![0; 60]));
        assert_eq!(frame_queue.counts().lost, 3);
    }
}
