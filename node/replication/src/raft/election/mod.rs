//! Decides when this node campaigns, when it grants its vote, and when it gives up the leadership.
//!
//! openraft's own election timer is off. `campaign` starts an election, `leader_lease` refuses votes while the leader
//! is alive, `transfer` passes the leadership on, and `check_quorum` and `step_down` end the term of a leader that
//! cannot commit writes.

pub(super) mod campaign;
pub(super) mod check_quorum;
mod dead_leader;
pub(super) mod leader_lease;
pub(super) mod step_down;
pub(super) mod tally;
pub(super) mod term_jump;
pub(super) mod transfer;
