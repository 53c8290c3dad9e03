//! The requests that the healers of two nodes send each other. They are [tagged](muster_replication::peers::tagged).

use bytes::Bytes;
use muster_api::integrity::NodeCheck;
use muster_replication::peers::rpc::Request;
use muster_store::state::StateDigest;
use serde::{Deserialize, Serialize};

use super::rebuild::{RebuildRefusal, RebuildRequest};

/// The stream type of the healer's connections.
pub(crate) const HEALER_STREAM: u8 = 21;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum HealerCall {
    Ping,
    /// Asks for the peer's copy of a value.
    ReadCopy(ValueId),
    /// Asks for the digest of the peer's state as of a log entry.
    Digest {
        index: u64,
    },
    /// Asks for the state of the peer's checks, after starting a round if `start_round` is set.
    Report {
        start_round: Option<u64>,
    },
    /// Asks the leader for the permission to rebuild a node.
    Rebuild(RebuildRequest),
}

/// Identifies a value in a way that does not depend on the node that stores it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ValueId {
    Kv { key: Bytes, revision: u64 },
    Ring { hash: u64, key: Bytes },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HealerResponse {
    Pong,
    /// The peer could not be asked or could not tell.
    Failed {
        why: String,
    },
    /// The copy, or `None` if the peer has no intact one.
    Copy {
        value: Option<Bytes>,
    },
    /// The digest, or `None` while the peer is still computing it.
    Digest {
        digest: Option<Box<StateDigest>>,
    },
    Report(Box<NodeCheck>),
    Rebuild {
        decision: Result<(), RebuildRefusal>,
    },
}

impl Request for HealerCall {
    type Response = HealerResponse;

    fn ping() -> Self {
        Self::Ping
    }

    fn is_repeatable(&self) -> bool {
        matches!(self, Self::Ping | Self::Digest { .. } | Self::Report { .. })
    }
}
