//! The interface of the state machine: inputs, outputs and counters.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use uuid::Uuid;

use super::event::Event;
use super::membership::hlc::HlcTimestamp;
use crate::keyring::Keyring;

/// An input of [`Swim::handle`](super::Swim::handle).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// The [next deadline](super::Swim::next_deadline) has passed. Extra ticks are harmless.
    Tick,
    /// A datagram arrived.
    Datagram {
        /// The sender's address.
        from: SocketAddr,
        /// The whole datagram.
        bytes: Bytes,
    },
    /// A frame arrived on an exchange stream or a probe stream.
    Frame {
        /// The stream.
        stream: StreamId,
        /// The frame's body, without its length prefix.
        bytes: Bytes,
    },
    /// A stream ended, failed, or could not be opened. The driver need not report this after [`Output::CloseStream`],
    /// or after it has sent a frame marked as `last`.
    StreamClosed {
        /// The stream.
        stream: StreamId,
    },
    /// The timestamp of an [`Output::PersistTimestamp`] is on disk.
    TimestampPersisted {
        /// The timestamp.
        timestamp: HlcTimestamp,
    },
    /// Replaces the seeds, which are the addresses at which to look for other members. At most [`MAX_SEEDS`] are kept,
    /// and this member's own address is ignored.
    ///
    /// A member with seeds fetches the full state from a seed before it announces itself, so pass the seeds in at
    /// startup, before you execute the first outputs. An empty list means that this member starts alone.
    Seeds(Vec<SocketAddr>),
    /// This member's metadata changed.
    Metadata(Bytes),
    /// This member's address changed.
    Address(SocketAddr),
    /// Exchange the full state with the member at this address now, instead of waiting for gossip.
    Exchange(SocketAddr),
    /// Send a broadcast of at most [`MAX_BROADCAST`] bytes to all members. It may not reach all of them.
    Broadcast(Bytes),
    /// Send a message of at most [`MAX_MESSAGE`] bytes to one member. It may be lost.
    Message {
        /// The receiver.
        to: Uuid,
        /// The message.
        payload: Bytes,
    },
    /// Encrypt and decrypt packets with these keys. Pass them in at startup, before you execute the first outputs.
    Keys(Keyring),
    /// Leave the cluster. [`Event::LeaveDone`] follows. To return, create a new [`Swim`](super::Swim).
    Leave,
}

/// An action for the driver to execute. Outputs must be executed in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send a datagram.
    Datagram {
        /// The receiver's address.
        to: SocketAddr,
        /// The whole datagram, at most [`super::wire::PACKET_BUDGET`] bytes.
        bytes: Bytes,
    },
    /// Open a stream of kind [`super::wire::StreamKind::Exchange`] and send a frame on it, preceded by its
    /// [length](super::wire::encode_frame_length). Pass in the frames that come back as [`Input::Frame`].
    OpenStream {
        /// The new stream's id.
        stream: StreamId,
        /// The address to connect to.
        to: SocketAddr,
        /// The id of the expected peer, which the driver puts into the stream's preface.
        target: Option<Uuid>,
        /// The body of the first frame.
        frame: Bytes,
    },
    /// Open a stream of kind [`super::wire::StreamKind::Probe`], to find out whether a member that does not ack
    /// datagrams is alive. Otherwise like [`Output::OpenStream`]. These streams do not count toward the limit on
    /// exchanges.
    ProbeStream {
        /// The new stream's id.
        stream: StreamId,
        /// The address to connect to.
        to: SocketAddr,
        /// The id of the expected peer, which the driver puts into the stream's preface.
        target: Uuid,
        /// The frame's body.
        frame: Bytes,
    },
    /// Send a frame.
    SendFrame {
        /// The stream.
        stream: StreamId,
        /// The frame's body.
        frame: Bytes,
        /// Close the stream after the frame was sent.
        last: bool,
    },
    /// Close the stream at once.
    CloseStream {
        /// The stream.
        stream: StreamId,
    },
    /// Write this timestamp to disk in place of the previous one, fsync it, and pass in [`Input::TimestampPersisted`].
    ///
    /// If the disk reports an error, retry until the write succeeds. Meanwhile, the member keeps its current timestamp
    /// and cannot refute suspicions. A member that has no timestamp yet sends nothing.
    PersistTimestamp {
        /// The timestamp to pass in as [`Identity::last_timestamp`](super::Identity::last_timestamp) at the next start.
        timestamp: HlcTimestamp,
    },
    /// Report an event to the application.
    Event(Event),
}

/// Identifies a stream that carries a state exchange or a TCP probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamId {
    /// Opened by this member. The state machine assigns the number.
    Dialled(u64),
    /// Opened by another member. The driver assigns the number and never reuses it.
    Accepted(u64),
}

