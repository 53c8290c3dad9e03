//! A cluster of either store, open or secured. It can gain a node, and run on restored data.

use std::cell::RefCell;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use muster_client::Credentials;
use muster_e2e::etcd::{self, prefix};
use muster_e2e::{Process, binaries, cli, eventually};
use muster_etcd_wire::messages::{RangeRequest, RangeResponse};
use muster_etcd_wire::{Client, Method};
use muster_secret::{IssuedCertificate, SecretFile, Secrets};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::options::Options;
use crate::versus::{ETCD_QUOTA, free_addresses};

/// etcd needs several seconds to index half a million keys, and longer on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// A server may accept connections long before it responds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const HTTP_PORT_FLAG: &str = "--listen-client-http-urls";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Store {
    Muster,
    Etcd,
}

impl Store {
    pub(super) fn program(self, options: &Options) -> PathBuf {
        match self {
            Self::Muster => binaries::program("muster-node"),
            Self::Etcd => options.etcd.clone().unwrap_or_else(|| etcd::program("etcd")),
        }
    }
}

/// The name and the addresses of a node. Its data directory has the same name.
#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) client: SocketAddr,
    pub(super) peer: SocketAddr,
}

impl Member {
    pub(super) fn new(name: String) -> Self {
        let [client, peer] = free_addresses();
        Self { name, client, peer }
    }
}

pub(super) struct Servers {
    pub(super) store: Store,
    pub(super) python: PathBuf,
    program: PathBuf,
    /// etcd's certificates come from a secret too, so that both stores use the same algorithms.
    secret: Option<SecretFile>,
    processes: RefCell<Vec<Process>>,
    // Dropped last, so that the processes end before their directories are removed.
    dir: TempDir,
}

impl Servers {
    /// Creates the directory and the secret, but starts no process.
    pub(super) fn new(store: Store, is_secured: bool, options: &Options) -> Self {
        let dir = tempfile::Builder::new().prefix("muster-breadth-").tempdir().unwrap();
        let secret = is_secured.then(|| {
            let file = dir.path().join("secret");
            fs::write(&file, Secrets::generate(false).unwrap().to_text()).unwrap();
            SecretFile::open(&file).unwrap()
        });
        let (program, python) = (store.program(options), options.python.clone());
        Self { store, python, program, secret, processes: RefCell::default(), dir }
    }

    /// Returns a path in the cluster's temporary directory.
    pub(super) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub(super) fn url(&self, address: SocketAddr) -> String {
        format!("{}://{address}", if self.is_secured() { "https" } else { "http" })
    }

    pub(super) fn is_secured(&self) -> bool {
        self.secret.is_some()
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.processes.borrow().iter().map(Process::pid).collect()
    }

    /// Starts a node of the cluster with these `voters`. It joins as a learner unless it is one of them.
    pub(super) fn spawn(&self, member: &Member, voters: &[Member]) {
        let Member { name, client, peer } = member;
        let is_voter = voters.iter().any(|voter| voter.name == *name);
        let mut args = vec![format!("--name={name}"), format!("--data-dir={}", self.path(name))];
        if self.store == Store::Muster {
            args.extend([format!("--http={client}"), format!("--peer={peer}"), format!("--voters={}", voters.len())]);
            if voters.len() > 1 || !is_voter {
                args.extend(voters.iter().map(|voter| format!("--join={}", voter.peer)));
            }
            args.extend(self.is_secured().then(|| format!("--secret={}", self.path("secret"))));
        } else {
            let all = voters.iter().chain((!is_voter).then_some(member));
            let all = Vec::from_iter(all.map(|member| format!("{}={}", member.name, self.url(member.peer))));
            args.extend(["listen", "advertise"].map(|role| format!("--{role}-client-urls={}", self.url(*client))));
            args.extend(["listen", "initial-advertise"].map(|role| format!("--{role}-peer-urls={}", self.url(*peer))));
            args.push(format!("--initial-cluster={}", all.join(",")));
            args.push(format!("--initial-cluster-state={}", if is_voter { "new" } else { "existing" }));
            args.extend([ETCD_QUOTA, "--log-level=error"].map(str::to_owned));
            args.extend(self.prepare_tls_for_etcd(member));
        }
        let mut process = Process::new(name, self.program.clone(), args);
        process.spawn();
        self.processes.borrow_mut().push(process);
    }

