//! The processor time and memory of one member in a large cluster.

pub(crate) mod member;
pub(crate) mod process;
mod script;
mod world;
