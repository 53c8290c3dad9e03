//! The workers. Each sends one request after another over its own connection.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_client::Credentials;
use muster_client::api::session::{PARAMETER, Session, Ticket};
use muster_client::api::{ErrorBody, ErrorCode};
use muster_load::{Connection, Outcome, Worker, http};
use tokio::time::timeout;

use super::{Consistency, Mix};
use crate::socket::{self, Socket};

/// The connect timeout, which equals the client library's default.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// In a mixed load, one in this many requests is a write.
const WRITE_EVERY: u32 = 5;

/// Describes which requests the benchmark sends, and to which nodes.
#[derive(Debug, Clone)]
pub(super) struct BenchPlan {
    /// The address for writes and linearizable reads, if the leader can be reached.
    pub(super) leader: Option<String>,
    /// The URLs of all nodes that can be reached; never empty.
    pub(super) nodes: Vec<String>,
    pub(super) credentials: Credentials,
    /// The header lines that every request has.
    pub(super) headers: String,
    /// A random number in the prefix, so that a run overwrites and deletes only its own keys.
    pub(super) run: u32,
    pub(super) keys: u64,
    pub(super) value: Vec<u8>,
    pub(super) mix: Mix,
    pub(super) consistency: Consistency,
    /// The session that numbers the writes for deduplication, as the client library does. With `None`, writes are plain
    /// HTTP requests.
    pub(super) session: Option<Arc<Session>>,
}

impl BenchPlan {
    /// Returns the prefix of all keys that this run writes.
    pub(super) fn prefix(&self) -> String {
        format!("muster-bench/{:08x}/", self.run)
    }

    pub(super) fn build_workers(&self, count: usize) -> Vec<HttpWorker> {
        let plan = Arc::new(self.clone());
        let worker = |number| HttpWorker {
            plan: plan.clone(),
            writes: NodeConnection::new(true, number),
            reads: NodeConnection::new(self.consistency == Consistency::Linearizable, number),
            request: Vec::new(),
        };
        (0..count).map(worker).collect()
    }

    /// The address for a worker's next connection: the leader first if `to_leader`, then all nodes in turn.
    fn next_address(&self, to_leader: bool, worker: usize, attempt: usize) -> &str {
        match &self.leader {
            Some(leader) if to_leader && attempt == 0 => leader,
            _ => &self.nodes[(worker + attempt) % self.nodes.len()],
        }
    }

    /// Encodes a put of key number `key` into `request`. Keep the returned ticket until the response arrives, because
    /// dropping it tells the session that the write has finished.
    fn encode_put(&self, key: u64, request: &mut Vec<u8>) -> Option<Ticket> {
        let ticket = self.session.as_ref().map(Session::begin);
        let query = ticket.as_ref().map(|ticket| format!("?{PARAMETER}={}&timeout=1800ms", ticket.id()));
        let query = query.unwrap_or_default();
        http::encode_put_request(
            request,
            format_args!("/kv/muster-bench%2F{:08x}%2F{key:08}{query}", self.run),
            &self.headers,
            &self.value,
        );
        ticket
    }

    fn encode_get(&self, key: u64, request: &mut Vec<u8>) {
        let query = match self.consistency {
            Consistency::Local => "?consistency=local",
            Consistency::Linearizable => "?consistency=linearizable",
        };
        http::encode_get_request(
            request,
            format_args!("/kv/muster-bench%2F{:08x}%2F{key:08}{query}", self.run),
            &self.headers,
        );
    }

    async fn connect(&self, url: &str) -> io::Result<Connection<Box<dyn Socket>>> {
        let stream = timeout(CONNECT_TIMEOUT, socket::connect(url, &self.credentials, "http/1.1")).await??;
        Ok(Connection::new(stream, http::parse_response))
    }
}

/// Sends the requests of a plan. Writes and reads may go to different nodes.
pub(super) struct HttpWorker {
    plan: Arc<BenchPlan>,
    writes: NodeConnection,
    reads: NodeConnection,
    request: Vec<u8>,
}

impl Worker for HttpWorker {
    async fn send(&mut self, key: u64) -> Outcome {
        let is_write = match self.plan.mix {
            Mix::Write => true,
            Mix::Read => false,
            Mix::Mixed => rand::random_ratio(1, WRITE_EVERY),
        };
        if is_write {
            let _ticket = self.plan.encode_put(key, &mut self.request);
            self.writes.send_request(&self.plan, &self.request).await.map_or_else(Outcome::Failed, Outcome::Written)
        } else {
            self.plan.encode_get(key, &mut self.request);
            self.reads.send_request(&self.plan, &self.request).await.map_or_else(Outcome::Failed, Outcome::Read)
        }
    }
}

