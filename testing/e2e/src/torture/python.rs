//! The Python client as a workload. The torture chooses and records the operations as it does for every client, and
//! `python_worker.py` performs them with `muster_client`:
//!
//! ```text
//! Worker, RingWorker, PythonDoor ── a connection per call ──> python_worker.py ── Client or AsyncClient ──> nodes
//! ```
//!
//! A request is one line of JSON. So is its result, and so is each message of a watch or a cache. Calls have the
//! client's default timeout.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_test_support::history::coordination::{
    ACCOUNTS, Coordination, Invocation, LOCK, Message, Reply, TTL, Transport, WAIT,
};
use muster_test_support::history::operation::Micros;
use muster_test_support::history::record::{FailedCall, Recorder};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;

use super::transport::HttpTransport;
use super::world::World;
use crate::process::READY_WITHIN;
use crate::{Process, until};

/// The classes under test. Each has a process of its own.
pub(super) const CLASSES: [&str; 2] = ["Client", "AsyncClient"];

/// A handle to a process of `python_worker.py`.
#[derive(Debug, Clone)]
pub struct Python {
    pub(super) name: String,
    socket: PathBuf,
    recorder: Recorder,
    calls: Arc<AtomicUsize>,
}

/// An exception of the Python client.
#[derive(Debug, Deserialize)]
pub(super) struct Exception {
    message: String,
    may_have_applied: bool,
}

/// The lines with which the worker responds to a request.
pub(super) struct Responses<'a> {
    python: &'a Python,
    request: Value,
    lines: Lines<BufReader<UnixStream>>,
}

impl Python {
    /// Starts a worker with one of the [`CLASSES`], and waits until it listens.
    ///
    /// # Errors
    /// When it does not, for example because the interpreter lacks `muster_client`.
    pub(super) async fn start(interpreter: &Path, class: &str, world: &World) -> Result<(Self, Process), String> {
        if let Err(error) = std::process::Command::new(interpreter).arg("--version").output() {
            return Err(format!("cannot run {}: {error}", interpreter.display()));
        }
        let name = format!("python-{class}");
        let socket = world.cluster.directory(&format!("{name}.socket"));
        let source = include_str!("python_worker.py");
        let script = world.cluster.directory("python_worker.py");
        std::fs::write(&script, source).map_err(|error| format!("{}: {error}", script.display()))?;
        let args = [script.display().to_string(), class.to_owned(), socket.display().to_string()];
        let mut process = Process::new(&name, interpreter.to_owned(), args.into_iter().chain(world.addresses.all()));
        process.spawn();
        until(READY_WITHIN, async || (process.has_logged("listening") || !process.is_running()).then_some(())).await;
        if !process.has_logged("listening") {
            return Err(format!("{name} did not start:\n{}", process.whole_log()));
        }
        Ok((Self { name, socket, recorder: world.recorder.clone(), calls: Arc::default() }, process))
    }

    /// Returns the number of calls and failures, for messages.
    pub(super) fn summary(&self) -> String {
        let failed = self.recorder.so_far().failed_calls.iter().filter(|call| call.client == self.name).count();
        format!("{}: {} calls, {failed} failed", self.name, self.calls.load(Ordering::Relaxed))
    }

    /// Sends a request that has one result.
    pub(super) async fn call<T: DeserializeOwned>(&self, request: Value) -> Result<T, Exception> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        self.send(request).await.next().await
    }

    /// Sends a request to the worker's method `request["method"]`. The other fields are its arguments.
    pub(super) async fn send(&self, request: Value) -> Responses<'_> {
        let mut stream = UnixStream::connect(&self.socket).await.expect("the Python worker listens");
        stream.write_all(format!("{request}\n").as_bytes()).await.expect("the Python worker reads");
        Responses { python: self, request, lines: BufReader::new(stream).lines() }
    }
}

impl Responses<'_> {
    /// Waits for the next result. An exception is also added to the record.
    ///
    /// # Panics
    /// When the worker hangs up, which it does after any exception that the client does not document.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Result<T, Exception> {
        let Python { name, recorder, .. } = self.python;
        let Ok(Some(line)) = self.lines.next_line().await else {
            panic!("{name} crashed on {}; see its log", self.request)
        };
        let result: Result<T, Exception> = serde_json::from_str(&line).expect("a result of the Python worker");
        if let Err(exception) = &result {
            let error = format!("{:.200}: {}", self.request.to_string(), exception.message);
            let failed = FailedCall { client: name.clone(), at: recorder.now(), error };
            recorder.so_far().failed_calls.push(failed);
        }
        result
    }
}

impl Exception {
    /// Converts the exception to the result of an operation, depending on whether a write may have been applied.
    pub(super) fn into_outcome<T>(self, failed: fn(String) -> T, unknown: fn(String) -> T) -> T {
        if self.may_have_applied { unknown(self.message) } else { failed(self.message) }
    }
}

/// The [`Transport`] through the Python client.
pub(super) struct PythonTransport {
    pub(super) python: Python,
    /// Sends compactions, because the Python client leaves administration to the command line.
    pub(super) plain: HttpTransport,
}

impl Transport for PythonTransport {
    fn now(&self) -> Micros {
        self.plain.now()
    }

    fn record<T>(&self, change: impl FnOnce(&mut Coordination) -> T) -> T {
        self.plain.record(change)
    }

    async fn send(&self, node: usize, invocation: &Invocation) -> Reply {
        let request = match invocation {
            Invocation::Txn(expected, writes) => {
                json!({ "method": "transact", "prefix": ACCOUNTS, "expected": expected, "writes": writes })
            }
            Invocation::ListAt(0) => return Reply::Failed("revisions begin at 1".to_owned()),
            Invocation::ListAt(revision) => json!({ "method": "list_at", "prefix": ACCOUNTS, "revision": revision }),
            Invocation::Lock => {
                json!({ "method": "lock", "name": LOCK, "ttl": TTL.as_secs_f64(), "wait": WAIT.as_secs_f64() })
            }
            // The lock renews itself.
            Invocation::Renew(lease) => json!({ "method": "check_lock", "lease": lease }),
            Invocation::Unlock(token) => json!({ "method": "unlock", "token": token }),
            Invocation::Compact(_) => return self.plain.send(node, invocation).await,
            Invocation::Grant
            | Invocation::GrantLasting
            | Invocation::Attach(..)
            | Invocation::LockWithin(..)
            | Invocation::Release(..) => {
                unreachable!("`work_through_library` does not send {invocation:?}")
            }
        };
        self.python.call(request).await.unwrap_or_else(|error| error.into_outcome(Reply::Failed, Reply::Unknown))
    }

    async fn watch(&self, _node: usize, prefix: &str, from: u64, mut emit: impl FnMut(Message) + Send) {
        let mut messages = self.python.send(json!({ "method": "watch", "prefix": prefix, "start": from })).await;
        while let Ok(message) = messages.next().await {
            let is_last = matches!(message, Message::Compacted(_));
            emit(message);
            if is_last {
                return;
            }
        }
    }
}
