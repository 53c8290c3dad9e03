//! The operations that test clients perform, and the history of what they saw. The torture runs these clients against
//! real processes, and the simulation against simulated nodes. Both pass a [`record::Record`] to the checkers.

pub mod control;
pub mod coordination;
pub mod impatient;
pub mod operation;
pub mod record;
pub mod ring;
pub mod script;
