//! The client port of a real node. Its socket stays open while the servers behind it come and go, so that no probe is
//! refused during a restart.

use std::net::SocketAddr;
use std::sync::Arc;

use muster_listener::{SiteConfig, Tls};
use muster_server::admin::readiness::Waiting;
use muster_server::flags::Flags;
use muster_server::lifecycle::StartError;
use muster_server::lifecycle::parts::NodeParts;
use muster_server::lifecycle::supervisor::{ClientPort, with_saved_port};
use muster_store::datadir::identity::Identity;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::AppState;
use crate::http::server::{self, BoundSocket, RunningServer, StandbyServer};

/// Serves `--http` and `--metrics-http`.
pub struct HttpPort {
    flags: Flags,
    site: SiteConfig,
    /// The runtime that outlives the node's restarts.
    runtime: Handle,
    /// Whether the port has a running node, or had one until it was closed.
    has_node: watch::Sender<bool>,
    socket: Option<BoundSocket>,
    server: Option<Server>,
}

enum Server {
    Standby(StandbyServer),
    Node(RunningServer),
}

impl HttpPort {
    /// Binds `--metrics-http`. `runtime` must outlive the node's restarts, and `has_node` tells whether a node is served.
    ///
    /// # Errors
    /// Fails if that address cannot be bound.
    pub fn new(
        flags: &Flags,
        tls: Option<Tls>,
        runtime: Handle,
        has_node: watch::Sender<bool>,
    ) -> Result<Self, StartError> {
        let bind_metrics =
            |at| muster_listener::bind_metrics_socket(at).map_err(StartError::from_bind(at, "--metrics-http"));
        let site = SiteConfig {
            allowed_origins: flags.allowed_origins.clone(),
            metrics_socket: flags.metrics_address().map(bind_metrics).transpose()?,
            host_names: flags.client_host_names(),
            allowed_hosts: flags.allowed_hosts.clone(),
            allowed_networks: flags.allowed_networks.clone(),
            tls,
            ..SiteConfig::default()
        };
        Ok(Self { flags: flags.clone(), site, runtime, has_node, socket: None, server: None })
    }

    /// Returns a new handle to the socket, which is bound on the first call.
    fn socket(&mut self) -> Result<BoundSocket, StartError> {
        if let Some(socket) = &self.socket {
            return Ok(socket.try_clone()?);
        }
        let saved = || Identity::read(&self.flags.data_dir).ok().and_then(|(identity, _)| identity.ports().0);
        let address = with_saved_port(self.flags.http_address(), saved);
        let socket = server::bind(address).map_err(StartError::from_bind(address, "--http"))?;
        Ok(self.socket.insert(socket).try_clone()?)
    }

    async fn replace_server(&mut self, next: Option<Server>) {
        match std::mem::replace(&mut self.server, next) {
            Some(Server::Standby(standby)) => standby.stop(&self.runtime).await,
            Some(Server::Node(node)) => node.stop().await,
            None => {}
        }
    }
}

impl ClientPort for HttpPort {
    async fn stand_by(&mut self, flags: &Flags, waiting: Waiting) -> Result<SocketAddr, StartError> {
        self.flags.clone_from(flags);
        self.has_node.send_replace(false);
        let socket = self.socket()?;
        let address = socket.address;
        if let Some(Server::Standby(standby)) = &self.server {
            standby.set_reason(waiting);
        } else {
            let standby = socket.stand_by(self.site.clone(), waiting, &self.runtime)?;
            self.replace_server(Some(Server::Standby(standby))).await;
        }
        Ok(address)
    }

    async fn serve(&mut self, parts: &Arc<NodeParts>) -> Result<(), StartError> {
        // New connections wait in the socket's backlog until the next server accepts them.
        self.replace_server(None).await;
        let socket = self.socket()?;
        let app = AppState::new(&parts.services, self.site.tls.clone(), &self.flags);
        self.server = Some(Server::Node(socket.serve(self.site.clone(), app)?));
        self.has_node.send_replace(true);
        Ok(())
    }

    fn begin_draining(&mut self) {
        if let Some(Server::Node(node)) = &self.server {
            node.begin_draining();
        }
    }

    async fn close(&mut self) {
        self.socket = None;
        self.site.metrics_socket = None;
        self.replace_server(None).await;
    }
}

#[cfg(test)]
mod tests {
    use muster_server::flags;
    use muster_server::members::context::{Mode, NodeContext};
    use muster_store::options::StorageOptions;
    use muster_store::storage::Storage;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_stopped_http_server_has_released_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let args = ["muster-node", "--data-dir", dir.path().to_str().unwrap(), "--http", "127.0.0.1:0"];
        let flags = flags::try_parse(args.map(Into::into)).unwrap();
        let options = StorageOptions { segment_bytes: 1 << 20, reserve_bytes: 0, ..StorageOptions::default() };
        let identity = Identity::open(&flags.data_dir, false).unwrap();
        let storage = Arc::new(Storage::open(&flags.data_dir, &options).unwrap());
        let context = NodeContext::alone(flags.clone(), identity, &storage, Mode::Isolated);
        let parts = NodeParts::start(context, storage, None, flags.http_address()).await.unwrap();

        let users = Arc::strong_count(&parts.keyspace);
        let app = AppState::new(&parts.services, None, &flags);
        let http = server::bind(flags.http_address()).unwrap().serve(Default::default(), app).unwrap();
        assert!(Arc::strong_count(&parts.keyspace) > users);
        http.stop().await;
        assert_eq!(Arc::strong_count(&parts.keyspace), users);
        parts.replication.shutdown().await;
    }
}
