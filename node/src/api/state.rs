//! The state that every handler is given.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use actix_web::http::header::HeaderValue;
use muster_listener::Outgoing;
use uuid::Uuid;

use super::activity::Recorder;
use super::answer;
use super::metrics::Metrics;
use crate::api::admin::Admin;
use crate::api::admission::Admission;
use crate::kv::service::Keyspace;
use crate::ring::Ring;

/// 256 MiB of long responses that clients have not read yet: fifty of the longest pages, or sixteen of the longest
/// values.
const RESPONSE_BUDGET: usize = 256 << 20;

/// Shared by all workers.
#[derive(Debug)]
pub(crate) struct AppState {
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) ring: Arc<Ring>,
    pub(super) admin: Arc<Admin>,
    pub(super) max_value_size: usize,
    /// The value of `Muster-Node`.
    pub(super) node: HeaderValue,
    pub(super) admission: Admission,
    pub(super) outgoing: Outgoing,
    /// Watches have a budget of their own, because their clients may leave events unread for minutes.
    pub(super) events: Outgoing,
    pub(super) metrics: Metrics,
    pub(super) activity: Recorder,
    /// `/readyz` reports that the node is stopping, so that load balancers choose another one.
    pub(super) stopping: AtomicBool,
    /// Tells the server when the last thread has dropped the state. So it must be the last field.
    pub(super) _in_use: Option<tokio::sync::mpsc::Sender<Infallible>>,
}

impl AppState {
    pub(crate) fn new(
        id: Uuid,
        keyspace: Arc<Keyspace>,
        ring: Arc<Ring>,
        admin: Arc<Admin>,
        max_value_size: usize,
    ) -> Self {
        Self {
            keyspace,
            ring,
            admin,
            max_value_size,
            node: answer::id(id),
            admission: Admission::new(max_value_size),
            outgoing: Outgoing::new(RESPONSE_BUDGET),
            events: Outgoing::new(RESPONSE_BUDGET),
            metrics: Metrics::new(),
            activity: Recorder::default(),
            stopping: AtomicBool::new(false),
            _in_use: None,
        }
    }
}
