//! Building a [`Client`].

use std::time::Duration;

use muster_common::settings::CREDENTIALS;

use super::client::{Client, FOREVER, Settings};
use super::credentials::Credentials;
use super::environment::Environment;
use super::error::Error;
use super::transport::Transport;
use crate::api::kv::Consistency;

/// The default timeout of a call, including retries. It is long enough for two leader elections of half a second each,
/// plus the delay of a slow disk.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The default timeout of one attempt: six times the default election timeout. A healthy node responds within this time
/// even if it has to wait for an election, so a slower node is probably down or partitioned.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The default connect timeout. It allows for three round trips to a node on the other side of the world.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the client waits for a response by default before it also sends the request to a second node. It equals the
/// default election timeout, and is about a hundred times the normal latency.
const HEDGE_AFTER: Duration = Duration::from_millis(300);
/// How long a write may be retried. The cluster deduplicates writes for ten minutes. The client stops retrying after
/// eight, because its last attempt may spend two minutes uploading a large value and waiting for a leader.
pub(crate) const DEDUP_WINDOW: Duration = Duration::from_secs(8 * 60);
/// The default cluster name. Nodes and registries use the same default.
const CLUSTER: &str = "muster";

/// Builds a [`Client`]. Building requires an endpoint, a registry or a context.
#[derive(Debug, Clone)]
#[must_use = "it does nothing until `build`"]
pub struct Builder {
    pub(super) addresses: Addresses,
    pub(super) cluster: Option<String>,
    pub(super) consistency: Option<Consistency>,
    pub(super) credentials: Credentials,
    pub(super) settings: Settings,
    pub(super) environment: Environment,
}

/// The addresses from one source. Two sources are never combined, because they may lead to different clusters.
#[derive(Debug, Clone, Default)]
pub(super) struct Addresses {
    pub(super) endpoints: Vec<String>,
    pub(super) registries: Vec<String>,
}

impl Default for Builder {
    fn default() -> Self {
        let settings = Settings {
            registries: Vec::new(),
            cluster: CLUSTER.to_owned(),
            checks_cluster_name: false,
            context: None,
            has_token_of_context: false,
            timeout: TIMEOUT,
            attempt_timeout: ATTEMPT_TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            hedge_after: HEDGE_AFTER,
            discovery: true,
            read_your_writes: true,
            consistency: Consistency::default(),
            waits_for_ready: false,
            inspects_one_node: false,
        };
        Self {
            addresses: Addresses::default(),
            cluster: None,
            consistency: None,
            credentials: Credentials::default(),
            settings,
            environment: Environment::default(),
        }
    }
}

impl Builder {
    /// Adds a node's client address: `http://host:port`, `https://host:port`, `host:port`, or `host` for port 8050. One node is enough,
    /// because the client discovers the others through it. With a CA or a certificate, the client always uses TLS.
    pub fn endpoint(mut self, url: impl Into<String>) -> Self {
        self.addresses.endpoints.push(url.into());
        self
    }

    /// Adds several nodes at once.
    pub fn endpoints<T: Into<String>>(mut self, urls: impl IntoIterator<Item = T>) -> Self {
        self.addresses.endpoints.extend(urls.into_iter().map(Into::into));
        self
    }

    /// Adds a registry, `http://host:port`. The client queries the registry when it knows no node addresses.
    pub fn registry(mut self, url: impl Into<String>) -> Self {
        self.addresses.registries.push(url.into());
        self
    }

    /// Adds several registries at once. The client uses the first registry that lists any node.
    pub fn registries<T: Into<String>>(mut self, urls: impl IntoIterator<Item = T>) -> Self {
        self.addresses.registries.extend(urls.into_iter().map(Into::into));
        self
    }

