//! Measures wall-clock time together with the servers' processor time.

use std::time::{Duration, Instant};

use super::{Sample, Store};
use crate::machine::processor_time;

pub(crate) struct Stopwatch {
    pids: Vec<u32>,
    processor_time: Duration,
    began: Instant,
}

impl Stopwatch {
    pub(crate) fn start(store: &Store) -> Self {
        let pids = store.pids();
        Self { processor_time: processor_time(&pids), pids, began: Instant::now() }
    }

    /// Returns both times since the start.
    pub(crate) fn read(&self) -> Sample {
        let elapsed = Sample::time(self.began.elapsed());
        Sample { processor_millis: Some(self.processor_millis()), ..elapsed }
    }

    /// Returns the rate of this many operations since the start, and the processor time of one operation.
    pub(crate) fn read_rate(&self, operations: u64) -> Sample {
        let rate = Sample::of(operations as f64 / self.began.elapsed().as_secs_f64());
        Sample { processor_millis: Some(self.processor_millis() / operations as f64), ..rate }
    }

    pub(super) fn processor_millis(&self) -> f64 {
        (processor_time(&self.pids) - self.processor_time).as_secs_f64() * 1e3
    }
}
