//! The identity of this node, the other nodes that it knows, and how it joins its cluster.

mod address;
pub mod context;
pub mod discovery;
pub mod gossip;
pub mod identity;
pub mod restored;
pub mod roster;
pub(crate) mod route;
mod secret;
pub mod set_aside;
