//! A bucket in memory that misbehaves on command, in ways that MinIO and Garage cannot. It also stands in for EC2's
//! metadata service. It checks no signatures, and has one page for each listing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use reqwest::Url;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const CREDENTIALS: &str =
    r#"{"AccessKeyId":"id","SecretAccessKey":"secret","Token":"token","Expiration":"2100-01-01T00:00:00Z"}"#;

/// Serves the bucket of [`crate::s3::URL`] until it is dropped.
#[derive(Debug)]
pub struct FakeS3 {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    _task: JoinSet<()>,
}

/// The objects and the behavior of a [`FakeS3`].
#[derive(Debug, Default)]
pub struct State {
    /// Whether objects cannot be overwritten. They can never be deleted.
    pub is_locked: bool,
    /// Whether the first upload of each object is stored, but gets status 500.
    pub loses_responses: bool,
    /// Replaces the responses to some requests.
    pub fault: Option<Fault>,
    objects: BTreeMap<String, Vec<u8>>,
}

/// A response that replaces the right one.
#[derive(Debug, Clone, Copy)]
pub struct Fault {
    /// A part of the path and query of the affected requests.
    pub target: &'static str,
    /// The number of requests that are still to be affected.
    pub remaining: usize,
    /// The status of the response.
    pub status: u16,
    /// The body of the response.
    pub body: &'static str,
}

impl FakeS3 {
    /// Starts an empty bucket.
    ///
    /// # Panics
    /// When no port is free.
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("it is bound");
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(serve(client, shared.clone()));
            }
        });
        Self { address, state, _task: task }
    }

    /// The environment variables with which a program gets both its credentials and its objects from this server.
    pub fn variables(&self) -> [(&'static str, String); 2] {
        ["AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT"].map(|name| (name, format!("http://{}", self.address)))
    }

    /// Locks the state.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn respond(&mut self, method: &str, url: &Url, body: Vec<u8>) -> (u16, Vec<u8>) {
        if let Some(fault) = self.fault.as_mut().filter(|it| it.remaining > 0 && url.as_str().contains(it.target)) {
            fault.remaining -= 1;
            return (fault.status, fault.body.into());
        }
        let error = |status, code| (status, format!("<Error><Code>{code}</Code><Message>No</Message></Error>").into());
        let Some(key) = url.path().strip_prefix("/backups") else {
            return (200, if url.path().ends_with("/role") { CREDENTIALS } else { "role" }.into());
        };
        match (method, key.trim_start_matches('/')) {
            ("GET", "") => (200, self.list(&url.query_pairs().into_owned().collect()).into()),
            ("GET", key) => self.objects.get(key).map_or(error(404, "NoSuchKey"), |object| (200, object.clone())),
            ("PUT", key) if !(self.is_locked && self.objects.contains_key(key)) => {
                let is_new = self.objects.insert(key.to_owned(), body).is_none();
                if is_new && self.loses_responses { error(500, "InternalError") } else { (200, Vec::new()) }
            }
            _ => error(403, "AccessDenied"),
        }
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let [prefix, after] = ["prefix", "start-after"].map(|name| query.get(name).map_or("", String::as_str));
        let mut entries = BTreeSet::new();
        for (key, object) in self.objects.iter().filter(|(key, _)| key.as_str() > after) {
            let Some(rest) = key.strip_prefix(prefix) else { continue };
            entries.insert(match rest.split_once('/').filter(|_| query.contains_key("delimiter")) {
                Some((dir, _)) => format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    object.len()
                ),
            });
        }
        format!("<ListBucketResult><IsTruncated>false</IsTruncated>{}</ListBucketResult>", String::from_iter(entries))
    }
}

/// Responds to one request.
async fn serve(client: TcpStream, state: Arc<Mutex<State>>) -> Option<()> {
    let mut client = BufReader::new(client);
    let mut head = String::new();
    while client.read_line(&mut head).await.ok()? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body).await.ok()?;
    let mut words = head.split(' ');
    let (method, url) = (words.next()?, Url::parse(&format!("http://host{}", words.next()?)).ok()?);

    let (status, body) = state.lock().ok()?.respond(method, &url, body);
    let header = if body.starts_with(b"<html>") { "Content-Type: text/html" } else { "ETag: \"1\"" };
    let head = format!(
        "HTTP/1.1 {status} -\r\nConnection: close\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n{header}\r\n\
         Content-Length: {}\r\n\r\n",
        body.len()
    );
    client.write_all(&[head.as_bytes(), &body].concat()).await.ok()
}
