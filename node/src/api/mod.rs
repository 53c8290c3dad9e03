//! The client port. [`http`] serves Muster's API, and [`etcd`] that of etcd. The other modules are for both.

mod activity;
mod admission;
mod complexity;
pub(crate) mod etcd;
mod gate;
mod guesses;
pub(crate) mod http;
mod limits;
mod login;
mod observer;
mod security;
mod state;
mod traffic;

pub(crate) use state::AppState;
