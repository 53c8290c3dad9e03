//! The background tasks that keep every record on its owners: anti-entropy, rebalancing, and changes to the layout.

pub(super) mod mover;
pub(super) mod planner;
pub(super) mod repairer;
