//! A `muster-node`.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::str::FromStr;
use std::time::Duration;

use muster_api::cluster::{Members, Status};
use uuid::Uuid;

use crate::http::Http;
use crate::process::Process;
use crate::{binaries, directory, until};

/// 10 s for an orderly stop, which takes a fraction of a second unless the machine is overloaded.
pub const STOP_WITHIN: Duration = Duration::from_secs(10);
/// 5 s for a simple request. A live node answers in milliseconds, a paused node never.
const ASK_WITHIN: Duration = Duration::from_secs(5);

/// A node and its data directory.
#[derive(Debug)]
pub struct Node {
    /// The process, for signals and its log.
    pub process: Process,
    name: String,
    dir: PathBuf,
    http: Option<SocketAddr>,
    peer: Option<SocketAddr>,
    host: Option<IpAddr>,
    pub(crate) uses_tls: bool,
}

impl Node {
    /// Creates a node with `--name`, `--data-dir` and these arguments, without starting it.
    pub fn new(name: &str, dir: &Path, more: impl IntoIterator<Item = String>) -> Self {
        let mut args = vec!["--name".to_owned(), name.to_owned()];
        args.extend(["--data-dir".to_owned(), dir.display().to_string()]);
        args.extend(more);
        let process = Process::new(name, binaries::program("muster-node"), args);
        Self {
            process,
            name: name.to_owned(),
            dir: dir.to_owned(),
            http: None,
            peer: None,
            host: None,
            uses_tls: false,
        }
    }

    /// Places the node on a simulated machine (see [`Net`](crate::netns::Net)). The ports of its `ready` line are
    /// reached at `host`.
    pub fn on(mut self, namespace: String, host: IpAddr) -> Self {
        self.process = self.process.in_netns(namespace);
        self.host = Some(host);
        self
    }

    /// Changes the address of the node's machine from the next start.
    pub fn moved(&mut self, host: IpAddr) {
        self.host = Some(host);
    }

    /// Changes `--http` from the next start. This also keeps a port across [`Self::wipe`], which forgets a random one.
    pub fn set_http(&mut self, address: SocketAddr) {
        let args = self.process.args_mut();
        let flag = args.iter().position(|arg| arg == "--http").expect("the node has --http");
        args[flag + 1] = address.to_string();
    }

    /// Starts the node without waiting.
    pub fn spawn(&mut self) {
        self.process.spawn();
    }

    /// Waits until the node is ready, and records its addresses.
    pub async fn ready(&mut self) {
        let ready = self.process.ready().await;
        let seen = |at: SocketAddr| SocketAddr::new(self.host.unwrap_or(at.ip()), at.port());
        self.http = Some(seen(ready.http));
        self.peer = ready.peer.map(seen);
    }

    /// Starts the node and waits until it is ready.
    pub async fn start(&mut self) {
        self.spawn();
        self.ready().await;
    }

    /// `kill -9`.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends SIGTERM and waits for the node to end.
    pub async fn stop(&mut self) -> ExitStatus {
        self.process.terminate(STOP_WITHIN).await
    }

    /// Whether the process runs.
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// Name of the node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Data directory of the node.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Client address from the `ready` line.
    ///
    /// # Panics
    /// When the node has never been ready.
    pub fn http(&self) -> SocketAddr {
        self.http.unwrap_or_else(|| panic!("{} has never been ready", self.name))
    }

    /// Peer address from the `ready` line.
    ///
    /// # Panics
    /// When the `ready` line had none.
    pub fn peer(&self) -> SocketAddr {
        self.peer.unwrap_or_else(|| panic!("{} has not reported its peer address", self.name))
    }

    /// Client endpoint, `http://host:port` or `https://host:port`.
    pub fn endpoint(&self) -> String {
        format!("{}://{}", if self.uses_tls { "https" } else { "http" }, self.http())
    }

    /// URL on the client port; `path` begins with `/`.
    pub fn url(&self, path: &str) -> String {
        format!("{}{path}", self.endpoint())
    }

    /// Status of the node; `None` when it does not answer.
    pub async fn status(&self, http: &Http) -> Option<Status> {
        http.get(self.url("/cluster/status")).within(ASK_WITHIN).send().await.ok()?.parsed()
    }

    /// Members according to the node; `None` when it does not answer.
    pub async fn members(&self, http: &Http) -> Option<Members> {
        http.get(self.url("/cluster/members")).within(ASK_WITHIN).send().await.ok()?.parsed()
    }

    /// Value of a series in `/metrics`, given by its name and labels. `None` when the node does not answer or has no
    /// such series.
    pub async fn metric<T: FromStr>(&self, http: &Http, series: &str) -> Option<T> {
        let page = http.get(self.url("/metrics")).within(ASK_WITHIN).send().await.ok()?;
        let text = page.text();
        let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?;
        value.parse().ok()
    }

    /// Number of datagrams and connections that the node dropped for this reason; `None` when it does not answer.
    pub async fn dropped(&self, http: &Http, reason: &str) -> Option<u64> {
        self.metric(http, &format!("muster_gossip_dropped_total{{reason=\"{reason}\"}}")).await
    }

    /// Identity of the node. Retries once: after a simulated power failure, the first request may use a dead
    /// connection.
    ///
    /// # Panics
    /// When the node does not answer.
    pub async fn id(&self, http: &Http) -> Uuid {
        let told = until(ASK_WITHIN, async || self.members(http).await).await;
        told.unwrap_or_else(|| panic!("{} does not report its identity", self.name)).local
    }

    /// Removes the data directory, to simulate a lost volume.
    ///
    /// # Panics
    /// When the node runs.
    pub fn wipe(&mut self) {
        assert!(!self.is_running(), "stop {} first", self.name);
        directory::remove(&self.dir).expect("remove a node's data");
    }
}
