//! Commands that read and write keys, and their history.

pub(crate) mod del;
pub(crate) mod get;
pub(crate) mod history;
pub(crate) mod increment;
pub(crate) mod list;
pub(crate) mod put;
pub(crate) mod revert;
pub(crate) mod ring;
pub(crate) mod txn;
pub(crate) mod watch;
