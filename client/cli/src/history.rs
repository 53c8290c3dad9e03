//! `muster history`, and the flags that read the past.

use clap::Args;
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::time::Time;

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
                    let time = event.time.as_deref().unwrap_or("-");
                    [event.revision().to_string().into(), time.into(), watch::kind(event).into(), value.into()]
                });
                output::table(["REVISION", "TIME", "CHANGE", "VALUE"], &rows.collect::<Vec<_>>(), next.is_none())?;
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

#[derive(Debug, Args)]
pub(crate) struct AsOf {
    /// Read the state at this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,

    /// Read the state at this time: an age such as 10m, or a time such as 2026-12-29T09:30:00Z
    #[arg(long, conflicts_with = "revision")]
    time: Option<Time>,
}

impl AsOf {
    /// The revision to read; `None`: the latest. For a time, it names the revision on standard error.
    pub(crate) async fn revision(&self, client: &Client) -> Result<Option<u64>, Failure> {
        if self.time.is_none() {
            return Ok(self.revision);
        }
        let revision = client.revision_at(self.time).await?;
        output::remark(&format!("reading at revision {revision}"));
        Ok(Some(revision))
    }
}
