//! Reads the `/kv` state of a stopped node without changing it.

use std::path::Path;

use bytes::Bytes;
use muster_ring_core::Layout;

use super::history::times;
use super::{ApplyProgress, open_engine_read_only, to_apply_progress};
use crate::files::{OpenError, create_scratch_dir};
use crate::rows::{CONFIGURATION, LAYOUT, MEMBERSHIP};

/// What the state of a stopped node says about its cluster.
#[derive(Debug)]
pub struct StateSummary {
    /// How far the node has applied its log.
    pub progress: ApplyProgress,
    /// The encoded Raft membership.
    pub membership: Option<Bytes>,
    /// The names in the replicated configuration.
    pub setting_names: Vec<String>,
    /// The layout of the ring.
    pub layout: Layout,
    /// The wall-clock time of the last write, in seconds since 1970.
    pub last_write: Option<u64>,
}

impl StateSummary {
    pub(crate) fn read(state_dir: &Path) -> Result<Self, OpenError> {
        let scratch = create_scratch_dir()?;
        let (engine, applied) = open_engine_read_only(state_dir, scratch.path())?;
        let snapshot = engine.snapshot();
        let mut setting_names = Vec::new();
        for row in snapshot.scan_prefix(&[CONFIGURATION]) {
            setting_names.push(String::from_utf8_lossy(&row?.0[1..]).into_owned());
        }
        Ok(Self {
            progress: to_apply_progress(&applied),
            membership: engine.get(MEMBERSHIP)?,
            setting_names,
            layout: engine.get(LAYOUT)?.and_then(|row| postcard::from_bytes(&row).ok()).unwrap_or_default(),
            last_write: times::TimeLookup::default().find(&snapshot, u64::MAX).ok().flatten(),
        })
    }
}
