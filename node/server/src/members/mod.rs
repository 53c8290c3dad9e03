//! The other nodes that this node knows, and how it finds them.

pub(crate) mod address;
pub(crate) mod address_check;
pub mod context;
pub(crate) mod discovery;
pub(crate) mod gossip;
pub(crate) mod incarnation;
pub mod peer_filter;
pub mod peer_keys;
pub(crate) mod route;
