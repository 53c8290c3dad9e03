//! Muster's discovery service. It tracks which nodes exist and chooses the node that bootstraps a cluster. It only
//! gives hints, and makes no decisions about data.
//!
//! Start reading at [`bootstrap`] and [`registrations`], which hold the rules and do no I/O. [`store`] reads and writes
//! the files, [`registry`] ties them together, and [`http`] has the handlers.

pub mod address;
pub mod bootstrap;
pub mod flags;
#[cfg(test)]
mod fuzz;
pub mod http;
pub mod member;
pub mod registrations;
pub mod registry;
pub mod startup;
pub mod store;
