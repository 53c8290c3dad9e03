//! The messages of packets and frames. Each begins with its type and length, so a receiver can skip unknown types.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::codec::{Reader, Writer};
use super::{MAX_METADATA, VersionRange, WireError};
use crate::swim::membership::hlc::HlcTimestamp;
use crate::swim::membership::lww::{Incarnation, Removal, RemovalReason};
use crate::swim::{MAX_BROADCAST, MAX_MESSAGE};

/// The length of a message's header, which contains its type and its length.
pub(crate) const MESSAGE_HEAD: usize = 3;

/// The length of a ping or ack.
pub(crate) const PROBE_LEN: usize = MESSAGE_HEAD + 4 + 16;

/// The maximum number of suspecting members that one `Suspect` statement lists.
pub(crate) const MAX_ACCUSERS: usize = 8;

/// The maximum encoded length of a `Suspect` statement, in bytes.
pub(crate) const ACCUSATION_LEN: usize = MESSAGE_HEAD + 16 + 8 + 16 * MAX_ACCUSERS;

/// The encoded length of the shortest kind of statement, `Removed`, in bytes.
pub(crate) const MIN_STATEMENT: usize = MESSAGE_HEAD + 16 + 8 + 1 + 4;

/// The length of a digest.
pub(crate) const DIGEST_LEN: usize = MESSAGE_HEAD + 8;

/// The length of the longest user broadcast.
pub(crate) const BROADCAST_LEN: usize = MESSAGE_HEAD + 16 + 8 + 8 + MAX_BROADCAST;

/// A gossiped statement about a member: that it is alive, suspected, or removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Statement {
    /// An incarnation, issued by the member itself.
    Alive { id: Uuid, incarnation: Arc<Incarnation> },
    /// The member did not respond to probes from the accusers in `by`, which is never empty and starts with the first
    /// accuser.
    Suspect { id: Uuid, timestamp: HlcTimestamp, by: Vec<Uuid> },
    /// The incarnation ended `age_secs` ago.
    Removed { id: Uuid, removal: Removal, age_secs: u32 },
}

impl Statement {
    /// A suspicion with one accuser.
    pub(crate) fn new_suspicion(id: Uuid, timestamp: HlcTimestamp, by: Uuid) -> Self {
        Self::Suspect { id, timestamp, by: vec![by] }
    }

    /// Returns the id of the member that the statement is about.
    pub(crate) const fn id(&self) -> Uuid {
        match self {
            Self::Alive { id, .. } | Self::Suspect { id, .. } | Self::Removed { id, .. } => *id,
        }
    }

    /// The timestamp of the incarnation.
    pub(crate) fn timestamp(&self) -> HlcTimestamp {
        match self {
            Self::Alive { incarnation, .. } => incarnation.timestamp,
            Self::Suspect { timestamp, .. } => *timestamp,
            Self::Removed { removal, .. } => removal.timestamp,
        }
    }
}

/// A protocol message. A packet or frame contains any number of messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Message {
    /// Asks `target` for an ack.
    Ping {
        seq: u32,
        target: Uuid,
    },
    /// Confirms that the member `subject` is alive.
    Ack {
        seq: u32,
        subject: Uuid,
    },
    /// Asks the receiver to ping `target`.
    PingReq {
        seq: u32,
        target: Uuid,
        address: SocketAddr,
    },
    Statement(Statement),
    /// A user broadcast. `seq` is unique per origin and boot number.
    Broadcast {
        origin: Uuid,
        boot: u64,
        seq: u64,
        payload: Bytes,
    },
    /// A user message.
    Direct {
        to: Uuid,
        payload: Bytes,
    },
    /// Sent by a relay to report that `subject` has not acked the relay's ping.
    Nack {
        seq: u32,
        subject: Uuid,
    },
    /// The digest of the sender's table.
    Digest {
        sum: u64,
    },
    /// The per-bucket sums of the sender's digest. This is always the first message of its frame.
    Buckets {
        sums: Vec<u64>,
    },
    /// The row hashes of one digest bucket. `bucket` is its index, and `buckets` is the total number of buckets.
    Hashes {
        buckets: u16,
        bucket: u16,
        rows: Vec<(Uuid, u64)>,
    },
    /// Requests the statements about these members. This is always the first message of its frame, and is followed by
    /// the statements that the receiver lacks.
    Want {
        ids: Vec<Uuid>,
    },
    /// Ends an exchange of differences. This is always the first message of its frame, and is followed by the
    /// statements that `Want` requested.
    Sync,
    /// Announces that the rest of the frame is one page of the full state, sorted by member id. This is always the
    /// first message of its frame.
    ///
    /// In a request, the dialler asks for the members whose ids are above `after`. In the response, `after` is the last
    /// id on the page. `complete` is true if this is the sender's last page.
    Page {
        after: Uuid,
        complete: bool,
    },
}

