//! The rule for commands that write, delete or grant: an empty prefix means all keys only with `--all`.
//!
//! An empty argument usually comes from an unset shell variable.

use crate::failure::{Failure, Status};

/// Fails unless `--all` is given exactly if the prefix is empty. `verb` says what the command does with the keys.
pub(crate) fn check_confirmed(is_empty: bool, has_all: bool, verb: &str) -> Result<(), Failure> {
    let message = match (is_empty, has_all) {
        (true, true) | (false, false) => return Ok(()),
        (true, false) => {
            format!("an empty prefix matches every key; nothing was changed\nAdd --all to {verb} every key.")
        }
        // Otherwise a script with `--prefix "$P" --all` would work until `P` is unset, and then reach every key.
        (false, true) => format!(
            "--all needs an empty prefix; nothing was changed\nLeave it out, or pass '' as the prefix to {verb} every key."
        ),
    };
    Err(Failure::new(Status::Usage, message))
}
