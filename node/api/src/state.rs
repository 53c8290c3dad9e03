//! The state shared by all handlers.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, UNIX_EPOCH};

use muster_api::txn::DEFAULT_MAX_OPERATIONS;
use muster_common::fair::FairSemaphore;
use muster_listener::{Ceiling, PortBudgets, ResponseBudget, Tls};
use muster_server::admin::handover::Handover;
use muster_server::admin::inspector::Inspector;
use muster_server::admin::{Admin, Reporter};
use muster_server::flags::{DEFAULT_MAX_VALUE_SIZE, Flags};
use muster_server::lifecycle::Services;
use muster_server::maintenance::healer::Healer;
use muster_server::service::backup::Backups;
use muster_server::service::identity::NodeIdentity;
use muster_server::service::kv::Keyspace;
use muster_server::service::ring::Ring;
use muster_store::memory;

use super::activity::ActivityRecorder;
use super::etcd::EtcdApiState;
use super::gate::AuthGate;
use super::http::{ClusterReportCache, Metrics};
use super::limits::LoadLimits;
use super::ring_queue::RingQueue;

/// How many summary scans (`/usage`, `/leases`, `/locks`) may run concurrently on each keyspace. Further requests wait
/// for a permit.
const MAX_CONCURRENT_SUMMARY_SCANS: usize = 2;

/// The default of `--max-txn-ops` in etcd's API, which is etcd's own.
const DEFAULT_ETCD_TXN_OPERATIONS: usize = 128;

/// The write limits of one API.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteLimits {
    /// The maximum size of a value in bytes.
    pub(super) value_size: usize,
    /// The maximum number of conditions in a transaction, and of operations in each branch.
    pub(super) txn_operations: usize,
}

impl WriteLimits {
    /// The maximum total number of conditions and operations in a transaction, including nested ones. A limit is needed
    /// because computing the results takes quadratic time.
    pub(super) fn max_nested_operations(self) -> usize {
        8 * self.txn_operations
    }

    /// The maximum number of array items and object members in a JSON request of etcd's API. It is high enough for the
    /// largest allowed transaction.
    pub(super) fn max_json_elements(self) -> usize {
        32 * self.max_nested_operations()
    }

    /// Like [`Self::max_json_elements`] for `/txn`, which has no nesting. With all their fields, a condition has 11
    /// elements, and an operation of either branch has 8.
    pub(super) fn max_flat_json_elements(self) -> usize {
        32 * self.txn_operations
    }
}

/// The state that all request handlers share, across all worker threads.
#[derive(Debug)]
pub(crate) struct AppState {
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) ring: Arc<Ring>,
    pub(super) ring_queue: RingQueue,
    pub(super) identity: Arc<NodeIdentity>,
    pub(super) backups: Arc<Backups>,
    pub(super) reporter: Arc<Reporter>,
    pub(super) admin: Arc<Admin>,
    pub(super) handover: Arc<Handover>,
    pub(super) healer: Arc<Healer>,
    pub(super) inspector: Arc<Inspector>,
    pub(super) limits: WriteLimits,
    /// The write limits for etcd's API, which may allow larger values than `limits`, and fewer operations.
    pub(super) etcd_limits: WriteLimits,
    pub(super) gate: AuthGate,
    pub(super) etcd: EtcdApiState,
    /// The memory that all budgets of the client port share.
    pub(super) ceiling: Ceiling,
    pub(super) load_limits: LoadLimits,
    pub(super) response_budget: ResponseBudget,
    /// The memory budget for unread watch events. It is separate from `response_budget`, because clients may leave
    /// events unread for minutes.
    pub(super) event_budget: ResponseBudget,
    pub(super) metrics: Metrics,
    pub(super) activity: ActivityRecorder,
    /// Requests that take at least this long are logged.
    pub(super) slow_request: Duration,
    pub(super) cluster_reports: ClusterReportCache,
    /// Permits for summary scans such as `/usage`. Each keyspace has its own permits, because scanning the ring takes
    /// much longer.
    pub(super) kv_scan_permits: FairSemaphore,
    pub(super) ring_scan_permits: FairSemaphore,
    /// Set when shutdown begins. `/readyz` then fails, so that load balancers choose another node.
    pub(super) stopping: AtomicBool,
    /// Dropping this sender tells the server that the state has been released. It must be the last field, so that it is
    /// dropped after all others.
    pub(super) _in_use: Option<tokio::sync::mpsc::Sender<Infallible>>,
}

