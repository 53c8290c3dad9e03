//! Keys and what clients do with them: reads, writes, transactions, and the history of changes.

pub mod event;
pub mod increment;
pub mod keys;
pub mod operation;
pub mod reading;
pub mod times;
pub mod transaction;
