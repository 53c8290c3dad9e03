//! Follows a prefix for `--watch`, and reconnects with fresh credentials after a refusal.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use muster_client::api::quantity::Span;
use muster_client::api::{FailureKind, Key};
use muster_client::{Cache, CacheError, Change, Client, Consistency, Error, Snapshot};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};

/// How often an idle follower checks whether it still hears from the cluster.
const CONTACT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Follower {
    pub(super) connect: ConnectOptions,
    pub(super) prefix: Key,
    pub(super) refusal_timeout: Span,
    pub(super) latest: watch::Sender<Option<Snapshot>>,
}

impl Follower {
    /// Sends each change to `latest`. It outlasts any outage, and returns only if the cluster keeps refusing it.
    pub(super) async fn run(mut self, client: Client) -> Failure {
        let mut cache = client.cache(&self.prefix).await;
        let mut changes = cache.changes();
        let mut reported = None;
        let mut refused_since = None;
        loop {
            if let Ok(Some(Change::Keys { snapshot, .. } | Change::ClusterReplaced { snapshot, .. })) =
                timeout(CONTACT_CHECK_INTERVAL, changes.next()).await
            {
                self.latest.send_replace(Some(snapshot));
            }
            let problem = describe_lost_contact(&cache);
            if problem != reported {
                log::warn!("{}", problem.as_deref().unwrap_or("receiving changes again"));
                reported = problem;
            }
            if reported.is_none() {
                refused_since = None;
                continue;
            }

            // Also reconnect if the cache has no error, because it may take a refused certificate for an outage.
            let was_refused = matches!(cache.error(), Some(CacheError::Request(error)) if is_refusal(&error));
            match self.reconnect().await {
                Ok(client) if was_refused => {
                    cache = client.cache(&self.prefix).await;
                    changes = cache.changes();
                }
                Err(error) if is_refusal(&error) || was_refused && matches!(error, Error::Invalid(_)) => {
                    let limit = self.refusal_timeout;
                    if refused_since.get_or_insert_with(Instant::now).elapsed() >= limit.0 {
                        let message = format!("still refused after {limit}; the files stay as they are: {error}");
                        return Failure::new(Status::Failed, message);
                    }
                }
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Rereads the credentials, and returns a new client that has read the prefix with them.
    async fn reconnect(&mut self) -> Result<Client, Error> {
        self.connect.reread_login();
        let client = self.connect.build_client()?;
        let mut list =
            client.list(&self.prefix).consistency(Consistency::Linearizable).keys_only().page_size(1).await?;
        let is_empty = list.try_next().await?.is_none();
        // A cache refuses to follow a cluster that has lost its data, but a new cache would not notice the loss.
        let has_lost_data = self.latest.borrow().as_ref().is_some_and(|seen| {
            let is_same_cluster = seen.cluster_id() == client.cluster_id();
            if is_same_cluster { list.revision() < seen.revision() } else { is_empty && !seen.is_empty() }
        });
        if has_lost_data {
            return Err(Error::Invalid("the new credentials work, but the cluster has lost data".to_owned()));
        }
        Ok(client)
    }
}

fn is_refusal(error: &Error) -> bool {
    error.failure_kind() == FailureKind::Credentials
}

/// Returns why the cache is not receiving changes, if it is not.
fn describe_lost_contact(cache: &Cache) -> Option<String> {
    let is_stale = cache.snapshot().is_none_or(|snapshot| snapshot.is_stale());
    let cause = cache.error().map(|error| error.to_string());
    let cause = cause.or(is_stale.then(|| "the cluster is unreachable, or has no leader".to_owned()))?;
    Some(format!("the files stay as they are, and may be stale: {cause}"))
}