/// The reason why a request from the application was rejected. The request changed nothing. Inputs from the network
/// never cause this error: invalid ones are dropped and counted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The data does not fit into a packet. Send a reference to the data instead.
    #[error("{what} is too large: {len} bytes, but the maximum is {max}")]
    TooLarge {
        /// The kind of data.
        what: &'static str,
        /// The length of the data in bytes.
        len: usize,
        /// The maximum length.
        max: usize,
    },
    /// No live member has this id.
    #[error("member {0} is unknown or not alive")]
    UnknownMember(Uuid),
    /// Other members could not reach this address.
    #[error("invalid address {0}: specify an IP address and port that other members can reach")]
    Unreachable(SocketAddr),
    /// This member has left or is leaving.
    #[error("this member is leaving the cluster")]
    Leaving,
}

/// The longest user broadcast in bytes.
pub const MAX_BROADCAST: usize = 1_024;

/// The longest user message in bytes.
pub const MAX_MESSAGE: usize = 1_024;

/// The maximum number of seeds.
pub const MAX_SEEDS: usize = 64;

/// The replicated membership data, as a last-writer-wins element set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct State {
    /// The latest incarnation of each member: its address and timestamp.
    pub add_set: BTreeMap<Uuid, (SocketAddr, HlcTimestamp)>,
    /// The latest incarnation of each member that failed or left: its address, if known, and its timestamp.
    pub remove_set: BTreeMap<Uuid, (Option<SocketAddr>, HlcTimestamp)>,
}

/// The protocol's counters since the member started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Datagrams sent.
    pub packets_sent: u64,
    /// Datagrams received, including those that were dropped.
    pub packets_received: u64,
    /// Bytes of the datagrams sent.
    pub bytes_sent: u64,
    /// Bytes of the datagrams received.
    pub bytes_received: u64,
    /// Packets and frames dropped because they are malformed, too long, or of an unknown version.
    pub malformed: u64,
    /// Packets and frames dropped because they belong to a cluster with another name.
    pub foreign_cluster: u64,
    /// Packets dropped because their checksum is wrong.
    pub corrupt: u64,
    /// Packets dropped because they are not encrypted although this member requires encryption.
    pub unsealed: u64,
    /// Packets dropped because they are encrypted with an unknown key.
    pub unknown_keys: u64,
    /// Packets dropped because they fail authentication, or were encrypted for this member's process before its last
    /// restart.
    pub bad_seals: u64,
    /// Encrypted packets dropped as duplicates, plus user messages dropped because they could be replays from before
    /// this member's last restart.
    pub replayed: u64,
    /// Statements ignored because their timestamp is years ahead.
    pub implausible_timestamps: u64,
    /// Received timestamps that were more than 500 ms ahead of the local wall clock, which means that one of the two
    /// clocks is wrong.
    pub drifted_timestamps: u64,
    /// Probes and messages meant for another member that previously had this address.
    pub not_for_us: u64,
    /// Statements about new members that were ignored because the member table is full.
    pub members_refused: u64,
    /// User broadcasts dropped before they were sent often enough, because the queue was full or they expired.
    pub broadcasts_dropped: u64,
    /// Bytes of exchange frames sent.
    pub sync_bytes_sent: u64,
    /// Bytes of exchange frames received.
    pub sync_bytes_received: u64,
    /// Probes started, not counting the periodic pings to members that have already failed.
    pub probes: u64,
    /// Probes whose first ack came directly from the target.
    pub probes_direct: u64,
    /// Probes whose first ack came through a relay.
    pub probes_indirect: u64,
    /// Probes whose first ack came over a stream. Many of these mean that datagrams are blocked.
    pub probes_stream: u64,
    /// The target of the most recent probe whose first ack came over a stream.
    pub last_by_stream: Option<Uuid>,
    /// Direct acks from a member whose previous ack came through a relay or over a stream. Many of these mean that
    /// datagrams are lost, and not blocked.
    pub direct_paths_regained: u64,
    /// Probes of live members that got no ack.
    pub probes_failed: u64,
    /// Nacks received from relays.
    pub nacks_received: u64,
    /// Relays that sent neither an ack nor a nack.
    pub nacks_missed: u64,
    /// Nacks sent as a relay.
    pub nacks_sent: u64,
    /// Protocol periods that began more than half a probe timeout late, because this machine was busy or suspended.
    pub timers_late: u64,
    /// The current health score of this member. 0 is healthy. Probe intervals and timeouts are multiplied by the
    /// score plus one.
    pub health: u32,
    /// Requests that were dropped because there were too many relayed probes, too many exchanges, or too many requests
    /// in one packet.
    pub overloaded: u64,
}
