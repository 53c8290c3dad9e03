//! The healer finds corruption in this node's data, and repairs it with the help of the other nodes.
//!
//! ```text
//! reads ──────┐                         ┌─ a value ──────> fetch it from a peer
//! scrubber ───┼──> corruption marks ──> ┼─ the history ──> drop its older part
//!             │                         ├─ the log ──────> purge the entries that the state contains
//! comparison ─┘        `repair`         └─ anything else ─> `rebuild`: quarantine the data, and rejoin as a new node
//! ```
//!
//! - A node only ever changes its own data.
//! - Without an intact copy or a majority of equal digests, it changes nothing. The corruption marks then stay, and the
//!   health model reports them as a fault.
//! - Key names appear only in the log and in the report of `muster cluster check`, which needs the role `root`.

mod comparison;
mod deletions;
pub(crate) mod journal;
mod log_repair;
mod permission;
pub(crate) mod rebuild;
mod repair;
mod report;
mod scrubber;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use muster_cluster::world;
use muster_replication::peers::PeerStream;
use muster_replication::peers::rpc::{self, RpcClient};
use muster_replication::peers::tagged::Tagged;
use muster_replication::raft::{ClusterView, Replication};
use muster_store::error::StateError;
use muster_store::model::settings;
use muster_store::storage::Storage;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use uuid::Uuid;

use self::comparison::ComparisonStatus;
use self::journal::Journal;
use self::rebuild::{RebuildCause, RefusedRebuild};
use self::repair::RepairStatus;
use self::wire::{HEALER_STREAM, HealerCall, HealerResponse};
use crate::members::context::NodeContext;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// How often the healer looks for corruption marks, and for checks that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for a peer that has to read a value or catch up with the leader.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after its start a node waits with a check that is due, so that it can catch up first.
const STARTUP_DELAY: Duration = Duration::from_secs(600);
/// A failed check is repeated after this fraction of the check interval, which is an hour by default.
const RETRIES_PER_INTERVAL: u32 = 24;
/// `muster cluster check` reads this many times as fast as a scheduled check, because a person is waiting for it.
const REQUESTED_SPEEDUP: u64 = 8;

/// Checks and repairs this node's data, and helps other nodes with theirs.
#[derive(Debug)]
pub struct Healer {
    context: NodeContext,
    view: Arc<ClusterView>,
    replication: Arc<Replication>,
    keyspace: Arc<Keyspace>,
    ring: Arc<Ring>,
    storage: Arc<Storage>,
    calls: RpcClient<Tagged<HealerCall>>,
    started: Instant,
    journal: Arc<Journal>,
    /// The number of the last round that `muster cluster check` has requested, or 0.
    requested_round: watch::Sender<u64>,
    progress: Mutex<Progress>,
    /// Wakes the task that repairs marked data.
    repair_wanted: Notify,
    /// Held during a pass over the marked data.
    repairing: tokio::sync::Mutex<()>,
    /// Held by the leader while it decides about a rebuild, so that it permits only one at a time. Lists the nodes
    /// for whose rebuild the leader has requested a comparison.
    permitting: tokio::sync::Mutex<BTreeSet<Uuid>>,
    refused_rebuilds: Mutex<BTreeMap<Uuid, RefusedRebuild>>,
}

/// What the healer's tasks have reached since the node started.
#[derive(Debug, Default)]
struct Progress {
    /// The last requested round whose scrub has ended.
    scrubbed_round: u64,
    comparison: ComparisonStatus,
    repair: RepairStatus,
    quarantined_bytes: u64,
    diverged_quarantines: Vec<String>,
    last_copy_quarantines: Vec<String>,
}

impl Healer {
    pub(crate) fn new(
        context: NodeContext,
        replication: Arc<Replication>,
        keyspace: Arc<Keyspace>,
        ring: Arc<Ring>,
        storage: Arc<Storage>,
    ) -> Self {
        Self {
            journal: Arc::new(Journal::open(&context.flags.data_dir)),
            calls: RpcClient::new(replication.peers.clone(), HEALER_STREAM, CALL_TIMEOUT / 4),
            view: replication.view.clone(),
            context,
            replication,
            keyspace,
            ring,
            storage,
            started: Instant::now(),
            requested_round: watch::Sender::new(0),
            progress: Mutex::default(),
            repair_wanted: Notify::new(),
            repairing: tokio::sync::Mutex::default(),
            permitting: tokio::sync::Mutex::default(),
            refused_rebuilds: Mutex::default(),
        }
    }

