//! Writes the old state of many keys, in several transactions.

use std::time::Instant;

use futures_util::TryStreamExt;
use futures_util::stream::FuturesOrdered;
use muster_client::Client;
use muster_client::api::Key;
use muster_client::api::kv::RETENTION_PAUSE;
use muster_common::progress::Progress;
use serde_json::json;

use super::differences::Differences;
use super::preview::print_line_or_json;
use super::selection::Selection;
use crate::batch::{Batch, SkipReason};
use crate::failure::Failure;
use crate::output::{self, Format};

/// The transactions have different keys, so the cluster can parse, replicate and apply several of them at once.
const MAX_IN_FLIGHT: usize = 4;

pub(super) struct Writer<'a> {
    pub(super) client: &'a Client,
    pub(super) selection: &'a Selection,
    pub(super) message: &'a str,
    pub(super) format: Format,
    /// When the retention was last paused.
    pub(super) paused_at: Instant,
}

impl Writer<'_> {
    /// Writes the `total` keys of `differences`. Prints the keys that were skipped, and returns their number.
    pub(super) async fn write_all(mut self, mut differences: Differences, total: usize) -> Result<usize, Failure> {
        let (client, format) = (self.client, self.format);
        let mut progress = Progress::for_keys("reverting", Some(total as u64));
        let mut skipped = 0;
        let mut report = |written: usize, left_alone: Vec<(Key, SkipReason)>| {
            progress.advance(written);
            for (key, why) in left_alone {
                progress.erase_line();
                let line = format!("skipped {}: {}", output::escape_bytes(key.as_bytes()), why.reason());
                print_line_or_json(format, &line, json!({ "key": key, "reason": why.reason() }))?;
                skipped += 1;
            }
            Ok::<_, Failure>(())
        };
        let send = async |mut batch: Batch| Ok::<_, Failure>((batch.len(), batch.send(client).await?));
        let mut in_flight = FuturesOrdered::new();
        let mut batch = Batch::with_message(self.message);
        while let Some(page) = differences.next_page().await? {
            self.extend_pause().await?;
            for difference in page.iter() {
                match difference.skipped {
                    Some(why) => report(1, vec![(difference.key.clone(), why)])?,
                    None => batch.push(difference.to_write()),
                }
                if batch.is_full() {
                    in_flight.push_back(send(std::mem::replace(&mut batch, Batch::with_message(self.message))));
                }
                if in_flight.len() == MAX_IN_FLIGHT
                    && let Some((written, left_alone)) = in_flight.try_next().await?
                {
                    report(written, left_alone)?;
                }
            }
        }
        in_flight.push_back(send(batch));
        while let Some((written, left_alone)) = in_flight.try_next().await? {
            report(written, left_alone)?;
        }
        Ok(skipped)
    }

    async fn extend_pause(&mut self) -> Result<(), Failure> {
        if self.paused_at.elapsed() >= RETENTION_PAUSE / 10 {
            self.paused_at = Instant::now();
            self.selection.pause_retention(self.client).await?;
        }
        Ok(())
    }
}