const PING: u8 = 1;
const ACK: u8 = 2;
const PING_REQ: u8 = 3;
const ALIVE: u8 = 4;
const SUSPECT: u8 = 5;
const REMOVED: u8 = 6;
const BROADCAST: u8 = 7;
const MESSAGE: u8 = 8;
const SYNC: u8 = 9;
const NACK: u8 = 10;
const DIGEST: u8 = 11;
const BUCKETS: u8 = 12;
const HASHES: u8 = 13;
const WANT: u8 = 14;
const PAGE: u8 = 15;

const REASON_FAILED: u8 = 1;
const REASON_LEFT: u8 = 2;

const COMPLETE: u8 = 1;

/// Whether messages of this type carry data of the application.
pub(super) const fn is_user_message_type(kind: u8) -> bool {
    matches!(kind, BROADCAST | MESSAGE)
}

impl Message {
    /// Encodes the message.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_into(&mut out);
        out
    }

    /// Appends the encoded message.
    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        let begin = out.len();
        let mut writer = Writer(std::mem::take(out));
        writer.write_u8(0);
        writer.write_u16(0);
        let kind = self.encode_body(&mut writer);
        *out = writer.0;
        // The length always fits into 16 bits, because all messages are shorter than 64 KiB.
        let len = u16::try_from(out.len() - begin - MESSAGE_HEAD).unwrap_or(u16::MAX);
        out[begin] = kind;
        out[begin + 1..begin + MESSAGE_HEAD].copy_from_slice(&len.to_le_bytes());
    }

    fn encode_body(&self, out: &mut Writer) -> u8 {
        match self {
            Self::Ping { seq, target } => {
                out.write_u32(*seq);
                out.write_id(*target);
                PING
            }
            Self::Ack { seq, subject } => {
                out.write_u32(*seq);
                out.write_id(*subject);
                ACK
            }
            Self::PingReq { seq, target, address } => {
                out.write_u32(*seq);
                out.write_id(*target);
                out.write_address(*address);
                PING_REQ
            }
            Self::Statement(Statement::Alive { id, incarnation }) => {
                out.write_id(*id);
                out.write_timestamp(incarnation.timestamp);
                out.write_u64(incarnation.boot);
                out.write_address(incarnation.address);
                out.write_u8(incarnation.versions.min);
                out.write_u8(incarnation.versions.max);
                out.write_bytes(&incarnation.metadata);
                ALIVE
            }
            Self::Statement(Statement::Suspect { id, timestamp, by }) => {
                out.write_id(*id);
                out.write_timestamp(*timestamp);
                for by in by.iter().take(MAX_ACCUSERS) {
                    out.write_id(*by);
                }
                SUSPECT
            }
            Self::Statement(Statement::Removed { id, removal, age_secs }) => {
                out.write_id(*id);
                out.write_timestamp(removal.timestamp);
                out.write_u8(match removal.reason {
                    RemovalReason::Failed => REASON_FAILED,
                    RemovalReason::Left => REASON_LEFT,
                });
                out.write_u32(*age_secs);
                REMOVED
            }
            Self::Broadcast { origin, boot, seq, payload } => {
                out.write_id(*origin);
                out.write_u64(*boot);
                out.write_u64(*seq);
                out.write_bytes(payload);
                BROADCAST
            }
            Self::Direct { to, payload } => {
                out.write_id(*to);
                out.write_bytes(payload);
                MESSAGE
            }
            Self::Nack { seq, subject } => {
                out.write_u32(*seq);
                out.write_id(*subject);
                NACK
            }
            Self::Digest { sum } => {
                out.write_u64(*sum);
                DIGEST
            }
            Self::Buckets { sums } => {
                for sum in sums.iter() {
                    out.write_u64(*sum);
                }
                BUCKETS
            }
            Self::Hashes { buckets, bucket, rows } => {
                out.write_u16(*buckets);
                out.write_u16(*bucket);
                for (id, hash) in rows {
                    out.write_id(*id);
                    out.write_u64(*hash);
                }
                HASHES
            }
            Self::Want { ids } => {
                for id in ids.iter() {
                    out.write_id(*id);
                }
                WANT
            }
            Self::Sync => {
                // Write an empty flags byte. No flags are defined, but peers expect the byte.
                out.write_u8(0);
                SYNC
            }
            Self::Page { after, complete } => {
                out.write_u8(if *complete { COMPLETE } else { 0 });
                out.write_id(*after);
                PAGE
            }
        }
    }

    /// Decodes one message, or returns `None` for an unknown type. Bytes after the known fields are skipped, so that
    /// later versions can add fields. In a message whose last field is a variable-length payload, all remaining bytes
    /// belong to that payload.
    pub(super) fn decode(reader: &mut Reader<'_>, max_plausible: HlcTimestamp) -> Result<Option<Self>, WireError> {
        let kind = reader.read_u8()?;
        let len = reader.read_u16()?;
        let mut body = Reader::new(reader.read_bytes(usize::from(len))?);
        let message = match kind {
            PING => Self::Ping { seq: body.read_u32()?, target: body.read_id()? },
            ACK => Self::Ack { seq: body.read_u32()?, subject: body.read_id()? },
            PING_REQ => Self::PingReq { seq: body.read_u32()?, target: body.read_id()?, address: body.read_address()? },
            ALIVE => Self::Statement(read_alive(&mut body)?),
            SUSPECT => Self::Statement(read_suspect(&mut body)?),
            REMOVED => Self::Statement(read_removed(&mut body)?),
            BROADCAST => Self::Broadcast {
                origin: body.read_id()?,
                boot: body.read_u64()?,
                seq: body.read_u64()?,
                payload: copy_payload(body.read_remaining(), MAX_BROADCAST)?,
            },
            MESSAGE => Self::Direct { to: body.read_id()?, payload: copy_payload(body.read_remaining(), MAX_MESSAGE)? },
            NACK => Self::Nack { seq: body.read_u32()?, subject: body.read_id()? },
            DIGEST => Self::Digest { sum: body.read_u64()? },
            BUCKETS => Self::Buckets { sums: read_until_end(&mut body, |body| body.read_u64())? },
            HASHES => Self::Hashes {
                buckets: body.read_u16()?,
                bucket: body.read_u16()?,
                rows: read_until_end(&mut body, |body| Ok((body.read_id()?, body.read_u64()?)))?,
            },
            WANT => Self::Want { ids: read_until_end(&mut body, |body| body.read_id())? },
            SYNC => Self::Sync,
            PAGE => Self::Page { complete: body.read_u8()? & COMPLETE != 0, after: body.read_id_or_nil()? },
            _ => return Ok(None),
        };
        match &message {
            Self::Statement(statement) if statement.timestamp() > max_plausible => Err(WireError::ImplausibleTimestamp),
            _ => Ok(Some(message)),
        }
    }
}

