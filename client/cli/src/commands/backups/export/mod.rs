//! `muster export`

pub(crate) mod clock;
pub(crate) mod lines;

use std::io::{self, BufWriter, IsTerminal, Stdout};
use std::time::Duration;

use clap::Args;
use clock::ClusterClock;
use futures_util::{StreamExt, TryStreamExt, stream};
use lines::{ExportedValue, KeyLine, LineWriter};
use muster_client::api::Key;
use muster_client::api::kv::Value;
use muster_client::api::lease::lock_of;
use muster_client::api::users::KeyspaceKind;
use muster_client::{Client, Consistency, Entry, Error, RingEntry};
use muster_common::progress::Progress;

use crate::commands::data::past::ReadRevisionArgs;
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
            BufWriter::with_capacity(output::BUFFER_BYTES, io::stdout()),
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
        let (mut skipped, mut ended) = (0, 0);
        let clock = ClusterClock::fetch(client).await?;
        let mut list = client.list(&self.prefix).consistency(Consistency::Linearizable).with_ttl();
        let revision = self.as_of.resolve_revision(client).await?;
        if let Some(revision) = revision {
            list = list.revision(revision);
        }
        let mut pages = list.await?;
        let mut progress = Progress::for_keys("exporting", None);
        while let Some(mut page) = pages.next_page().await? {
            let now_ms = clock.now_ms();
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
            if revision.is_none() {
                replace_ended_ttls(client, &mut page).await?;
            } else {
                ended += page.iter().filter(|entry| entry.ttl == Some(Duration::ZERO)).count();
            }
            for Entry { key, value, content_type, ttl, .. } in page {
                let latest =
                    ExportedValue { value: Some(Value(value)), content_type, expires_ms: expiry_ms(now_ms, ttl) };
                file.write_key(&KeyLine { key, latest, siblings: Vec::new() })?;
            }
        }
        if ended > 0 {
            progress.erase_line();
            let keys = output::format_count(ended, "key", "keys");
            output::print_to_stderr(&format!(
                "warning: `import` will skip {keys} whose lease or TTL has ended, or was replaced, since that revision"
            ));
        }
        Ok(skipped)
    }

    async fn export_ring_keys(&self, client: &Client, file: &mut Output) -> Result<(), Failure> {
        let prefix = self.prefix.to_str().map_err(Error::from)?;
        let mut progress = Progress::for_keys("exporting", None);
        let clock = ClusterClock::fetch(client).await?;
        let mut next = Some(client.ring().list(prefix).siblings());
        while let Some(request) = next {
            let page = request.await.map_err(|error| Failure::from(error).with_context("the export is incomplete"))?;
            let now_ms = clock.now_ms();
            for siblings in page.entries.chunk_by(|one, other| one.key == other.key) {
                if let Some(line) = line_from_siblings(siblings, now_ms) {
                    file.write_key(&line)?;
                }
                progress.advance(1);
            }
            next = page.next;
        }
        Ok(())
    }
}

/// Gives each key whose lease has ended since the export's revision the TTL that it has now, if it still exists. A write
/// replaces a key's TTL, so an import would otherwise drop every session that was refreshed during the export.
async fn replace_ended_ttls(client: &Client, page: &mut [Entry]) -> Result<(), Error> {
    let ended = page.iter_mut().filter(|entry| entry.ttl == Some(Duration::ZERO));
    let reads = stream::iter(ended).map(async |entry| {
        if let Some(current) = client.get(&entry.key).consistency(Consistency::Linearizable).with_ttl().await? {
            entry.ttl = current.ttl;
        }
        Ok(())
    });
    reads.buffer_unordered(MAX_CONCURRENT).try_collect().await
}

fn expiry_ms(now_ms: u64, ttl: Option<Duration>) -> Option<u64> {
    ttl.map(|ttl| now_ms.saturating_add(ttl.as_millis() as u64))
}

/// Converts the siblings of a ring key into an export line. Returns `None` if they are all deletes.
fn line_from_siblings(latest_first: &[RingEntry], now_ms: u64) -> Option<KeyLine> {
    let content = |entry: &RingEntry| {
        let (content_type, expires_ms) = (entry.content_type.clone(), expiry_ms(now_ms, entry.ttl));
        Some(ExportedValue { value: Some(Value(entry.value.clone()?)), content_type, expires_ms })
    };
    let mut siblings: Vec<ExportedValue> = latest_first.iter().rev().filter_map(content).collect();
    Some(KeyLine { key: Key::from(&latest_first.first()?.key), latest: siblings.pop()?, siblings })
}
