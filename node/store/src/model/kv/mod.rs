//! Keys and what clients do with them: reads, writes, transactions, and the history of changes.

pub(crate) mod event;
pub(crate) mod increment;
pub mod keys;
pub(crate) mod operation;
pub(crate) mod reading;
pub mod times;
pub mod transaction;