/// A worker's connection to one node. After a failure, it reconnects to another node.
struct NodeConnection {
    connection: Option<Connection<Box<dyn Socket>>>,
    to_leader: bool,
    worker: usize,
    attempt: usize,
}

impl NodeConnection {
    fn new(to_leader: bool, worker: usize) -> Self {
        Self { connection: None, to_leader, worker, attempt: 0 }
    }

    /// Sends `request` and waits for the response. Returns the latency, or a short description of the error.
    async fn send_request(&mut self, plan: &BenchPlan, request: &[u8]) -> Result<Duration, String> {
        let result = self.connect_and_send(plan, request).await;
        if result.is_err() {
            self.connection = None;
            self.attempt += 1;
        }
        result
    }

    async fn connect_and_send(&mut self, plan: &BenchPlan, request: &[u8]) -> Result<Duration, String> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => {
                let address = plan.next_address(self.to_leader, self.worker, self.attempt);
                let connection =
                    plan.connect(address).await.map_err(|error| format!("connect: {}", describe_io_error(&error)))?;
                self.connection.insert(connection)
            }
        };
        let sent = Instant::now();
        match connection.send_request(request).await {
            Ok(response) if (200..300).contains(&response.status) => Ok(sent.elapsed()),
            Ok(response) => Err(describe_error_response(response.status, connection.body(response))),
            Err(error) => Err(describe_io_error(&error)),
        }
    }
}

fn describe_io_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => "connection closed".to_owned(),
        io::ErrorKind::Other | io::ErrorKind::InvalidData => error.to_string(),
        kind => kind.to_string(),
    }
}

fn describe_error_response(status: u16, body: &[u8]) -> String {
    match serde_json::from_slice::<ErrorBody>(body) {
        Ok(ErrorBody { error }) if error.code != ErrorCode::Other => {
            let code = serde_json::to_value(error.code).ok().and_then(|code| code.as_str().map(str::to_owned));
            format!("{status} {}", code.unwrap_or_default())
        }
        _ => status.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan() -> BenchPlan {
        BenchPlan {
            leader: Some("l:1".to_owned()),
            credentials: Credentials::default(),
            headers: "Host: localhost\r\n".to_owned(),
            nodes: vec!["a:1".to_owned(), "b:1".to_owned()],
            run: 0xab,
            keys: 10,
            value: b"xy".to_vec(),
            mix: Mix::Write,
            consistency: Consistency::Linearizable,
            session: None,
        }
    }

    #[test]
    fn writes_start_at_the_leader_and_move_on_when_it_fails() {
        let plan = plan();
        let tried: Vec<_> = (0..3).map(|attempt| plan.next_address(true, 0, attempt)).collect();
        assert_eq!(tried, ["l:1", "b:1", "a:1"]);
        assert_eq!(plan.next_address(false, 0, 0), "a:1");
        assert_eq!(plan.next_address(false, 1, 0), "b:1");
    }

    #[test]
    fn requests_are_whole() {
        let mut request = Vec::new();
        plan().encode_put(7, &mut request);
        let expected = "PUT /kv/muster-bench%2F000000ab%2F00000007 HTTP/1.1\r\nHost: localhost\r\nSec-Muster-Client: 1\r\nContent-Length: 2\r\n\r\nxy";
        assert_eq!(String::from_utf8_lossy(&request), expected);
        BenchPlan { session: Some(Session::new(1)), ..plan() }.encode_put(7, &mut request);
        let expected = "PUT /kv/muster-bench%2F000000ab%2F00000007?session=00000000000000000000000000000001-1-1&timeout=1800ms HTTP/1.1\r\n";
        assert!(String::from_utf8_lossy(&request).starts_with(expected));
        plan().encode_get(7, &mut request);
        let expected = "GET /kv/muster-bench%2F000000ab%2F00000007?consistency=linearizable HTTP/1.1\r\nHost: localhost\r\nSec-Muster-Client: 1\r\n\r\n";
        assert_eq!(String::from_utf8_lossy(&request), expected);
    }

    #[test]
    fn errors_are_counted_by_what_the_server_called_them() {
        let body = br#"{"error":{"code":"no_leader","message":"","outcome":"not_applied"}}"#;
        assert_eq!(describe_error_response(503, body), "503 no_leader");
        assert_eq!(describe_error_response(502, b"<html>"), "502");
    }
}
