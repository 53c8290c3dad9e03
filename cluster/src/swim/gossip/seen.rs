//! Detects duplicate broadcasts and packets by sequence number, with one sliding window per origin and boot number.

use std::collections::BTreeMap;

use uuid::Uuid;

/// The maximum number of broadcast origins that are tracked. Beyond that, the window of the least recently seen origin
/// is evicted.
const MAX_ORIGINS: usize = 4_096;

/// How many recent sequence numbers a window tracks. Older numbers are treated as already seen.
const WINDOW: u64 = 128;

#[derive(Debug, Clone, Copy)]
struct Window {
    highest: u64,
    /// Bit `i` is set when `highest - i` was seen.
    bits: u128,
    used: u64,
}

/// A duplicate detector, with one sliding window of sequence numbers per sender process.
#[derive(Debug)]
pub(crate) struct DuplicateFilter {
    windows: BTreeMap<(Uuid, u64), Window>,
    uses: u64,
    origins: usize,
}

impl Default for DuplicateFilter {
    fn default() -> Self {
        Self::with_max_origins(MAX_ORIGINS)
    }
}

impl DuplicateFilter {
    /// Creates a detector that keeps at most `origins` windows.
    pub(crate) const fn with_max_origins(origins: usize) -> Self {
        Self { windows: BTreeMap::new(), uses: 0, origins }
    }

    /// Marks a sequence number as seen. Returns whether it is new.
    pub(crate) fn insert(&mut self, origin: Uuid, boot: u64, seq: u64) -> bool {
        self.uses += 1;
        let used = self.uses;
        let Some(window) = self.windows.get_mut(&(origin, boot)) else {
            if self.windows.len() >= self.origins {
                let unused = self.windows.iter().min_by_key(|(_, window)| window.used).map(|(id, _)| *id);
                unused.and_then(|id| self.windows.remove(&id));
            }
            self.windows.insert((origin, boot), Window { highest: seq, bits: 1, used });
            return true;
        };
        window.used = used;
        if seq > window.highest {
            let by = seq - window.highest;
            window.bits = if by >= WINDOW { 1 } else { (window.bits << by) | 1 };
            window.highest = seq;
            return true;
        }
        let back = window.highest - seq;
        if back >= WINDOW || window.bits & (1 << back) != 0 {
            return false;
        }
        window.bits |= 1 << back;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Within the window, it behaves like a set.
        #[test]
        fn behaves_like_a_set(seqs in prop::collection::vec(0..WINDOW, 0..300)) {
            let mut seen = DuplicateFilter::default();
            let mut set = BTreeSet::new();
            for seq in seqs {
                prop_assert_eq!(seen.insert(Uuid::from_u128(1), 1, seq), set.insert(seq));
            }
        }

        #[test]
        fn any_number_is_seen_afterwards(seqs in prop::collection::vec(any::<(u64, bool)>(), 0..50)) {
            let mut seen = DuplicateFilter::default();
            for (seq, boot) in seqs {
                seen.insert(Uuid::from_u128(1), u64::from(boot), seq);
                prop_assert!(!seen.insert(Uuid::from_u128(1), u64::from(boot), seq));
            }
        }
    }

    #[test]
    fn origins_are_bounded() {
        let mut seen = DuplicateFilter::default();
        for id in 1..=(MAX_ORIGINS as u128 + 10) {
            assert!(seen.insert(Uuid::from_u128(id), 1, 1));
        }
        assert_eq!(seen.windows.len(), MAX_ORIGINS);
    }
}
