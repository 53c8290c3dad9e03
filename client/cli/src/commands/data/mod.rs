//! Commands that read and write keys, and their history.

pub(crate) mod del;
pub(crate) mod get;
pub(crate) mod history;
pub(crate) mod increment;
pub(crate) mod list;
pub(crate) mod message;
pub(crate) mod past;
pub(crate) mod put;
pub(crate) mod revert;
pub(crate) mod ring;
pub(crate) mod txn;
pub(crate) mod watch;

use muster_client::api::Key;

/// If `key` looks as if it was meant as a prefix, returns that prefix for a suggested command.
fn quote_if_prefix(key: &Key) -> Option<String> {
    let key = key.as_bytes();
    let wildcards = key.iter().rev().take_while(|byte| **byte == b'*').count();
    (wildcards > 0 || key.ends_with(b"/")).then(|| crate::output::shell_quote(&key[..key.len() - wildcards]))
}
