//! A stand-in for a node. It hangs, closes the connection, or sends any response, as the test says.
//!
//! It forces failures that a real cluster shows only rarely. The behaviour of a healthy cluster is tested with real
//! nodes, in `testing/e2e/`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// A request that the stand-in received.
#[derive(Debug, Clone)]
pub struct Request {
    /// How many connections the server had accepted before the one that carried this request.
    pub connection: usize,
    /// Such as `GET`.
    pub method: String,
    /// Path and query.
    pub target: String,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    /// The whole body.
    pub body: Vec<u8>,
}

impl Request {
    /// The value of the header with this name in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// The target without its query.
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }
}

/// The reaction to a request.
#[derive(Debug, Clone)]
pub enum Action {
    /// Answer with this status, these headers and this body.
    Answer(u16, Vec<(&'static str, String)>, String),
    /// Never answer.
    Hang,
    /// Close the connection without a response.
    BreakOff,
    /// Wait before the reaction.
    Late(Duration, Box<Action>),
}

/// A response of the node with the id `node`.
pub fn answer(status: u16, node: u128, body: &str) -> Action {
    Action::Answer(status, vec![("Muster-Node", id(node))], body.to_owned())
}

/// An error of a node.
pub fn error(status: u16, code: &str, outcome: &str) -> Action {
    let body = format!(r#"{{"error":{{"code":"{code}","message":"as told","outcome":{outcome}}}}}"#);
    answer(status, 1, &body)
}

/// The id of the node with this number.
pub fn id(node: u128) -> String {
    uuid::Uuid::from_u128(node).to_string()
}

/// The response to a put.
pub fn put(revision: u64) -> Action {
    answer(200, 1, &format!(r#"{{"key":"k","revision":{revision},"created":false}}"#))
}

/// The response to a get.
pub fn value(body: &str, revision: u64) -> Action {
    let headers = vec![
        ("Muster-Node", id(1)),
        ("ETag", format!("\"{revision}\"")),
        ("Muster-Create-Revision", "1".to_owned()),
        ("Muster-Revision", revision.to_string()),
    ];
    Action::Answer(200, headers, body.to_owned())
}

/// The response to a request for a key of the ring that has `siblings` values. Its context is `seen`.
pub fn ring(status: u16, siblings: usize, body: &str) -> Action {
    let headers = vec![
        ("Muster-Node", id(1)),
        ("Muster-Context", "seen".to_owned()),
        ("Muster-Siblings", siblings.to_string()),
        ("Muster-Layout", "1".to_owned()),
        ("Muster-Copies", "2/3".to_owned()),
    ];
    Action::Answer(status, headers, body.to_owned())
}

/// A server on its own port. It ends when it is dropped.
pub struct StandIn {
    /// Where the server listens.
    pub address: String,
    seen: Arc<Mutex<Vec<Request>>>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl StandIn {
    /// Starts a server that reacts to each request as `behaviour` says.
    pub async fn start(behaviour: impl Fn(&Request) -> Action + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let behaviour = Arc::new(behaviour);
        let log = seen.clone();
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(stream, connections.len(), behaviour.clone(), log.clone()));
            }
        });
        Self { address, seen, task }
    }

    /// All requests to `/kv` so far.
    pub fn kv(&self) -> Vec<Request> {
        self.all().into_iter().filter(|request| request.path().starts_with("/kv")).collect()
    }

    /// All requests so far.
    pub fn all(&self) -> Vec<Request> {
        self.seen.lock().unwrap().clone()
    }
}

/// An address where no server listens.
pub async fn nobody() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    listener.local_addr().unwrap().to_string()
}

async fn serve(
    mut stream: TcpStream,
    connection: usize,
    behaviour: Arc<impl Fn(&Request) -> Action>,
    log: Arc<Mutex<Vec<Request>>>,
) -> Option<()> {
    loop {
        let request = Request { connection, ..read(&mut stream).await? };
        log.lock().unwrap().push(request.clone());
        let mut action = behaviour(&request);
        while let Action::Late(wait, then) = action {
            tokio::time::sleep(wait).await;
            action = *then;
        }
        match action {
            Action::Answer(status, headers, body) => {
                let mut text = format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n", body.len());
                for (name, value) in headers {
                    text.push_str(&format!("{name}: {value}\r\n"));
                }
                stream.write_all(format!("{text}\r\n{body}").as_bytes()).await.ok()?;
            }
            Action::Hang => std::future::pending().await,
            Action::BreakOff | Action::Late(..) => return None,
        }
    }
}

async fn read(stream: &mut TcpStream) -> Option<Request> {
    let mut bytes = Vec::new();
    let head = loop {
        if let Some(end) = bytes.windows(4).position(|four| four == b"\r\n\r\n") {
            break end + 4;
        }
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    };
    let text = String::from_utf8(bytes[..head].to_vec()).ok()?;
    let mut lines = text.lines();
    let mut first = lines.next()?.split(' ');
    let method = first.next()?.to_owned();
    let target = first.next()?.to_owned();
    let headers: Vec<(String, String)> = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        .collect();
    let mut request = Request { connection: 0, method, target, headers, body: Vec::new() };
    let length = request.header("content-length").and_then(|length| length.parse().ok()).unwrap_or(0);
    while bytes.len() < head + length {
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    }
    request.body = bytes[head..head + length].to_vec();
    Some(request)
}
