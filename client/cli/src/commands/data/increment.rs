//! `muster increment`

use clap::Args;
use muster_client::api::quantity::Span;
use muster_client::{Client, Key};
use uuid::Uuid;

use super::message::{MessageArg, Written};
use crate::failure::Failure;
use crate::output::{self, Format};

/// Add to the number in a key, and print the sum
///
/// An absent key counts as 0. An existing key keeps its TTL, its lease and its content type.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster increment visits
  muster increment stock -5
  muster increment requests/alice --ttl 1m     counts the requests of one minute")]
pub(crate) struct Increment {
    #[arg(value_parser = crate::key_parser())]
    key: Key,

    /// The number to add, which may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,

    /// Delete the key after this time, such as 30s, unless it already has a TTL or a lease
    #[arg(long, value_name = "DURATION")]
    ttl: Option<Span>,

    #[command(flatten)]
    message: MessageArg,
}

impl Increment {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let message = self.message.check(client, &[Written::Key(&self.key)]).await?;
        let mut increment = client.increment(&self.key, self.by).message(message).idempotency_key(Uuid::new_v4());
        if let Some(Span(ttl)) = self.ttl {
            increment = increment.ttl(ttl);
        }
        let sum = increment.await?;
        Ok(match format {
            Format::Json => output::print_json(&serde_json::json!({ "key": self.key, "sum": sum })),
            Format::Plain | Format::Table => output::print_line(&sum.to_string()),
        }?)
    }
}
