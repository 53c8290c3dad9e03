//! What applications see: keys, watches, locks, the ring and the command line.

mod addresses;
mod cache;
mod checks;
mod cli;
mod configuration;
mod contexts;
mod coordination;
mod guesses;
mod limits;
mod overwrites;
mod own_writes;
mod pages;
mod parents;
mod reads;
mod registration;
mod renewals;
pub(crate) mod ring;
mod round_trips;
mod semaphore;
mod sources;
mod undo;
mod versions;
mod writes;
