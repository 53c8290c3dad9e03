//! `muster export`

pub(crate) mod clock;
pub(crate) mod lines;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, IsTerminal, Stdout};
use std::time::Duration;

use clap::Args;
use clock::ClusterClock;
use futures_util::{StreamExt, TryStreamExt, stream};
use lines::{ExportedValue, KeyLine, LineWriter};
use muster_client::api::Key;
use muster_client::api::kv::{MAX_PAGE, Value};
use muster_client::api::lease::{LeaseId, lock_of};
use muster_client::api::users::KeyspaceKind;
use muster_client::{Client, Consistency, Entry, Error, RingEntry};
use muster_common::progress::Progress;

use crate::commands::data::history::ReadRevisionArgs;
use crate::failure::{Failure, Status};
use crate::output;

/// The maximum number of concurrent requests for single keys or leases.
pub(crate) const MAX_CONCURRENT: usize = 16;

/// Export keys to standard output, as JSON lines
///
/// `muster import` reads this format. All keys of /kv come from one revision. A key with a lease or a TTL keeps its
/// expiry time. Lock keys are skipped, and listed on standard error.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster export config/ > config.jsonl
  muster export --ring carts/ | muster import - --endpoint http://other:8050")]
pub(crate) struct Export {
    /// Export only keys that start with this prefix
    #[arg(default_value = "", hide_default_value = true, value_parser = crate::key_parser())]
    prefix: Key,

    /// Export keys of the ring, instead of /kv
    #[arg(long, conflicts_with_all = ["revision", "time"])]
    ring: bool,

    #[command(flatten)]
    as_of: ReadRevisionArgs,
}

type Output = LineWriter<BufWriter<Stdout>>;

impl Export {
    pub(crate) async fn run(self, client: &Client) -> Result<(), Failure> {
        // Refuse to write to a terminal. With `docker exec -t`, standard error would be mixed into the export even if
        // the output is redirected.
        if io::stdout().is_terminal() {
            let message = "a terminal would corrupt the export; redirect the output, and use `docker exec` without -t";
            return Err(Failure::new(Status::Usage, message));
        }
        let mut file = LineWriter::new(
            BufWriter::new(io::stdout()),
            if self.ring { KeyspaceKind::Ring } else { KeyspaceKind::Kv },
        )?;
        let mut skipped = 0;
        if self.ring {
            self.export_ring_keys(client, &mut file).await?;
        } else {
            skipped = self.export_kv_keys(client, &mut file).await?;
        }
        let mut done = format!("exported {}", output::format_count(file.finish()? as usize, "key", "keys"));
        if skipped > 0 {
            done += &format!(", and skipped {skipped}");
        }
        output::print_to_stderr(&done);
        Ok(())
    }

    /// Writes the matching keys of `/kv` to `file`. Returns the number of lock keys that were skipped.
    async fn export_kv_keys(&self, client: &Client, file: &mut Output) -> Result<usize, Failure> {
        let mut skipped = 0;
        let clock = ClusterClock::fetch(client).await?;
        let mut list = client.list(&self.prefix).consistency(Consistency::Linearizable).page_size(MAX_PAGE);
        if let Some(revision) = self.as_of.resolve_revision(client).await? {
            list = list.revision(revision);
        }
        let mut pages = list.await?;
        let mut progress = Progress::for_keys("exporting", None);
        while let Some(mut page) = pages.next_page().await? {
            progress.advance(page.len());
            // Skip lock keys, because no client could release an imported lock.
            for lock in page.extract_if(.., |entry| lock_of(entry.key.as_bytes(), entry.lease).is_some()) {
                progress.erase_line();
                let key = output::escape_bytes(lock.key.as_bytes());
                output::print_to_stderr(&format!(
                    "skipped {key}: it looks like a lock key (its name ends with its lease id)"
                ));
                skipped += 1;
            }
            let leases: BTreeSet<LeaseId> = page.iter().filter_map(|entry| entry.lease).collect();
            let ends =
                stream::iter(leases).map(|lease| fetch_lease_expiry(client, lease, clock)).buffered(MAX_CONCURRENT);
            let ends: BTreeMap<LeaseId, u64> = ends.try_collect().await?;
            for Entry { key, value, content_type, lease, .. } in page {
                let latest =
                    ExportedValue { value: Some(Value(value)), content_type, expires_ms: lease.map(|id| ends[&id]) };
                file.write_key(&KeyLine { key, latest, siblings: Vec::new() })?;
            }
        }
        Ok(skipped)
    }

    async fn export_ring_keys(&self, client: &Client, file: &mut Output) -> Result<(), Failure> {
        let prefix = self.prefix.to_str().map_err(Error::from)?;
        let mut progress = Progress::for_keys("exporting", None);
        let clock = ClusterClock::fetch(client).await?;
        let mut after = None;
        loop {
            let page = client.ring().keys(prefix, after.as_deref()).await;
            let page = page.map_err(|error| Failure::from(error).with_context("the export is incomplete"))?;
            let mut reads =
                stream::iter(page.keys).map(|key| client.ring().get(key).siblings()).buffered(MAX_CONCURRENT);
            while let Some(siblings) = reads.try_next().await? {
                if let Some(line) = line_from_siblings(siblings, clock) {
                    file.write_key(&line)?;
                }
                progress.advance(1);
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}

/// Returns when a lease will expire unless it is renewed.
async fn fetch_lease_expiry(client: &Client, lease: LeaseId, clock: ClusterClock) -> Result<(LeaseId, u64), Error> {
    let remaining_ms = client.lease_info(lease, None).await?.map_or(0, |info| info.remaining_ms);
    Ok((lease, clock.unix_ms_after(Duration::from_millis(remaining_ms))))
}

/// Converts the siblings of a ring key into an export line. Returns `None` if the key was deleted after it was listed.
fn line_from_siblings(mut latest_first: Vec<RingEntry>, clock: ClusterClock) -> Option<KeyLine> {
    latest_first.retain(|entry| entry.value.is_some());
    let key = Key::from(&latest_first.first()?.key);
    let content = |RingEntry { value, content_type, ttl, .. }| ExportedValue {
        value: value.map(Value),
        content_type,
        expires_ms: ttl.map(|ttl| clock.unix_ms_after(ttl)),
    };
    let mut siblings: Vec<ExportedValue> = latest_first.into_iter().rev().map(content).collect();
    Some(KeyLine { key, latest: siblings.pop()?, siblings })
}
