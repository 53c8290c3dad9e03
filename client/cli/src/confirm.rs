//! Asks the user before a change that is hard to undo.

use std::io::{self, IsTerminal};

use crate::failure::{Failure, Status};
use crate::output;

/// Reads the answer to `question` from standard input. Unless it is yes, fails with the message `otherwise`.
pub(crate) fn ask(question: &str, otherwise: &str) -> Result<(), Failure> {
    output::print_to_stderr(&format!("{question} Type yes or no."));
    let answer = io::stdin().lines().next().transpose()?.unwrap_or_default();
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    let hint = if io::stdin().is_terminal() { "" } else { "; without a terminal, add --yes" };
    Err(Failure::new(Status::Failed, format!("{otherwise}{hint}")))
}
