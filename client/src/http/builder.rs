//! Building a [`Client`].

use std::time::Duration;

use super::client::{Client, FOR_EVER, Settings};
use super::credentials::Credentials;
use super::error::Error;
use super::transport::Transport;

/// 10 s for a call with all its attempts. This covers two elections of half a second each, and a slow disk.
const TIMEOUT: Duration = Duration::from_secs(10);
/// 2 s for one attempt: six times the default election time-out. A node that is silent for so long has stopped or is
/// cut off. A node that only waits for a leader says so earlier.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// 1 s to connect: three times a round trip around the world.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// 300 ms: the default election time-out, and a hundred times the duration of a normal call.
const HEDGE_AFTER: Duration = Duration::from_millis(300);
/// 8 min: the cluster recognises a write for ten, and a node may need almost two to read a long value and to wait for a
/// leader.
pub(super) const REMEMBERED: Duration = Duration::from_secs(8 * 60);
/// The default name of a cluster, also for the servers.
const CLUSTER: &str = "muster";

/// The settings of a [`Client`]. It needs at least one endpoint or one registry.
#[derive(Debug, Clone)]
#[must_use = "it does nothing until `build`"]
pub struct Builder {
    endpoints: Vec<String>,
    registries: Vec<String>,
    credentials: Credentials,
    settings: Settings,
}

impl Default for Builder {
    fn default() -> Self {
        let settings = Settings {
            registries: Vec::new(),
            cluster: CLUSTER.to_owned(),
            timeout: TIMEOUT,
            attempt_timeout: ATTEMPT_TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            hedge_after: HEDGE_AFTER,
            remembered: REMEMBERED,
            discovery: true,
            read_your_writes: true,
            inspects_one_node: false,
        };
        Self { endpoints: Vec::new(), registries: Vec::new(), credentials: Credentials::default(), settings }
    }
}

impl Builder {
    /// Adds a node's client port, `http://host:port`, `https://host:port` or `host:port`. One node is enough, because it
    /// names the others. Addresses without a scheme get the one that [`Credentials::scheme`] returns.
    pub fn endpoint(mut self, url: impl Into<String>) -> Self {
        self.endpoints.push(url.into());
        self
    }

    /// Adds several nodes at once.
    pub fn endpoints<T: Into<String>>(mut self, urls: impl IntoIterator<Item = T>) -> Self {
        self.endpoints.extend(urls.into_iter().map(Into::into));
        self
    }

    /// Adds a registry, `http://host:port`. The client asks it for nodes when it knows none.
    pub fn registry(mut self, url: impl Into<String>) -> Self {
        self.registries.push(url.into());
        self
    }

    /// Adds several registries at once. The client uses the answer of the first that knows a node.
    pub fn registries<T: Into<String>>(mut self, urls: impl IntoIterator<Item = T>) -> Self {
        self.registries.extend(urls.into_iter().map(Into::into));
        self
    }

    /// Sets the user, the client's certificate and the trusted authorities.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = credentials;
        self
    }

    /// Sets the cluster's name in the registries. Default: `muster`.
    pub fn cluster(mut self, name: impl Into<String>) -> Self {
        self.settings.cluster = name.into();
        self
    }

    /// Sets how long a call may take with all its attempts. Default: 10 s, which covers two elections and a slow disk.
    /// A write that may have been applied is never sent again after 8 minutes: the cluster might no longer recognise
    /// the retry.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// Sets how long a node may take to begin its answer before the client gives up on it and asks another. Default: 2
    /// s, six times the default election time-out. Each MiB that is sent adds a second.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.settings.attempt_timeout = timeout.min(FOR_EVER);
        self
    }

    /// Sets how long it may take to connect. Default: 1 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = timeout;
        self
    }

    /// Sets how long a node may be silent before the client also asks another node and takes the first answer (a
    /// *hedged request*). Default: 300 ms, the default election time-out. Each MiB that is sent adds a second.
    ///
    /// Reads and writes are hedged; the cluster recognises the copies of a write and applies it once. At most three
    /// nodes are asked at the same time, and on average one request in ten is hedged. [`Duration::MAX`] switches it
    /// off.
    pub fn hedge_after(mut self, silence: Duration) -> Self {
        self.settings.hedge_after = silence;
        self
    }

    /// Sets whether the client also uses the addresses that nodes know of each other. Default: yes, as far as they work
    /// from here. Switch it off to use the given endpoints only.
    pub fn discovery(mut self, on: bool) -> Self {
        self.settings.discovery = on;
        self
    }

    /// Sets whether local reads wait until the node has applied everything that this client and its clones have seen.
    /// Default: yes. Without it, a read from another node may miss the client's own last write.
    pub fn read_your_writes(mut self, on: bool) -> Self {
        self.settings.read_your_writes = on;
        self
    }

    /// Checks the settings. Sends nothing.
    pub fn build(self) -> Result<Client, Error> {
        // A registry without TLS says nothing about the nodes.
        let secure = self.registries.first().filter(|url| url.starts_with("https://"));
        let first = self.endpoints.first().or(secure).map(String::as_str);
        let Settings { connect_timeout, attempt_timeout, .. } = self.settings;
        let transport = Transport::new(connect_timeout, attempt_timeout, &self.credentials, first)?;
        let checked = |urls: &[String]| urls.iter().map(|url| transport.endpoint(url)).collect::<Result<Vec<_>, _>>();
        let endpoints = checked(&self.endpoints)?;
        let registries = checked(&self.registries)?;
        if endpoints.is_empty() && registries.is_empty() {
            let nothing = "neither an endpoint nor a registry is given; name a node's client port or a registry";
            return Err(Error::Invalid(nothing.to_owned()));
        }
        let cluster = &self.settings.cluster;
        crate::api::registry::check_name(cluster)
            .map_err(|error| Error::Invalid(format!("invalid cluster name `{cluster}`: {error}")))?;
        Ok(Client::over(transport, Settings { registries, ..self.settings }, endpoints, Default::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(url: &str) -> Result<std::sync::Arc<str>, Error> {
        Transport::new(CONNECT_TIMEOUT, ATTEMPT_TIMEOUT, &Credentials::default(), None)?.endpoint(url)
    }

    #[test]
    fn an_endpoint_is_a_host_and_a_port() {
        assert_eq!(&*endpoint("127.0.0.1:8050").unwrap(), "http://127.0.0.1:8050");
        assert_eq!(&*endpoint("http://[::1]:8050/").unwrap(), "http://[::1]:8050");
        assert_eq!(&*endpoint("http://node").unwrap(), "http://node:80");
        let wrong =
            ["", "http://", "ftp://a:1", "http://a:1/kv", "http://a:1?x", "a b", "http://a:99999", "u@a:1", "a:0"];
        for wrong in wrong {
            assert!(matches!(endpoint(wrong), Err(Error::Invalid(_))), "{wrong}");
        }
    }

    #[test]
    fn a_client_needs_an_address_and_a_valid_cluster_name() {
        assert!(matches!(Builder::default().build(), Err(Error::Invalid(_))));
        assert!(Builder::default().registry("127.0.0.1:8080").build().is_ok());
        assert!(Builder::default().registry("127.0.0.1:8080").cluster("a/b").build().is_err());
    }
}