    /// Writes the member's certificate, and returns the flags for it.
    fn prepare_tls_for_etcd(&self, Member { name, client, .. }: &Member) -> Vec<String> {
        let Some(secret) = &self.secret else { return Vec::new() };
        let issued =
            secret.current().signing_ca().issue_server_certificate(&[client.ip().to_string()], SystemTime::now());
        let dir = self.write_certificate(&format!("{name}-tls"), &issued.unwrap());
        let mut flags = vec![
            format!("--cert-file={dir}/cert.pem"),
            format!("--key-file={dir}/key.pem"),
            format!("--trusted-ca-file={dir}/ca.pem"),
            "--client-cert-auth".to_owned(),
            "--peer-auto-tls".to_owned(),
            "--enable-grpc-gateway=false".to_owned(),
        ];
        // On a TLS port that also serves HTTP, etcd's gRPC is slower. Older releases cannot separate the two.
        let help = Command::new(&self.program).arg("--help").output().unwrap();
        if String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).contains(HTTP_PORT_FLAG) {
            flags.push(format!("{HTTP_PORT_FLAG}=https://{}:0", client.ip()));
        }
        flags
    }

    /// Kills the node that was started last.
    pub(super) fn kill_newest(&self) {
        self.processes.borrow_mut().pop().expect("a node runs").kill();
    }

    /// Writes the profile of an existing user into the directory `profile`.
    pub(super) async fn write_profile(&self, user: &str, member: &Member) {
        if self.store == Store::Muster {
            let [url, secret, dir] = [self.url(member.client), self.path("secret"), self.path("profile")];
            self.run("muster", &["-e", &url, "--secret", &secret, "user", "profile", user, &dir]).await;
        } else {
            let issued = self.secret.as_ref().unwrap().current().signing_ca().issue_user_certificate(user, "0", None);
            self.write_certificate("profile", &issued.unwrap());
        }
    }

    fn write_certificate(&self, name: &str, issued: &IssuedCertificate) -> String {
        let (dir, (cert, key)) = (self.path(name), issued.to_pem());
        let ca = self.secret.as_ref().unwrap().current().signing_ca().pem();
        fs::create_dir_all(&dir).unwrap();
        for (file, pem) in [("ca.pem", ca), ("cert.pem", cert), ("key.pem", key)] {
            fs::write(format!("{dir}/{file}"), pem).unwrap();
        }
        dir
    }

    pub(super) fn root_credentials(&self) -> Credentials {
        let mut credentials = Credentials::default();
        credentials.issuer = self.secret.clone().map(SecretFile::into_issuer);
        credentials
    }

    /// Opens a gRPC connection. Returns `None` if the node refuses it.
    pub(super) async fn connect(&self, member: &Member, credentials: &Credentials) -> Option<Client> {
        if !self.is_secured() {
            return etcd::connect_once(member.client).await.ok();
        }
        let mut config = credentials.tls().unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let socket = TcpStream::connect(member.client).await.ok()?;
        socket.set_nodelay(true).unwrap();
        let socket = TlsConnector::from(Arc::new(config)).connect(member.client.ip().into(), socket).await.ok()?;
        Client::new(socket, &self.url(member.client)).await.ok()
    }

    /// Waits until the node serves linearizable reads, or its own copy of `key` if there is one. Connects as root.
    pub(super) async fn wait_until_serving(&self, member: &Member, key: Option<&str>) -> Client {
        let request = RangeRequest { serializable: key.is_some(), ..prefix(key.unwrap_or("none")) };
        let probe = async || {
            let client = self.connect(member, &self.root_credentials()).await?;
            let response: RangeResponse = client.call_unary(Method::Range, &request).await.ok()?;
            (response.kvs.len() == usize::from(key.is_some())).then_some(client)
        };
        eventually(&format!("{:?} serves reads", self.store), START_TIMEOUT, async || {
            for process in self.processes.borrow_mut().iter_mut() {
                assert!(process.is_running(), "{:?} has ended:\n{}", self.store, process.run_log());
            }
            timeout(PROBE_TIMEOUT, probe()).await.ok()?
        })
        .await
    }

    /// Returns the path of a program that lies next to the server.
    pub(super) fn tool(&self, name: &str) -> String {
        self.program.with_file_name(name).display().to_string()
    }

    /// Runs a [tool](Self::tool) that must succeed, and returns its standard output.
    pub(super) async fn run(&self, tool: &str, args: &[&str]) -> String {
        cli::slow_system(&self.tool(tool), args).await.exits(0).out
    }
}
