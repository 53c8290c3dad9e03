//! The messages of packets and frames. Each begins with its type and length, so a receiver can skip unknown types.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::codec::{Reader, Writer};
use super::{MAX_METADATA, VersionRange, WireError};
use crate::swim::hlc::Stamp;
use crate::swim::lww::{Incarnation, Reason, Removal};
use crate::swim::{MAX_BROADCAST, MAX_MESSAGE};

/// The type and the length.
pub(in crate::swim) const MESSAGE_HEAD: usize = 3;

/// The length of a ping or ack.
pub(in crate::swim) const PROBE_LEN: usize = MESSAGE_HEAD + 4 + 16;

/// The largest number of accusers in a statement.
pub(in crate::swim) const MAX_ACCUSERS: usize = 8;

/// The length of the longest suspicion.
pub(in crate::swim) const ACCUSATION_LEN: usize = MESSAGE_HEAD + 16 + 8 + 16 * MAX_ACCUSERS;

/// The length of the shortest statement, a removal.
pub(in crate::swim) const MIN_STATEMENT: usize = MESSAGE_HEAD + 16 + 8 + 1 + 4;

/// The length of a digest.
pub(in crate::swim) const DIGEST_LEN: usize = MESSAGE_HEAD + 8;

/// The length of the longest user broadcast.
pub(in crate::swim) const BROADCAST_LEN: usize = MESSAGE_HEAD + 16 + 8 + 8 + MAX_BROADCAST;

/// A statement about a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::swim) enum Statement {
    /// An incarnation, issued by the member itself.
    Alive { id: Uuid, incarnation: Arc<Incarnation> },
    /// The member did not answer those in `by`. There is at least one, and the first accuser comes first.
    Suspect { id: Uuid, stamp: Stamp, by: Vec<Uuid> },
    /// The incarnation ended `age_secs` ago.
    Removed { id: Uuid, removal: Removal, age_secs: u32 },
}

impl Statement {
    /// A suspicion with one accuser.
    pub(in crate::swim) fn suspect(id: Uuid, stamp: Stamp, by: Uuid) -> Self {
        Self::Suspect { id, stamp, by: vec![by] }
    }

    /// The member.
    pub(in crate::swim) const fn id(&self) -> Uuid {
        match self {
            Self::Alive { id, .. } | Self::Suspect { id, .. } | Self::Removed { id, .. } => *id,
        }
    }

    /// The stamp of the incarnation.
    pub(in crate::swim) fn stamp(&self) -> Stamp {
        match self {
            Self::Alive { incarnation, .. } => incarnation.stamp,
            Self::Suspect { stamp, .. } => *stamp,
            Self::Removed { removal, .. } => removal.stamp,
        }
    }
}

/// A message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::swim) enum Message {
    /// Asks `target` for an ack.
    Ping {
        seq: u32,
        target: Uuid,
    },
    /// `subject` is alive.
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
    /// A user broadcast. `seq` is unique for one start of the origin.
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
    /// From a relay: `subject` has not sent an ack yet.
    Nack {
        seq: u32,
        subject: Uuid,
    },
    /// The digest of the sender's table.
    Digest {
        sum: u64,
    },
    /// The sums of the buckets of the sender's digest. First message of a frame.
    Buckets {
        sums: Vec<u64>,
    },
    /// The hashes of the rows in one of `buckets` buckets.
    Hashes {
        buckets: u16,
        bucket: u16,
        rows: Vec<(Uuid, u64)>,
    },
    /// Asks for statements about these members. First message of a frame, before the statements that the receiver
    /// lacks.
    Want {
        ids: Vec<Uuid>,
    },
    /// The statements that follow are the full state. First message of a frame.
    Sync {
        answer_wanted: bool,
    },
    /// The statements that follow are a page of the full state, in order of the ids. First message of a frame.
    ///
    /// The dialler asks for the members after `after`. In the answer, `after` is the last member of the page.
    /// `complete`: this is the sender's last page.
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

