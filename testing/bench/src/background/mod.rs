//! What the background work of a node does to its resources over hours.

pub(crate) mod soak;
