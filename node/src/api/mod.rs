//! The client port. [`http`] serves Muster's API and [`etcd`] serves etcd's API. The other modules are shared by both.

mod activity;
mod admission;
mod audit;
mod complexity;
pub(crate) mod etcd;
mod gate;
pub(crate) mod http;
mod limits;
mod login;
mod observer;
mod port;
mod ring_queue;
mod security;
mod state;
mod throttle;
mod traffic;

pub use port::HttpPort;
pub(crate) use state::AppState;