const ANSWER_WANTED: u8 = 1;

const COMPLETE: u8 = 1;

/// Whether messages of this type carry data of the program.
pub(super) const fn is_payload(kind: u8) -> bool {
    matches!(kind, BROADCAST | MESSAGE)
}

impl Message {
    /// Encodes the message.
    pub(in crate::swim) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_into(&mut out);
        out
    }

    /// Appends the encoded message.
    pub(in crate::swim) fn encode_into(&self, out: &mut Vec<u8>) {
        let begin = out.len();
        let mut writer = Writer(std::mem::take(out));
        writer.u8(0);
        writer.u16(0);
        let kind = self.encode_body(&mut writer);
        *out = writer.0;
        // All messages are shorter than 64 KiB.
        let len = u16::try_from(out.len() - begin - MESSAGE_HEAD).unwrap_or(u16::MAX);
        out[begin] = kind;
        out[begin + 1..begin + MESSAGE_HEAD].copy_from_slice(&len.to_le_bytes());
    }

    fn encode_body(&self, out: &mut Writer) -> u8 {
        match self {
            Self::Ping { seq, target } => {
                out.u32(*seq);
                out.id(*target);
                PING
            }
            Self::Ack { seq, subject } => {
                out.u32(*seq);
                out.id(*subject);
                ACK
            }
            Self::PingReq { seq, target, address } => {
                out.u32(*seq);
                out.id(*target);
                out.address(*address);
                PING_REQ
            }
            Self::Statement(Statement::Alive { id, incarnation }) => {
                out.id(*id);
                out.stamp(incarnation.stamp);
                out.u64(incarnation.boot);
                out.address(incarnation.address);
                out.u8(incarnation.versions.min);
                out.u8(incarnation.versions.max);
                out.bytes(&incarnation.metadata);
                ALIVE
            }
            Self::Statement(Statement::Suspect { id, stamp, by }) => {
                out.id(*id);
                out.stamp(*stamp);
                for by in by.iter().take(MAX_ACCUSERS) {
                    out.id(*by);
                }
                SUSPECT
            }
            Self::Statement(Statement::Removed { id, removal, age_secs }) => {
                out.id(*id);
                out.stamp(removal.stamp);
                out.u8(match removal.reason {
                    Reason::Failed => REASON_FAILED,
                    Reason::Left => REASON_LEFT,
                });
                out.u32(*age_secs);
                REMOVED
            }
            Self::Broadcast { origin, boot, seq, payload } => {
                out.id(*origin);
                out.u64(*boot);
                out.u64(*seq);
                out.bytes(payload);
                BROADCAST
            }
            Self::Direct { to, payload } => {
                out.id(*to);
                out.bytes(payload);
                MESSAGE
            }
            Self::Nack { seq, subject } => {
                out.u32(*seq);
                out.id(*subject);
                NACK
            }
            Self::Digest { sum } => {
                out.u64(*sum);
                DIGEST
            }
            Self::Buckets { sums } => {
                for sum in sums.iter() {
                    out.u64(*sum);
                }
                BUCKETS
            }
            Self::Hashes { buckets, bucket, rows } => {
                out.u16(*buckets);
                out.u16(*bucket);
                for (id, hash) in rows {
                    out.id(*id);
                    out.u64(*hash);
                }
                HASHES
            }
            Self::Want { ids } => {
                for id in ids.iter() {
                    out.id(*id);
                }
                WANT
            }
            Self::Sync { answer_wanted } => {
                out.u8(if *answer_wanted { ANSWER_WANTED } else { 0 });
                SYNC
            }
            Self::Page { after, complete } => {
                out.u8(if *complete { COMPLETE } else { 0 });
                out.id(*after);
                PAGE
            }
        }
    }

    /// Decodes one message, or returns nothing for an unknown type. Additional bytes behind the known fields are from
    /// a later version and are skipped, unless the body ends in a payload.
    pub(super) fn read(reader: &mut Reader<'_>, believable: Stamp) -> Result<Option<Self>, WireError> {
        let kind = reader.u8()?;
        let len = reader.u16()?;
        let mut body = Reader::new(reader.bytes(usize::from(len))?);
        let message = match kind {
            PING => Self::Ping { seq: body.u32()?, target: body.id()? },
            ACK => Self::Ack { seq: body.u32()?, subject: body.id()? },
            PING_REQ => Self::PingReq { seq: body.u32()?, target: body.id()?, address: body.address()? },
            ALIVE => Self::Statement(read_alive(&mut body)?),
            SUSPECT => Self::Statement(read_suspect(&mut body)?),
            REMOVED => Self::Statement(read_removed(&mut body)?),
            BROADCAST => Self::Broadcast {
                origin: body.id()?,
                boot: body.u64()?,
                seq: body.u64()?,
                payload: payload(body.rest(), MAX_BROADCAST)?,
            },
            MESSAGE => Self::Direct { to: body.id()?, payload: payload(body.rest(), MAX_MESSAGE)? },
            NACK => Self::Nack { seq: body.u32()?, subject: body.id()? },
            DIGEST => Self::Digest { sum: body.u64()? },
            BUCKETS => Self::Buckets { sums: all(&mut body, |body| body.u64())? },
            HASHES => Self::Hashes {
                buckets: body.u16()?,
                bucket: body.u16()?,
                rows: all(&mut body, |body| Ok((body.id()?, body.u64()?)))?,
            },
            WANT => Self::Want { ids: all(&mut body, |body| body.id())? },
            SYNC => Self::Sync { answer_wanted: body.u8()? & ANSWER_WANTED != 0 },
            PAGE => Self::Page { complete: body.u8()? & COMPLETE != 0, after: body.id_or_nil()? },
            _ => return Ok(None),
        };
        match &message {
            Self::Statement(statement) if statement.stamp() > believable => Err(WireError::AbsurdStamp),
            _ => Ok(Some(message)),
        }
    }
}

