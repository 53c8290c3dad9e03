//! The identity of this node, the other nodes that it knows, and how it joins its cluster.

pub mod address;
pub mod context;
pub mod discovery;
pub mod gossip;
pub mod identity;
pub mod member_list;
pub mod peer_keys;
pub mod quarantine;
pub mod restored;
pub(crate) mod route;