    /// Checks and repairs the data. Returns once the leader has permitted this node to rebuild itself.
    pub(crate) async fn run(&self) -> RebuildCause {
        let cause = tokio::select! {
            never = self.run_scrubs() => match never {},
            never = self.run_comparisons() => match never {},
            never = self.repair_values_for_reads() => match never {},
            never = self.measure_quarantine() => match never {},
            cause = self.repair_until_rebuild() => cause,
        };
        if self.storage.has_deleted_files()
            && let Err(error) = self.prepare_rebuild_of_deleted_files().await
        {
            log::error!(error:%; "failed to recreate the data directory: {error}");
        }
        cause
    }

    /// Handles a peer's requests until the connection closes.
    pub(crate) async fn serve_connection(&self, from: Uuid, stream: PeerStream) -> io::Result<()> {
        rpc::serve_requests(stream.into_split(), |Tagged(call)| self.handle_call(from, call).map(Tagged)).await
    }

    async fn handle_call(&self, from: Uuid, call: HealerCall) -> HealerResponse {
        match call {
            HealerCall::Ping => HealerResponse::Pong,
            // A node that cannot open its data directory calls under a temporary id.
            HealerCall::Rebuild(request) => {
                HealerResponse::Rebuild { decision: self.handle_rebuild_request(request).await }
            }
            _ if !self.view.is_raft_member(from) => {
                HealerResponse::Failed { why: "the caller is not a replica".to_owned() }
            }
            HealerCall::ReadCopy(id) => match self.read_intact_copy(id).await {
                Ok(value) => HealerResponse::Copy { value },
                Err(error) => HealerResponse::Failed { why: error.to_string() },
            },
            HealerCall::Digest { index } => self.handle_digest_request(index).await,
            HealerCall::Report { start_round } => self.handle_report_request(start_round).await,
        }
    }

    /// Sends a request to any node, including this one. All errors become [`HealerResponse::Failed`].
    async fn call(&self, id: Uuid, call: HealerCall, timeout: Duration) -> HealerResponse {
        if id == self.view.me() {
            return self.handle_own_call(call).await;
        }
        match self.calls.call(id, Tagged(call), timeout).await {
            Ok(Tagged(response)) => response,
            Err(error) => HealerResponse::Failed { why: error.to_string() },
        }
    }

    /// The future is boxed, because handling one call can lead to another.
    fn handle_own_call(&self, call: HealerCall) -> BoxFuture<'_, HealerResponse> {
        Box::pin(self.handle_call(self.view.me(), call))
    }

    /// Runs `work` on a blocking thread.
    async fn with_storage<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Storage) -> Result<T, StateError> + Send + 'static,
    ) -> Result<T, StateError> {
        let storage = self.storage.clone();
        world::spawn_blocking(move || work(&storage))
            .await
            .map_err(|error| StateError::TaskFailed(error.to_string()))?
    }

    fn check_interval(&self) -> Duration {
        settings::CHECK_INTERVAL.get(&self.view.subscribe_configuration().borrow()).0
    }

    /// Returns the time since the wall-clock time `then`. The difference is absolute, so that a timestamp in the
    /// future cannot postpone the checks.
    fn age(&self, then: Duration) -> Duration {
        self.view.clock.now().abs_diff(then)
    }

    /// Whether a check is due, given the wall-clock times at which it last succeeded and was last tried.
    fn is_due(&self, succeeded: Option<Duration>, tried: Option<Duration>) -> bool {
        let interval = self.check_interval();
        self.started.elapsed() >= STARTUP_DELAY.min(interval)
            && succeeded.is_none_or(|then| self.age(then) >= interval)
            && tried.is_none_or(|then| self.age(then) >= interval / RETRIES_PER_INTERVAL)
    }

    /// Waits for as long as reading `bytes` may take at the configured rate.
    async fn throttle(&self, bytes: u64, is_requested: bool) {
        let rate = settings::SCRUB_RATE.get(&self.view.subscribe_configuration().borrow()).0;
        let rate = if is_requested { rate.saturating_mul(REQUESTED_SPEEDUP) } else { rate };
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / rate as f64)).await;
    }
}