    /// Sets the user, the client certificate and the trusted CAs. The environment then supplies none of them.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = credentials;
        self.environment.overridden.extend(CREDENTIALS);
        self
    }

    /// Sets the cluster's name. The client then uses only nodes of a cluster with that name, and calls fail with
    /// [`ErrorCode::WrongCluster`](crate::api::ErrorCode::WrongCluster) if it finds none. Without a name, it asks the
    /// registries for `muster`, and accepts an endpoint of any name.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.cluster = Some(name.into());
        self
    }

    /// Sets the timeout of a call, including retries. The default of 10 s covers two elections and a slow disk.
    /// Whatever the timeout, a write with an unknown outcome is retried for at most 8 minutes, because the cluster
    /// might not deduplicate a later retry.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self.environment.overridden.push("timeout");
        self
    }

    /// Sets how long the client waits for a node to start responding before it tries another node. The default is 2 s,
    /// six times the default election timeout. The time counts from the last progress of the upload, and each MiB of
    /// the request body adds a second. While no node responds, later attempts get up to five times as long. The
    /// first attempt of a hedged request stays open until the timeout of the call.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.settings.attempt_timeout = timeout.min(FOREVER);
        self
    }

    /// Sets how long connecting and the TLS handshake may take. Default: 1 s. After this time, the client also
    /// tries other nodes while a name lookup continues.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = timeout.min(FOREVER);
        self
    }

    /// Sets how long the client waits for a node before it sends the same request to a second node and takes the first
    /// response (a *hedged request*). The default is 300 ms, the default election timeout. A request is not hedged while
    /// its upload or download makes progress. If the node responds to a probe, each MiB of the request adds a second.
    ///
    /// Both reads and writes are hedged, since the cluster deduplicates writes. A request is in flight at no more than
    /// three nodes, and on average at most one request in ten is hedged. A client with only one address, which may be a
    /// load balancer, hedges on a new connection. [`Duration::MAX`] disables hedging.
    pub fn hedge_after(mut self, silence: Duration) -> Self {
        self.settings.hedge_after = silence;
        self
    }

    /// Sets whether the client discovers the other members from the nodes that it already knows. Discovery is on by
    /// default, and adds only addresses that the client can reach. Turn it off to use only the configured endpoints.
    pub fn discovery(mut self, on: bool) -> Self {
        self.settings.discovery = on;
        self.environment.overridden.push("no-discovery");
        self
    }

    /// Sets how fresh reads and listings of `/kv` must be. The default is the consistency of
    /// [the profile](Credentials::from_profile) if it has one, and otherwise [`Consistency::Linearizable`].
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = Some(consistency);
        self.environment.overridden.push("consistency");
        self
    }

    /// Sets whether local reads wait until the node has applied everything that this client and its clones have seen.
    /// This is on by default. If it is off, a read from another node may miss the client's own last write.
    pub fn read_your_writes(mut self, on: bool) -> Self {
        self.settings.read_your_writes = on;
        self
    }

    /// Sets whether calls wait, within their timeout, for a cluster that is still starting. By default, a call fails at
    /// once if the client has never reached a node, because the address is probably wrong.
    pub fn wait_for_ready(mut self, on: bool) -> Self {
        self.settings.waits_for_ready = on;
        self
    }

    /// Validates the settings and builds the client, without connecting to anything.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no address, a setting is malformed, the credentials cannot be used, or a
    /// [context](Self::context) stands beside other addresses or credentials.
    pub fn build(mut self) -> Result<Client, Error> {
        self = self.complete_from_environment()?;
        let Addresses { endpoints, registries } = self.addresses;
        // Addresses without a scheme get the scheme of the first endpoint, or else of the first registry. Use the
        // registry's scheme only if it is HTTPS, because a plaintext registry does not imply that the nodes use
        // plaintext too.
        let secure = registries.first().filter(|url| url.starts_with("https://"));
        let first = endpoints.first().or(secure).map(String::as_str);
        let Settings { connect_timeout, attempt_timeout, .. } = self.settings;
        let transport = Transport::new(connect_timeout, attempt_timeout, &self.credentials, first)?;
        let endpoints = endpoints.iter().map(|url| transport.parse_endpoint(url)).collect::<Result<Vec<_>, _>>()?;
        let registries = registries.iter().map(|url| transport.parse_registry(url)).collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() && registries.is_empty() {
            let nothing = "the list of addresses is empty; specify at least one node or registry";
            return Err(Error::Invalid(nothing.to_owned()));
        }
        transport.recipients.add_given(&endpoints);
        let checks_cluster_name = self.cluster.is_some();
        let cluster = self.cluster.unwrap_or_else(|| CLUSTER.to_owned());
        crate::api::registry::check_name(&cluster)
            .map_err(|error| Error::Invalid(format!("invalid cluster name `{cluster}`: {error}")))?;
        let consistency = self.consistency.or(self.credentials.read_consistency_of_profile()?).unwrap_or_default();
        Ok(Client::from_parts(
            transport,
            Settings { registries, cluster, checks_cluster_name, consistency, ..self.settings },
            endpoints,
            Default::default(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::Source;

    fn endpoint(url: &str) -> Result<std::sync::Arc<str>, Error> {
        Transport::new(CONNECT_TIMEOUT, ATTEMPT_TIMEOUT, &Credentials::default(), None)?.parse_endpoint(url)
    }

    #[test]
    fn an_endpoint_is_a_host_and_a_port() {
        assert_eq!(&*endpoint("127.0.0.1:8050").unwrap(), "http://127.0.0.1:8050");
        assert_eq!(&*endpoint("http://[::1]:8050/").unwrap(), "http://[::1]:8050");
        assert_eq!(&*endpoint("http://node").unwrap(), "http://node:80");
        assert_eq!(&*endpoint("node").unwrap(), "http://node:8050");
        assert_eq!(&*endpoint("[::1]").unwrap(), "http://[::1]:8050");
        assert!(!endpoint("http://user:hunter2@node").unwrap_err().to_string().contains("hunter2"));
        let wrong =
            ["", "http://", "ftp://a:1", "http://a:1/kv", "http://a:1?x", "a b", "http://a:99999", "u@a:1", "a:0"];
        for wrong in wrong {
            assert!(matches!(endpoint(wrong), Err(Error::Invalid(_))), "{wrong}");
        }
    }

    #[test]
    fn certificates_keep_nodes_on_tls_whatever_their_address_says() {
        let ca = Source::memory(include_str!("../../testdata/ca.pem"));
        let builder = Builder::default().credentials(Credentials::default().with_ca(ca));
        let client = builder.endpoint("http://node:1").registry("http://registry:1").build().unwrap();
        assert_eq!([client.endpoints(), client.registries()].concat(), ["https://node:1", "http://registry:1"]);
        assert_eq!(client.at("http://node:2").unwrap().endpoints(), ["https://node:2"]);

        let transport = Builder::default().endpoint("https://node:1").build().unwrap().shared.transport.clone();
        assert_eq!(transport.parse_discovered_endpoint("node:2").as_deref(), Some("https://node:2"));
        assert_eq!(transport.parse_discovered_endpoint("http://node:2"), None);
    }

    #[test]
    fn a_client_needs_an_address_and_a_valid_cluster_name() {
        assert!(matches!(Builder::default().build(), Err(Error::Invalid(_))));
        assert!(Builder::default().registry("127.0.0.1:8080").build().is_ok());
        assert!(Builder::default().registry("127.0.0.1:8080").cluster("a/b").build().is_err());
    }
}