/// Calls the decoder `one` repeatedly until `body` is exhausted, and collects the values. The result is bounded,
/// because a message body has at most 64 KiB.
fn read_until_end<T>(
    body: &mut Reader<'_>,
    mut one: impl FnMut(&mut Reader<'_>) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let mut all = Vec::new();
    while !body.is_empty() {
        all.push(one(body)?);
    }
    Ok(all)
}

fn read_alive(body: &mut Reader<'_>) -> Result<Statement, WireError> {
    let id = body.read_id()?;
    let timestamp = body.read_timestamp()?;
    let boot = body.read_u64()?;
    let address = body.read_address()?;
    let versions = VersionRange { min: body.read_u8()?, max: body.read_u8()? };
    if versions.min == 0 || versions.min > versions.max {
        return Err(WireError::Malformed("version range"));
    }
    let metadata = check_max_len(body.read_remaining(), MAX_METADATA)?.into();
    Ok(Statement::Alive { id, incarnation: Arc::new(Incarnation { timestamp, boot, address, versions, metadata }) })
}

fn read_suspect(body: &mut Reader<'_>) -> Result<Statement, WireError> {
    let id = body.read_id()?;
    let timestamp = body.read_timestamp()?;
    let mut by = vec![body.read_id()?];
    while by.len() < MAX_ACCUSERS && !body.is_empty() {
        by.push(body.read_id()?);
    }
    Ok(Statement::Suspect { id, timestamp, by })
}

fn read_removed(body: &mut Reader<'_>) -> Result<Statement, WireError> {
    let id = body.read_id()?;
    let timestamp = body.read_timestamp()?;
    let reason = match body.read_u8()? {
        REASON_FAILED => RemovalReason::Failed,
        REASON_LEFT => RemovalReason::Left,
        _ => return Err(WireError::Malformed("unknown removal reason")),
    };
    Ok(Statement::Removed { id, removal: Removal { timestamp, reason }, age_secs: body.read_u32()? })
}

/// Copies a payload, so that it does not keep a large frame buffer alive.
fn copy_payload(bytes: &[u8], max: usize) -> Result<Bytes, WireError> {
    check_max_len(bytes, max).map(Bytes::copy_from_slice)
}

fn check_max_len(bytes: &[u8], max: usize) -> Result<&[u8], WireError> {
    if bytes.len() > max { Err(WireError::Malformed("payload too long")) } else { Ok(bytes) }
}
