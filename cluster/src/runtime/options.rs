//! The options of a driver.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::timestamp::TimestampStore;
use crate::keyring::Keyring;
use crate::{swim, world};

/// Decides whether a member talks to an IP address. It is asked about each datagram and each new stream, in both
/// directions, and may change its mind at any time.
pub type AddressFilter = Arc<dyn Fn(IpAddr) -> bool + Send + Sync>;

/// The identity of this member, its settings and its seeds.
pub struct Options {
    /// The settings of the membership protocol, including the cluster's name.
    pub config: swim::Config,
    /// This member's id. It must stay the same across restarts.
    pub id: Uuid,
    /// A random number, chosen each time the process starts. It distinguishes two processes that run under the same id.
    pub boot: u64,
    /// The address at which the other members reach this one. UDP and TCP share the port.
    pub address: SocketAddr,
    /// Data about this member that all others receive.
    pub metadata: Bytes,
    /// Tells clusters with the same name and keys apart by their metadata. By default, such clusters merge.
    pub filter: Option<swim::MemberFilter>,
    /// The addresses that this member talks to. By default, all.
    pub allows_address: AddressFilter,
    /// Addresses of other members, as `host:port`. Host names are resolved again for every attempt.
    pub seeds: Vec<String>,
    /// The cluster's keys. By default there are none, and nothing is encrypted.
    pub keys: Keyring,
    /// The storage in which this member persists its last HLC timestamp.
    pub timestamps: Box<dyn TimestampStore>,
    /// Limits on incoming streams.
    pub limits: Limits,
}

impl Options {
    /// Creates options with no metadata, seeds or keys.
    pub fn new(config: swim::Config, id: Uuid, address: SocketAddr, timestamps: impl TimestampStore) -> Self {
        Self {
            config,
            id,
            boot: world::random(),
            address,
            metadata: Bytes::new(),
            filter: None,
            allows_address: Arc::new(|_| true),
            seeds: Vec::new(),
            keys: Keyring::default(),
            timestamps: Box::new(timestamps),
            limits: Limits::default(),
        }
    }
}

impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options")
            .field("config", &self.config)
            .field("id", &self.id)
            .field("address", &self.address)
            .field("seeds", &self.seeds)
            .field("keys", &self.keys)
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// Limits on the streams that other members open. The defaults suit most uses, and tests lower them. All limits must be
/// greater than zero.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of connections that have not sent their preface yet: 64 by default. A further connection
    /// evicts the oldest one.
    pub handshakes: usize,
    /// The maximum number of pending handshakes from one IP address: 16 by default.
    pub handshakes_per_address: usize,
    /// How long each message of the stream handshake may take to arrive: 2 s by default. That is enough to retransmit
    /// one lost packet.
    pub handshake_timeout: Duration,
    /// The maximum number of concurrent full-state exchanges: 8 by default. This bounds memory use, since a frame may
    /// have 16 MiB. Further requests are refused as busy.
    pub exchanges: usize,
    /// The maximum number of incoming streams that the application has not accepted yet: 64 by default. Further ones
    /// are refused as busy.
    pub incoming_streams: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            handshakes: 64,
            handshakes_per_address: 16,
            handshake_timeout: Duration::from_secs(2),
            exchanges: 8,
            incoming_streams: 64,
        }
    }
}