impl AppState {
    /// The size limit for a transaction or an etcd request: the largest value plus 512 KiB. With default flags, this
    /// equals etcd's limit.
    pub(super) fn max_request_size(&self) -> usize {
        self.limits.value_size + (512 << 10)
    }

    /// The write limits for `/txn`. Values may be as large as in etcd's API, because `muster revert` uses this route and
    /// must be able to restore anything that was written there.
    pub(super) fn txn_limits(&self) -> WriteLimits {
        WriteLimits { value_size: self.etcd_limits.value_size, ..self.limits }
    }

    /// Lets the node warn before a budget that clients can hold for long is full.
    pub(super) fn report_budgets(&self, port: PortBudgets) {
        let limits = &self.load_limits;
        self.reporter.set_client_budgets(vec![
            ("connections", port.connections),
            ("HTTP/2 calls", port.calls),
            ("watches", limits.watches.clone()),
            ("watches on ranges that are not prefixes", limits.range_watches.clone()),
            ("waiting requests", limits.waiting.clone()),
            ("unread responses", self.response_budget.budget().clone()),
            ("unread watch events", self.event_budget.budget().clone()),
        ]);
    }

    pub(crate) fn new(services: &Services, tls: Option<Tls>, flags: &Flags) -> Self {
        let Services { identity, keyspace, ring, backups, reporter, admin, handover, healer, inspector, external_host } =
            services.clone();
        if let Some(tls) = &tls {
            let clock = keyspace.clock().clone();
            tls.set_clock(move || UNIX_EPOCH + clock.now());
            tls.set_external_address(external_host);
        }
        let max_value_size =
            usize::try_from(flags.max_value_size.unwrap_or(DEFAULT_MAX_VALUE_SIZE).0).unwrap_or(usize::MAX);
        let txn_operations = |default| flags.max_txn_ops.map_or(default, usize::from);
        let limits = WriteLimits { value_size: max_value_size, txn_operations: txn_operations(DEFAULT_MAX_OPERATIONS) };
        let etcd_limits = WriteLimits {
            // By default, don't limit the size of individual values. etcd limits only the whole request, and Kubernetes
            // stores values of more than 1 MiB.
            value_size: flags.max_value_size.map_or(usize::MAX, |_| max_value_size),
            txn_operations: txn_operations(DEFAULT_ETCD_TXN_OPERATIONS),
        };
        let ceiling = Ceiling::new(memory::CLIENTS.growing_bytes());
        Self {
            keyspace: keyspace.clone(),
            ring,
            ring_queue: RingQueue::new(),
            identity,
            backups,
            reporter,
            admin,
            handover,
            healer,
            inspector,
            limits,
            etcd_limits,
            gate: AuthGate::new(keyspace, tls.clone()),
            etcd: EtcdApiState::new(tls.is_some()),
            load_limits: LoadLimits::new(&ceiling, max_value_size),
            response_budget: ResponseBudget::under(&ceiling, memory::RESPONSES.bytes()),
            event_budget: ResponseBudget::under(&ceiling, memory::EVENTS.bytes()),
            ceiling,
            metrics: Metrics::new(),
            activity: ActivityRecorder::default(),
            slow_request: flags.slow_request.0,
            cluster_reports: ClusterReportCache::new(flags.cluster.to_string()),
            kv_scan_permits: FairSemaphore::new(MAX_CONCURRENT_SUMMARY_SCANS),
            ring_scan_permits: FairSemaphore::new(MAX_CONCURRENT_SUMMARY_SCANS),
            stopping: AtomicBool::new(false),
            _in_use: None,
        }
    }
}
