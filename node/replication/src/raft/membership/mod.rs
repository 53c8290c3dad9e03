//! Decides which nodes replicate and vote. `rules` computes the next change, `controller` applies it on the leader, and
//! `requests` handles an operator's requests.

pub(super) mod controller;
mod probation;
pub(super) mod requests;
mod rules;
#[cfg(test)]
mod tests;