/// Reads values until the body ends. Its length is at most 64 KiB.
fn all<T>(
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
    let id = body.id()?;
    let stamp = body.stamp()?;
    let boot = body.u64()?;
    let address = body.address()?;
    let versions = VersionRange { min: body.u8()?, max: body.u8()? };
    if versions.min == 0 || versions.min > versions.max {
        return Err(WireError::Malformed("version range"));
    }
    let metadata = at_most(body.rest(), MAX_METADATA)?.into();
    Ok(Statement::Alive { id, incarnation: Arc::new(Incarnation { stamp, boot, address, versions, metadata }) })
}

fn read_suspect(body: &mut Reader<'_>) -> Result<Statement, WireError> {
    let id = body.id()?;
    let stamp = body.stamp()?;
    let mut by = vec![body.id()?];
    while by.len() < MAX_ACCUSERS && !body.is_empty() {
        by.push(body.id()?);
    }
    Ok(Statement::Suspect { id, stamp, by })
}

fn read_removed(body: &mut Reader<'_>) -> Result<Statement, WireError> {
    let id = body.id()?;
    let stamp = body.stamp()?;
    let reason = match body.u8()? {
        REASON_FAILED => Reason::Failed,
        REASON_LEFT => Reason::Left,
        _ => return Err(WireError::Malformed("reason of a removal")),
    };
    Ok(Statement::Removed { id, removal: Removal { stamp, reason }, age_secs: body.u32()? })
}

/// A copy, so that a short payload does not keep a long frame in memory.
fn payload(bytes: &[u8], max: usize) -> Result<Bytes, WireError> {
    at_most(bytes, max).map(Bytes::copy_from_slice)
}

fn at_most(bytes: &[u8], max: usize) -> Result<&[u8], WireError> {
    if bytes.len() > max { Err(WireError::Malformed("payload too long")) } else { Ok(bytes) }
}
