//! The other nodes that this node knows, and how it finds them.

pub mod address;
pub(crate) mod address_check;
pub mod context;
pub mod discovery;
pub mod gossip;
pub mod incarnation;
pub mod member_list;
pub mod peer_keys;
pub(crate) mod route;
