//! `muster history`

use clap::Args;
use muster_client::Client;
use muster_client::api::Key;

use crate::failure::{Failure, Status};
use crate::output::{self, Format};
use crate::watch;

/// List the changes of a key, newest first
///
/// Exits with 3 if the history has none.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster history config/mode
  muster get config/mode --revision 41      an old value, unchanged")]
pub(crate) struct History {
    #[arg(value_parser = crate::key())]
    key: Key,
}

impl History {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let mut next = None;
        loop {
            let page = client.history(&self.key, next).await?;
            if page.events.is_empty() && next.is_none() {
                let key = output::escaped(self.key.as_bytes());
                return Err(Failure::new(Status::NotFound, format!("the history has no change of the key {key}")));
            }
            if format == Format::Table {
                let rows = page.events.iter().map(|event| {
                    let value = output::cell(event.value().unwrap_or_default());
                    [event.revision().to_string().into(), watch::kind(event).into(), value.into()]
                });
                output::table(["REVISION", "CHANGE", "VALUE"], &rows.collect::<Vec<_>>(), next.is_none())?;
            } else {
                page.events.iter().try_for_each(|event| watch::show(event, format))?;
            }
            next = page.next;
            if next.is_none() {
                return Ok(());
            }
        }
    }
}
