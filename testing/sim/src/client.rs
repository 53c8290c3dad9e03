//! Simulated clients. Each runs the script of the torture test against one node and records the results.
#![allow(clippy::nonminimal_bool, reason = "the module was written before clippy covered it")]

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use muster_test_support::history::control::Control;
use muster_test_support::history::operation::{Call, Micros, Seen};
use muster_test_support::history::script::{Executor, Script};
use tokio::sync::{mpsc, oneshot};

use crate::recorder::Recorder;
use crate::service::Request;

/// How long a client waits for a response.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two operations. A shorter one would only make runs slower.
const PACE: Duration = Duration::from_millis(25);

/// The request queues of all nodes. A stopped node has none.
#[derive(Debug, Clone, Default)]
pub struct Nodes(Arc<Mutex<Vec<Option<mpsc::UnboundedSender<Request>>>>>);

impl Nodes {
    /// Sets the request queue of a node.
    pub fn set(&self, node: usize, requests: Option<mpsc::UnboundedSender<Request>>) {
        let mut nodes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if nodes.len() <= node {
            nodes.resize(node + 1, None);
        }
        nodes[node] = requests;
    }

    /// The number of nodes.
    pub fn count(&self) -> usize {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Calls a node. If it is stopped, the operation certainly had no effect.
    pub async fn ask(&self, node: usize, call: Call) -> Seen {
        let writes = call.writes();
        match self.send(node, |response| Request::Log(call, response)).await {
            Ok(seen) => seen,
            Err(NoResponse { why, may_apply: true }) if writes => Seen::Unknown(why.to_owned()),
            Err(NoResponse { why, .. }) => Seen::Failed(why.to_owned()),
        }
    }

    /// Makes a running node lose its record of a key of the ring.
    pub async fn lose_ring_record(&self, node: usize, key: &str) {
        let lost = self.send(node, |response| Request::RingLoss(key.to_owned(), response)).await;
        lost.expect("the node answers").expect("the disk works");
    }

    /// Sends a request to a node and waits for the response.
    pub(crate) async fn send<T>(
        &self,
        node: usize,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Result<T, NoResponse> {
        let (sender, response) = oneshot::channel();
        let requests = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(node).cloned().flatten();
        if !requests.is_some_and(|requests| requests.send(request(sender)).is_ok()) {
            return Err(NoResponse { why: "connection refused", may_apply: false });
        }
        match tokio::time::timeout(TIMEOUT, response).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(_)) => Err(NoResponse { why: "the connection was lost", may_apply: true }),
            Err(_) => Err(NoResponse { why: "no answer", may_apply: true }),
        }
    }
}

/// Why a request has no response.
#[derive(Debug)]
pub(crate) struct NoResponse {
    pub(crate) why: &'static str,
    /// Whether the node may have received the request.
    pub(crate) may_apply: bool,
}

/// A client.
#[derive(Debug, Clone)]
pub struct Worker {
    /// The number of the client, and of the node that it prefers.
    pub number: usize,
    /// The nodes.
    pub nodes: Nodes,
    /// Records the operations.
    pub recorder: Recorder,
    /// A defect that the checkers must find.
    pub control: Option<Control>,
}

impl Executor for Worker {
    fn now(&self) -> Micros {
        self.recorder.now()
    }

    fn nodes(&self) -> usize {
        self.nodes.count()
    }

    async fn perform(&self, call: &Call, behind: usize) -> Seen {
        let node = (self.number + behind) % self.nodes().max(1);
        let began = self.recorder.now();
        let sent = self.control.map_or_else(|| call.clone(), |control| control.apply_defect(call, behind, began));
        let seen = self.nodes.ask(node, sent).await;
        self.recorder.ended(self.number, node, began, call.clone(), seen.clone());
        seen
    }
}

impl Worker {
    /// Runs the script until `stop` is set.
    pub async fn work(self, script: Script, stop: Arc<AtomicBool>) {
        script.play(&self, PACE, &stop).await;
    }
}
