//! The names, ports, directories and arguments of all processes.

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::sleep;

use crate::failure::{Failure, Status};
use crate::output::shell_quote;

/// The configuration of all processes of the local cluster.
#[derive(Debug)]
pub(super) struct ClusterSpec {
    /// The cluster's name.
    pub(super) cluster: String,
    pub(super) dir: PathBuf,
    pub(super) secret: Option<PathBuf>,
    pub(super) registry: ProcessSpec,
    pub(super) nodes: Vec<ProcessSpec>,
}

/// How to start and reach one process.
#[derive(Debug)]
pub(super) struct ProcessSpec {
    pub(super) name: String,
    pub(super) program: PathBuf,
    pub(super) args: Vec<String>,
    scheme: &'static str,
    pub(super) http: u16,
    /// The peer port, or `None` for the registry.
    pub(super) peer: Option<u16>,
    pub(super) log: PathBuf,
}

impl ProcessSpec {
    pub(super) fn url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.http)
    }

    /// Returns the URL for health checks, which use plain HTTP even in a secured cluster.
    pub(super) fn health_check_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.http)
    }

    /// Returns the shell command that starts this process manually.
    pub(super) fn command_line(&self) -> String {
        let program = self.program.display().to_string();
        std::iter::once(&program).chain(&self.args).map(shell_quote).collect::<Vec<_>>().join(" ")
    }
}

impl ClusterSpec {
    /// Finds the programs, checks the ports, and creates the directory. Starts nothing.
    pub(super) async fn prepare(
        dir: &Path,
        nodes: u8,
        base_port: u16,
        registry_port: u16,
        cluster: &str,
    ) -> Result<Self, Failure> {
        let registry_program = find_program("muster-registry")?;
        let node_program = find_program("muster-node")?;
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|error| {
            Failure::new(Status::Failed, format!("failed to create {}: {error}; choose another --dir", dir.display()))
        })?;
        // Make the path absolute, so that the printed command lines work in any directory.
        let dir = dir.canonicalize()?;
        let mut ports = PortAllocator::default();
        let registry_http = ports.allocate(registry_port, "the registry", "--registry-port").await?;
        let path = |name: &str| dir.join(name).display().to_string();
        let address = |port: u16| format!("127.0.0.1:{port}");
        let registry = ProcessSpec {
            name: "registry".to_owned(),
            program: registry_program,
            args: vec!["--http".into(), address(registry_http), "--data-dir".into(), path("registry")],
            scheme: "http",
            http: registry_http,
            peer: None,
            log: dir.join("registry.log"),
        };
        let mut specs = Vec::new();
        for number in 1..=u16::from(nodes) {
            let name = format!("n{number}");
            let wanted = |offset: u16| match base_port {
                0 => Some(0),
                base => base.checked_add((number - 1) * 2 + offset),
            };
            let (Some(http), Some(peer)) = (wanted(0), wanted(1)) else {
                let what = format!("not enough ports above {base_port} for {nodes} nodes");
                return Err(Failure::new(Status::Usage, format!("{what}; choose a lower --base-port")));
            };
            let http = ports.allocate(http, &name, "--base-port").await?;
            let peer = ports.allocate(peer, &name, "--base-port").await?;
            let flags = [
                ("--name", name.clone()),
                ("--cluster", cluster.to_owned()),
                ("--registry-address", registry.url()),
                ("--http", address(http)),
                ("--peer", address(peer)),
                ("--data-dir", path(&name)),
                ("--bootstrap-expect", nodes.to_string()),
            ];
            let args = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
            let program = node_program.clone();
            let log = dir.join(format!("{name}.log"));
            specs.push(ProcessSpec { name, program, args, scheme: "http", http, peer: Some(peer), log });
        }
        Ok(Self { cluster: cluster.to_owned(), dir, secret: None, registry, nodes: specs })
    }

    /// Configures all processes to use the secret in the directory. If the secret file does not exist, it is created
    /// only if `is_wanted` is set.
    pub(super) fn configure_secret(&mut self, is_wanted: bool) -> Result<(), Failure> {
        let file = self.dir.join("secret");
        match (file.exists(), is_wanted) {
            (false, false) => return Ok(()),
            (false, true) => crate::commands::security::secret::create_secret_file(&file, false)?,
            (true, _) => {}
        }
        for spec in self.nodes.iter_mut().chain([&mut self.registry]) {
            spec.args.extend(["--secret".to_owned(), file.display().to_string()]);
            spec.scheme = "https";
        }
        self.secret = Some(file);
        Ok(())
    }

    /// All processes, the registry first.
    pub(super) fn all_processes(&self) -> impl Iterator<Item = &ProcessSpec> {
        std::iter::once(&self.registry).chain(&self.nodes)
    }
}

