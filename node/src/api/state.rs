//! The state that every handler is given.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, UNIX_EPOCH};

use muster_listener::{Outgoing, Tls};
use tokio::sync::Semaphore;

use super::activity::Recorder;
use super::etcd::Etcd;
use super::gate::Gate;
use super::http::{Metrics, Surveys};
use super::limits::LoadLimits;
use crate::flags::{DEFAULT_MAX_VALUE_SIZE, Flags};
use crate::memory;
use crate::service::admin::Admin;
use crate::service::kv::Keyspace;
use crate::service::ring::Ring;

/// 256 MiB of long responses that clients have not read yet: fifty of the longest pages, or sixteen of the longest
/// values.
const RESPONSE_BUDGET: usize = 256 << 20;

/// Overviews of a keyspace that run at once. Further ones wait until their turn comes or their clients leave.
const MAX_OVERVIEWS: usize = 2;

/// The limits of an API for writes.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteLimits {
    /// The bytes of a value.
    pub(super) value_size: usize,
    /// The conditions of a transaction, and the operations of each branch.
    pub(super) txn_operations: usize,
}

impl WriteLimits {
    /// The conditions and operations of a transaction on all levels together. Its results take quadratic time.
    pub(super) fn nested_operations(self) -> usize {
        8 * self.txn_operations
    }

    /// The array items and object members of a request in JSON. The largest transaction fits with all its fields.
    pub(super) fn json_elements(self) -> usize {
        32 * self.nested_operations()
    }
}

/// Shared by all workers.
#[derive(Debug)]
pub(crate) struct AppState {
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) ring: Arc<Ring>,
    pub(super) admin: Arc<Admin>,
    pub(super) limits: WriteLimits,
    /// For etcd's API and `/txn`.
    pub(super) etcd_limits: WriteLimits,
    pub(super) gate: Gate,
    pub(super) etcd: Etcd,
    pub(super) load: LoadLimits,
    pub(super) outgoing: Outgoing,
    /// Watches have a budget of their own, because their clients may leave events unread for minutes.
    pub(super) events: Outgoing,
    pub(super) metrics: Metrics,
    pub(super) activity: Recorder,
    /// A request that takes this long is logged.
    pub(super) slow_request: Duration,
    pub(super) surveys: Surveys,
    /// The turns of overviews. Each keyspace has its own, because a scan of the ring takes much longer.
    pub(super) kv_overviews: Semaphore,
    pub(super) ring_overviews: Semaphore,
    /// `/readyz` reports that the node is stopping, so that load balancers choose another one.
    pub(super) stopping: AtomicBool,
    /// Tells the server when the last thread has dropped the state. So it must be the last field.
    pub(super) _in_use: Option<tokio::sync::mpsc::Sender<Infallible>>,
}

impl AppState {
    /// The longest transaction, or request of etcd's API: one of the largest values, and 512 KiB more. By default that is
    /// etcd's limit.
    pub(super) fn max_request_size(&self) -> usize {
        self.limits.value_size + (512 << 10)
    }

    pub(crate) fn new(admin: Arc<Admin>, tls: Option<Tls>, flags: &Flags) -> Self {
        let keyspace = admin.keyspace.clone();
        if let Some(tls) = &tls {
            let clock = keyspace.clock().clone();
            tls.set_clock(move || UNIX_EPOCH + clock.now());
        }
        let max_value_size =
            usize::try_from(flags.max_value_size.unwrap_or(DEFAULT_MAX_VALUE_SIZE).0).unwrap_or(usize::MAX);
        let limits = WriteLimits { value_size: max_value_size, txn_operations: flags.max_txn_ops.into() };
        let etcd_limits = match flags.max_value_size {
            Some(_) => limits,
            // etcd limits only the request, and Kubernetes stores values of more than 1 MiB.
            None => WriteLimits { value_size: usize::MAX, ..limits },
        };
        Self {
            keyspace: keyspace.clone(),
            ring: admin.ring.clone(),
            admin,
            limits,
            etcd_limits,
            gate: Gate::new(keyspace, tls.clone()),
            etcd: Etcd::new(tls.is_some()),
            load: LoadLimits::new(max_value_size),
            outgoing: Outgoing::new(memory::fit(RESPONSE_BUDGET)),
            events: Outgoing::new(memory::fit(RESPONSE_BUDGET)),
            metrics: Metrics::new(),
            activity: Recorder::default(),
            slow_request: flags.slow_request.0,
            surveys: Surveys::new(flags.cluster.clone()),
            kv_overviews: Semaphore::new(MAX_OVERVIEWS),
            ring_overviews: Semaphore::new(MAX_OVERVIEWS),
            stopping: AtomicBool::new(false),
            _in_use: None,
        }
    }
}
