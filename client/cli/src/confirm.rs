//! Asks the user before a change that is hard to undo.

use std::io::{self, IsTerminal};

use muster_client::Client;

use crate::failure::{Failure, Status};
use crate::node::format_short_id;
use crate::output;

/// Says which cluster `client` is about to change, and reads the answer to `question` from standard input. Unless it is
/// yes, fails with the message `otherwise`.
pub(crate) async fn ask(client: &Client, question: &str, otherwise: &str) -> Result<(), Failure> {
    let name = client.identity().await?.cluster_name;
    // Most clusters have the default name, so the id tells them apart.
    let id = client.cluster_id().map(|id| format!(" ({})", format_short_id(id))).unwrap_or_default();
    let place = match client.context() {
        Some(context) => format!("of the context {context}"),
        None => format!("at {}", client.endpoints().first().map_or("", String::as_str)),
    };
    output::print_to_stderr(&format!("This is the cluster {name}{id} {place}.\n{question} Type yes or no."));
    let answer = io::stdin().lines().next().transpose()?.unwrap_or_default();
    if matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    let hint = if io::stdin().is_terminal() { "" } else { "; without a terminal, add --yes" };
    Err(Failure::new(Status::Failed, format!("{otherwise}{hint}")))
}
