//! Reads the messages between nodes from the bytes of their connections. `docs/internals/wire.md` describes the format.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use muster_replication::raft;
use muster_sim_runtime::net::Sent;
use serde_json::Value;

use crate::cluster::PEER_PORT;

/// All connections, by the address that opened them.
#[derive(Debug, Default)]
pub(super) struct Connections(BTreeMap<SocketAddr, Connection>);

#[derive(Debug, Default)]
struct Connection {
    kind: u8,
    /// The number of segments in each direction.
    segments: [usize; 2],
    /// The requests without a response, by the numbers of their frames.
    requests: BTreeMap<u64, Value>,
}

impl Connections {
    /// Decodes a segment with a message: a request, or a request and its response.
    pub(super) fn read(&mut self, sent: &Sent) -> Option<(Value, Option<Value>)> {
        let is_response = sent.from.1.port() == PEER_PORT;
        let (_, dialler) = if is_response { sent.to } else { sent.from };
        let connection = self.0.entry(dialler).or_default();
        let segments = &mut connection.segments[usize::from(is_response)];
        *segments += 1;
        // Each direction begins with a preface, which contains the kind, and a greeting.
        if *segments <= 2 {
            if (*segments, is_response) == (1, false) {
                connection.kind = sent.bytes[6];
            }
            return None;
        }
        // A record: 2 bytes of length, a frame, 4 bytes of checksum. A frame: 4 bytes of length, its number, its body.
        let frame = sent.bytes.get(2..sent.bytes.len().checked_sub(4)?)?;
        let (number, body) = frame.get(4..)?.split_first_chunk()?;
        let number = u64::from_le_bytes(*number);
        let content = raft::frame_to_json(connection.kind, is_response, body)?;
        if is_response {
            return Some((connection.requests.remove(&number)?, Some(content)));
        }
        connection.requests.insert(number, content.clone());
        Some((content, None))
    }
}
