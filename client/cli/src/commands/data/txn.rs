//! `muster txn`

use std::io::{self, IsTerminal, Write};

use clap::Args;
use muster_client::Client;
use muster_client::api::kv::Item;
use muster_client::api::txn::{self, Operation, OperationResult};
use muster_common::text;
use uuid::Uuid;

use super::message::{MessageArg, Written};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Leaves room for the largest value in base64.
const MAX_JSON_BYTES: u64 = text::MAX_CONTENT_BYTES / 2 * 3;

/// Run a transaction, read as JSON from standard input
///
/// If all conditions hold, the operations in "then" run; otherwise those in "else" run, and the exit status is 4. All
/// writes share one revision.
#[derive(Debug, Args)]
#[command(after_help = r#"Example:
  muster txn <<'END'
  {"if":   [{"key": "stock", "text": "7"}, {"key": "orders/17", "exists": false}],
   "then": [{"put": {"key": "stock", "text": "6"}}, {"put": {"key": "orders/17", "text": "alice"}}],
   "else": [{"get": {"key": "stock"}}]}
  END

A condition has "key" or "prefix", and one of "exists", "modify_revision", "create_revision",
"version", "lease", "text" and "base64". "is" may be equal, not_equal, less or greater.
The operations are "put", "increment", "delete", "delete_prefix", "get" and "list"."#)]
pub(crate) struct Txn {
    #[command(flatten)]
    message: MessageArg,
}

impl Txn {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        if io::stdin().is_terminal() {
            writeln!(io::stderr(), "muster: type the transaction, then press ctrl-D")?;
        }
        let invalid = |error| Failure::new(Status::Usage, format!("invalid transaction on standard input: {error}"));
        let json = text::read(io::stdin(), MAX_JSON_BYTES).map_err(|error| invalid(error.to_string()))?;
        let txn: txn::Txn =
            serde_json::from_str(&json).map_err(|error| invalid(format!("{:.300}", error.to_string())))?;
        let written = Vec::from_iter(txn.then.iter().chain(&txn.otherwise).filter_map(written_by));
        let message = self.message.check(client, &written).await?;
        // An idempotency key is cheaper than opening a session for a single write.
        let done = client.txn().extend(txn).message(message).idempotency_key(Uuid::new_v4()).await?;
        if format == Format::Json {
            output::print_json(&done)?;
        } else {
            let branch = if done.succeeded { "the conditions held" } else { "a condition did not hold" };
            let revision = done.revision;
            output::print_line(&if format == Format::Plain {
                revision.to_string()
            } else {
                format!("{branch}; revision {revision}")
            })?;
            done.results
                .iter()
                .flat_map(|result| format_operation_result(result, format))
                .try_for_each(|line| output::print_line(&line))?;
        }
        if done.succeeded { Ok(()) } else { Err(Failure::new(Status::ConditionNotMet, "")) }
    }
}

fn written_by(operation: &Operation) -> Option<Written<'_>> {
    match operation {
        Operation::Put(txn::Put { key, .. })
        | Operation::Increment(txn::Increment { key, .. })
        | Operation::Delete { key } => Some(Written::Key(key)),
        Operation::DeletePrefix { prefix, .. } => Some(Written::Prefix(prefix)),
        Operation::Get { .. } | Operation::List(_) => None,
    }
}

/// Formats the result of one operation. The plain format includes only sums and the keys that were read.
fn format_operation_result(result: &OperationResult, format: Format) -> Vec<String> {
    let found = |item: &Item| {
        let key = output::escape_bytes(item.key.as_bytes());
        let value = item.value.clone().unwrap_or_default().0;
        match format {
            Format::Plain => format!("{key}\t{}", output::escape_bytes(&value)),
            Format::Table | Format::Json => format!("{key} = {}", output::format_value_preview(&value)),
        }
    };
    let said = match result {
        OperationResult::Get(Some(item)) => return vec![found(item)],
        OperationResult::List(page) if !page.items.is_empty() => return page.items.iter().map(found).collect(),
        OperationResult::Get(None) | OperationResult::List(_) => "found no key".to_owned(),
        OperationResult::Put { created } => if *created { "created 1 key" } else { "updated 1 key" }.to_owned(),
        OperationResult::Increment { sum } if format == Format::Plain => return vec![sum.to_string()],
        OperationResult::Increment { sum } => format!("incremented 1 key to {sum}"),
        OperationResult::Delete { existed } => {
            format!("deleted {}", output::format_count((*existed).into(), "key", "keys"))
        }
        OperationResult::DeletePrefix { deleted } => {
            format!("deleted {}", output::format_count(*deleted as usize, "key", "keys"))
        }
    };
    if format == Format::Plain { Vec::new() } else { vec![said] }
}
