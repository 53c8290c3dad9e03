//! The feeder: the background task that keeps a cache up to date. It lists the keys, watches them from that revision
//! on, and starts over whenever the watch cannot continue.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{CacheError, CacheState, Snapshot, StalenessBound, wait_for_state};
use crate::api::kv::{MAX_PAGE, Page};
use crate::api::quantity::Span;
use crate::api::{Key, header};
use crate::http::client::Client;
use crate::http::clock::ClockReading;
use crate::http::error::Error;
use crate::http::routing::pin::check_same_cluster;
use crate::http::routing::routes::Destination;
use crate::http::transport::target::RequestTarget;

/// The initial backoff before the keys are listed again after a failure. It doubles up to [`MAX_PAUSE`].
const MIN_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// How often the cache asks the cluster for its latest revision, to check that the cached keys are still current.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// The `max_staleness` of the periodic read through which the cache learns the cluster's latest revision. Allowing some
/// staleness lets any node serve that read, usually without asking the leader.
const CONFIRM_STALENESS: Duration = Duration::from_millis(500);

pub(super) struct CacheFeeder {
    pub(super) client: Client,
    pub(super) prefix: Key,
    pub(super) state: watch::Sender<CacheState>,
}

impl CacheFeeder {
    /// Keeps the cache up to date until the task is aborted.
    pub(super) async fn run(self) {
        let mut pause = MIN_PAUSE;
        let mut is_first_attempt = true;
        loop {
            let started = Instant::now();
            let Err(error) = self.list_and_watch_keys().await;
            self.report_failure(error, is_first_attempt);
            is_first_attempt = false;
            pause = if started.elapsed() > MAX_PAUSE { MIN_PAUSE } else { MAX_PAUSE.min(pause * 2) };
            sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    async fn list_and_watch_keys(&self) -> Result<Infallible, CacheError> {
        let confirmed = StalenessBound { at: ClockReading::now(), lag: Duration::ZERO };
        let listed = self.list_keys().await?;
        if let Some(cached) = &self.state.borrow().snapshot {
            check_listing_may_replace_cache(cached, &listed)?;
        }
        // `send_replace` returns the old state, so it is dropped outside the lock and does not block readers.
        self.state.send_replace(CacheState {
            snapshot: Some(listed.clone()),
            confirmed: Some(confirmed),
            has_listed: true,
            error: None,
        });
        let cluster_id = listed.cluster_id;
        let Err(error) = tokio::select! {
            ended = self.watch_and_apply_events(listed) => ended,
            ended = self.check_freshness_periodically(cluster_id) => ended,
        };
        Err(error.into())
    }

    /// Lists all keys at the latest revision.
    ///
    /// Unlike a [`List`](crate::http::List), this method fails if the pages would come from different revisions or
    /// clusters.
    async fn list_keys(&self) -> Result<Snapshot, Error> {
        // Fetch the first page with a linearizable read, so that a node that is behind cannot return data that is older
        // than the cache.
        let first = self.build_list_path_and_query(MAX_PAGE).with_query("consistency", "linearizable");
        let (mut page, cluster_id) = self.fetch_page(first, Destination::Leader).await?;
        let mut listed = Snapshot::new(cluster_id, page.revision);
        loop {
            for item in page.items {
                listed.insert(item);
            }
            let Some(after) = page.next else { return Ok(listed) };
            let target = self.build_list_path_and_query(MAX_PAGE).with_query("revision", listed.revision);
            let target = target.with_query("consistency", "local");
            let (next, cluster_id) =
                self.fetch_page(target.with_query_bytes("start_after", Some(&after)), Destination::Any).await?;
            check_same_cluster(listed.cluster_id, cluster_id)?;
            page = next;
        }
    }

    /// Watches the keys from the revision of `snapshot` on, and publishes each revision once it is complete.
    async fn watch_and_apply_events(&self, mut snapshot: Snapshot) -> Result<Infallible, Error> {
        let mut watch =
            self.client.watch_prefix(&self.prefix).start_revision(snapshot.revision.saturating_add(1)).await?;
        let mut pending = Vec::new();
        loop {
            pending.extend(watch.next_event_or_progress().await?);
            // Check the cluster id here, because the watch cannot detect that the cluster was replaced after the
            // listing but before the watch started.
            check_same_cluster(snapshot.cluster_id, self.client.cluster_id())?;
            let completed = watch.completed().unwrap_or_default();
            if completed > snapshot.revision {
                for event in pending.extract_if(.., |event| event.revision() <= completed) {
                    snapshot.apply_event(event);
                }
                snapshot.revision = completed;
                self.state.send_modify(|state| state.snapshot = Some(snapshot.clone()));
            }
        }
    }

    /// Periodically asks for the cluster's latest revision, and resets the cache's age once the cache has caught up to
    /// that revision.
    ///
    /// The watch's progress notifications do not prove freshness, because a lagging node also sends them, and they may
    /// have been delayed in a socket buffer.
    async fn check_freshness_periodically(&self, cluster_id: Option<Uuid>) -> Result<Infallible, Error> {
        let mut updates = self.state.subscribe();
        loop {
            sleep(CONFIRM_INTERVAL).await;
            let confirmed = StalenessBound { at: ClockReading::now(), lag: CONFIRM_STALENESS };
            let target = self.build_list_path_and_query(1).with_query("keys_only", true);
            let target = target.with_query("max_staleness", Span(CONFIRM_STALENESS));
            let latest = match self.fetch_page(target, Destination::Any).await {
                Ok((page, responding_cluster)) => {
                    check_same_cluster(cluster_id, responding_cluster)?;
                    page.revision
                }
                Err(error) if error.is_temporary() => continue,
                Err(error) => return Err(error),
            };
            wait_for_state(&mut updates, |state| (state.snapshot.as_ref()?.revision >= latest).then_some(())).await;
            self.state.send_modify(|state| state.confirmed = Some(confirmed));
        }
    }

    fn build_list_path_and_query(&self, limit: usize) -> RequestTarget {
        RequestTarget::new("/kv").with_query_bytes("prefix", Some(&self.prefix)).with_query("limit", limit)
    }

    /// Returns a page of keys, and the id of the cluster that it comes from.
    async fn fetch_page(&self, target: RequestTarget, destination: Destination) -> Result<(Page, Option<Uuid>), Error> {
        let response = self.client.send_read(target, destination).await?;
        let cluster_id = response.header_uuid(header::CLUSTER).or(self.client.cluster_id());
        Ok((response.into_json()?, cluster_id))
    }

    /// Marks the contents as stale, and publishes `error` if an operator must fix it. A failure that keeps repeating is
    /// logged only once.
    fn report_failure(&self, mut error: CacheError, is_first_attempt: bool) {
        // A cache always loads with a linearizable read, so its user cannot follow the advice to read locally.
        if let CacheError::Request(Error::Refused { can_read_locally, .. }) = &mut error {
            *can_read_locally = false;
        }
        let needs_intervention = match &error {
            CacheError::Request(error) => error.needs_intervention(),
            CacheError::EmptyCluster { .. } | CacheError::RolledBack { .. } => true,
        };
        let mut is_news = is_first_attempt;
        self.state.send_modify(|state| {
            if let Some(snapshot) = &mut state.snapshot {
                is_news |= !snapshot.is_stale;
                snapshot.is_stale = true;
            }
            if needs_intervention {
                is_news |= state.error.as_ref() != Some(&error);
                state.error = Some(error.clone());
            }
        });
        if is_news {
            log::warn!("cache for prefix {:?} is stale, reloading its keys: {error}", self.prefix);
        }
    }
}

/// Checks that a new listing may replace the cached contents.
fn check_listing_may_replace_cache(cached: &Snapshot, listed: &Snapshot) -> Result<(), CacheError> {
    if listed.is_from_newer_cluster_than(cached) {
        // Keep the cached keys if the new cluster has none. To the application, an empty snapshot would look as if all
        // keys had been deleted, and the cache file may hold their last copy.
        if listed.is_empty() && !cached.is_empty() {
            return Err(CacheError::EmptyCluster { id: listed.cluster_id });
        }
    } else if listed.revision < cached.revision {
        return Err(CacheError::RolledBack { cached: cached.revision, found: listed.revision });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::kv::Item;

    fn snapshot(cluster: u128, revision: u64, keys: &[&str]) -> Snapshot {
        let mut snapshot = Snapshot::new(Some(Uuid::from_u128(cluster)), revision);
        for key in keys {
            snapshot.insert(Item { key: (*key).into(), ..Item::default() });
        }
        snapshot
    }

    #[test]
    fn the_revision_of_one_cluster_never_falls() {
        let cached = snapshot(1, 7, &["a"]);
        assert_eq!(check_listing_may_replace_cache(&cached, &snapshot(1, 8, &[])), Ok(()));
        let rolled_back = CacheError::RolledBack { cached: 7, found: 6 };
        assert_eq!(check_listing_may_replace_cache(&cached, &snapshot(1, 6, &["a"])), Err(rolled_back));
        assert_eq!(check_listing_may_replace_cache(&cached, &snapshot(2, 6, &["a"])), Ok(()));
    }

    #[test]
    fn an_empty_replacement_does_not_erase_keys() {
        let empty = snapshot(2, 9, &[]);
        let refused = CacheError::EmptyCluster { id: empty.cluster_id };
        assert_eq!(check_listing_may_replace_cache(&snapshot(1, 7, &["a"]), &empty), Err(refused));
        assert_eq!(check_listing_may_replace_cache(&snapshot(1, 7, &[]), &empty), Ok(()));
    }
}
