//! Gauges, estimates and accusation counts for monitoring. The protocol does not depend on them.

pub(crate) mod accusations;
pub(crate) mod estimates;
pub(crate) mod report;