/// Returns how many nodes an earlier run created in `dir`. This is the highest node number found, because the directory
/// of a node that left the cluster may have been deleted.
pub(super) fn existing_node_count(dir: &Path) -> u8 {
    (1..=super::MAX_NODES).rfind(|number| dir.join(format!("n{number}")).is_dir()).unwrap_or(0)
}

/// Finds a program next to this executable or on the `PATH`.
pub(crate) fn find_program(name: &str) -> Result<PathBuf, Failure> {
    // Canonicalize the path, because on macOS `current_exe` does not resolve symbolic links.
    let this = std::env::current_exe().and_then(std::fs::canonicalize);
    let beside = this.ok().and_then(|this| this.parent().map(Path::to_owned));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = beside.into_iter().chain(std::env::split_paths(&path));
    directories.map(|directory| directory.join(name)).find(|candidate| candidate.is_file()).ok_or_else(|| {
        let what = format!("{name} not found in this program's directory or on the PATH");
        Failure::new(Status::Failed, format!("{what}\nBuild it with `cargo build`, or install it."))
    })
}

/// The maximum number of attempts to bind a port.
const MAX_BIND_ATTEMPTS: usize = 50;
/// The pause between attempts to bind a busy port. The attempts take five seconds in total, which gives the processes
/// of a previous `muster up` time to exit.
const BIND_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Allocates free ports, without handing out a port twice.
#[derive(Default)]
struct PortAllocator {
    taken: BTreeSet<u16>,
}

impl PortAllocator {
    /// Waits until the port `wanted` is free for TCP and UDP, or picks a free port if `wanted` is 0. The port is
    /// released again so that the child process can bind it. If another program binds it first, the child logs the
    /// error.
    async fn allocate(&mut self, wanted: u16, whose: &str, flag: &str) -> Result<u16, Failure> {
        // Bind both protocols, because a port that is free for TCP may be in use for UDP.
        for _ in 0..MAX_BIND_ATTEMPTS {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, wanted));
            let bound = tcp.and_then(|tcp| tcp.local_addr()).map(|address| address.port());
            let both = bound.and_then(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).map(|_| port));
            match both {
                Ok(port) if self.taken.insert(port) => return Ok(port),
                Ok(_) => {}
                Err(error) if wanted != 0 && error.kind() != std::io::ErrorKind::AddrInUse => {
                    let what = format!("failed to bind port {wanted} for {whose}: {error}");
                    return Err(Failure::new(Status::Failed, format!("{what}; choose another with {flag}")));
                }
                Err(_) if wanted != 0 => sleep(BIND_RETRY_DELAY).await,
                Err(_) => {}
            }
        }
        let what = format!("port {wanted} for {whose} is in use, perhaps by another `muster up`");
        Err(Failure::new(
            Status::Failed,
            format!("{what}; stop that process, or choose other ports with {flag} (0 for free ones)"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_port_in_use_is_awaited_and_then_reported() {
        let busy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = busy.local_addr().unwrap().port();
        let failure = PortAllocator::default().allocate(port, "n1", "--base-port").await.unwrap_err();
        assert!(failure.message().starts_with(&format!("port {port} for n1 is in use")), "{}", failure.message());
        let mut ports = PortAllocator::default();
        let released = async {
            sleep(Duration::from_secs(3)).await;
            drop(busy);
        };
        assert_eq!(tokio::join!(ports.allocate(port, "n1", "--base-port"), released).0.unwrap(), port);
    }

    #[tokio::test]
    async fn no_free_port_is_used_twice() {
        let mut ports = PortAllocator::default();
        for _ in 0..5 {
            ports.allocate(0, "n1", "--base-port").await.unwrap();
        }
        assert_eq!(ports.taken.len(), 5);
    }

    #[test]
    fn the_nodes_of_an_earlier_run_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(existing_node_count(dir.path()), 0);
        for name in ["n1", "n2", "n4"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        assert_eq!(existing_node_count(dir.path()), 4, "n3 was deleted");
    }
}
