//! Encrypted streams: a handshake that needs the cluster's key, followed by records.
//!
//! ```text
//!   dialler                                                  acceptor
//!     | -- head (key's name, cluster), e, sealed Preface -----> |   closes the connection if the key is wrong
//!     | <-------------------------- e, sealed PrefaceResponse --|
//!     | -- empty record --------------------------------------> |   proves that the preface is not a replay
//!     | <== records: length, sealed bytes ====================> |   an empty record ends its direction
//! ```
//!
//! The handshake is `NNpsk0` of the Noise Protocol Framework, revision 34. The cluster's key proves membership. Both
//! sides add ephemeral keys (`e`), so a cluster key that leaks later does not decrypt recorded streams.
//!
//! Each direction has its own key and counts its records. A record that is replayed, dropped, truncated, reordered or
//! reflected therefore does not decrypt.
//!
//! In a cluster without keys, streams use the same record format, with a checksum instead of encryption (see `guard`).

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use snow::{Builder, HandshakeState};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::guard::RecordProtection;
use crate::keyring::{Key, KeyName};
use crate::runtime::counters::Counters;
use crate::swim::wire::{ClusterHash, Preface, PrefaceResponse};

/// The first bytes of an encrypted stream. Unencrypted streams begin with `MSTR` instead.
pub(super) const MAGIC: [u8; 4] = *b"MSTS";

const PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
/// The length of the plaintext header: magic, format, three zero bytes, cluster hash and key name. The handshake
/// authenticates the whole header.
const HEADER_LEN: usize = 24;
const FORMAT: u8 = 1;
const EPHEMERAL: usize = 32;
const TAG: usize = 16;
/// The length of the dialler's first message.
pub(super) const FIRST_MESSAGE_LEN: usize = HEADER_LEN + EPHEMERAL + Preface::LEN + TAG;
const SECOND_MESSAGE_LEN: usize = EPHEMERAL + PrefaceResponse::LEN + TAG;
const LENGTH_PREFIX_LEN: usize = 2;
/// The longest record that the length field and Noise allow.
const MAX_RECORD_LEN: usize = 65_535;
/// The initial size of the read buffer. It grows for longer records.
const INITIAL_READ_BUFFER_LEN: usize = 16 * 1024;

/// Why a handshake or a record failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum HandshakeError {
    #[error("malformed stream handshake")]
    Malformed,
    #[error("the peer belongs to another cluster")]
    OtherCluster,
    #[error("the peer uses an unknown key")]
    UnknownKey,
    #[error("failed to decrypt the stream")]
    DecryptionFailed,
    #[error("checksum mismatch on the stream")]
    Corrupt,
}

impl From<HandshakeError> for io::Error {
    fn from(error: HandshakeError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

fn to_decryption_error<E>(_: E) -> HandshakeError {
    HandshakeError::DecryptionFailed
}

fn noise_builder<'a>(key: &'a Key, head: &'a [u8]) -> Result<Builder<'a>, HandshakeError> {
    let builder = Builder::new(PATTERN.parse().map_err(to_decryption_error)?);
    builder.psk(0, key.stream_key()).map_err(to_decryption_error)?.prologue(head).map_err(to_decryption_error)
}

/// Runs the dialler's side of the Noise handshake. Returns the acceptor's response and the encrypted channel.
pub(super) async fn run_initiator_handshake<S: AsyncRead + AsyncWrite + Unpin>(
    tcp: &mut S,
    key: &Key,
    preface: &Preface,
) -> io::Result<([u8; PrefaceResponse::LEN], Channel)> {
    let mut first = [0; FIRST_MESSAGE_LEN];
    first[..4].copy_from_slice(&MAGIC);
    first[4] = FORMAT;
    first[8..16].copy_from_slice(&preface.cluster.to_bits().to_le_bytes());
    first[16..HEADER_LEN].copy_from_slice(&key.name().0);
    let (head, body) = first.split_at_mut(HEADER_LEN);
    let mut noise = noise_builder(key, head)?.build_initiator().map_err(to_decryption_error)?;
    noise.write_message(&preface.encode(), body).map_err(to_decryption_error)?;
    tcp.write_all(&first).await?;

    let mut second = [0; SECOND_MESSAGE_LEN];
    tcp.read_exact(&mut second).await?;
    let mut response = [0; PrefaceResponse::LEN];
    noise.read_message(&second, &mut response).map_err(to_decryption_error)?;
    let mut channel = Channel::from_noise_handshake(noise)?;
    if response[4] != 0 {
        channel.sealer.queue_record(&[])?;
        tcp.write_all(&channel.sealer.out).await?;
        channel.sealer.out.clear();
    }
    Ok((response, channel))
}

/// The acceptor's side of the handshake, after the dialler's first message.
pub(super) struct Responder {
    noise: Box<HandshakeState>,
}

impl Responder {
    /// Reads the name of the key from the first message.
    pub(super) fn parse_key_name(
        first: &[u8; FIRST_MESSAGE_LEN],
        cluster: ClusterHash,
    ) -> Result<KeyName, HandshakeError> {
        let mut theirs = [0; 8];
        let mut name = [0; KeyName::LEN];
        theirs.copy_from_slice(&first[8..16]);
        name.copy_from_slice(&first[16..HEADER_LEN]);
        if first[..4] != MAGIC || first[4] != FORMAT || first[5..8] != [0; 3] {
            return Err(HandshakeError::Malformed);
        }
        if theirs != cluster.to_bits().to_le_bytes() {
            return Err(HandshakeError::OtherCluster);
        }
        Ok(KeyName(name))
    }

    /// Decrypts the preface in the first message.
    pub(super) fn decrypt_preface(
        first: &[u8; FIRST_MESSAGE_LEN],
        key: &Key,
    ) -> Result<(Self, [u8; Preface::LEN]), HandshakeError> {
        let (head, body) = first.split_at(HEADER_LEN);
        let mut noise = noise_builder(key, head)?.build_responder().map_err(to_decryption_error)?;
        let mut preface = [0; Preface::LEN];
        noise.read_message(body, &mut preface).map_err(to_decryption_error)?;
        Ok((Self { noise: Box::new(noise) }, preface))
    }

    /// Sends `response`. If the response accepts the stream, waits for the empty record with which the dialler proves
    /// that its preface was not a replay.
    pub(super) async fn finish_handshake<S: AsyncRead + AsyncWrite + Unpin>(
        mut self,
        tcp: &mut S,
        response: &[u8; PrefaceResponse::LEN],
    ) -> io::Result<Channel> {
        let mut second = [0; SECOND_MESSAGE_LEN];
        self.noise.write_message(response, &mut second).map_err(to_decryption_error)?;
        tcp.write_all(&second).await?;
        let mut channel = Channel::from_noise_handshake(*self.noise)?;
        if response[4] != 0 {
            let mut proof = [0; LENGTH_PREFIX_LEN + TAG];
            tcp.read_exact(&mut proof).await?;
            channel.opener.decode_record(&proof[LENGTH_PREFIX_LEN..])?;
            if proof[..LENGTH_PREFIX_LEN] != [TAG as u8, 0] || !channel.opener.ended {
                return Err(HandshakeError::DecryptionFailed.into());
            }
            channel.opener.ended = false;
        }
        Ok(channel)
    }
}

/// The state for writing and reading the records of one stream.
#[derive(Debug)]
pub(super) struct Channel {
    pub(super) sealer: RecordWriter,
    pub(super) opener: RecordReader,
}

impl Channel {
    fn from_noise_handshake(noise: HandshakeState) -> Result<Self, HandshakeError> {
        Ok(Self::new(RecordProtection::Encryption(Arc::new(
            noise.into_stateless_transport_mode().map_err(to_decryption_error)?,
        ))))
    }

    /// A channel with checksums, for a cluster without keys.
    pub(super) fn with_checksums(counters: &Arc<Counters>) -> Self {
        Self::new(RecordProtection::Checksum(Arc::clone(counters)))
    }

    fn new(guard: RecordProtection) -> Self {
        let sealer = RecordWriter {
            guard: guard.clone(),
            next: 0,
            out: Vec::new(),
            written: 0,
            accepted: 0,
            unreported: Vec::new(),
            ended: false,
        };
        let opener = RecordReader {
            guard,
            next: 0,
            inbox: Vec::new(),
            from: 0,
            to: 0,
            plain: Vec::new(),
            read: 0,
            ended: false,
        };
        Self { sealer, opener }
    }
}

/// The sending side of a stream. It splits bytes into records, and encrypts or checksums each one.
#[derive(Debug)]
pub(super) struct RecordWriter {
    guard: RecordProtection,
    next: u64,
    /// Encoded records that have not been fully written to the socket: at most one data record and the final empty
    /// record.
    out: Vec<u8>,
    written: usize,
    /// How many of the caller's bytes are encoded in `out` but have not been reported as written yet.
    accepted: usize,
    /// A copy of the caller's bytes from a write that was encoded but returned `Pending`. The caller may cancel that
    /// write, so this copy is used to check that the next write offers the same bytes.
    unreported: Vec<u8>,
    ended: bool,
}

impl RecordWriter {
    pub(super) const fn is_encrypted(&self) -> bool {
        matches!(self.guard, RecordProtection::Encryption(_))
    }

    /// Returns the maximum number of payload bytes in one record.
    const fn max_payload_len(&self) -> usize {
        MAX_RECORD_LEN - self.guard.trailer_len()
    }

    fn queue_record(&mut self, bytes: &[u8]) -> io::Result<()> {
        let begin = self.out.len();
        let length = bytes.len() + self.guard.trailer_len();
        self.out.resize(begin + LENGTH_PREFIX_LEN + length, 0);
        let (head, body) = self.out[begin..].split_at_mut(LENGTH_PREFIX_LEN);
        head.copy_from_slice(&u16::try_from(length).map_err(io::Error::other)?.to_le_bytes());
        self.guard.seal_record(self.next, bytes, body)?;
        self.next += 1;
        Ok(())
    }

    fn poll_send_buffered<W: AsyncWrite + Unpin>(
        &mut self,
        tcp: &mut W,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.written < self.out.len() {
            match ready!(Pin::new(&mut *tcp).poll_write(context, &self.out[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                n => self.written += n,
            }
        }
        self.out.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    /// Writes at most one record.
    ///
    /// A caller may cancel a write while the socket is full. The record is still sent, because half a record cannot be
    /// withdrawn. If the next write begins with the same bytes, they count as written. Otherwise the write fails,
    /// because the caller could not know which bytes the peer receives.
    pub(super) fn poll_write<W: AsyncWrite + Unpin>(
        &mut self,
        tcp: &mut W,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let offered: usize = slices.iter().map(|slice| slice.len()).sum();
        // Finish sending the previous record first.
        ready!(self.poll_send_buffered(tcp, context))?;
        // The common case: no earlier write is outstanding, so encode the bytes as a new record. Several slices are
        // concatenated first, while a single slice is used directly.
        if self.accepted == 0 && offered > 0 {
            if self.ended {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            let mut filled = slices.iter().filter(|slice| !slice.is_empty());
            match (filled.next(), filled.next()) {
                (Some(only), None) => {
                    let bytes = &only[..only.len().min(self.max_payload_len())];
                    self.queue_record(bytes)?;
                    self.accepted = bytes.len();
                }
                _ => {
                    let bytes = concat_slices(slices, self.max_payload_len());
                    self.queue_record(&bytes)?;
                    self.accepted = bytes.len();
                }
            }
            if self.poll_send_buffered(tcp, context)?.is_pending() {
                self.unreported = concat_slices(slices, self.accepted);
                return Poll::Pending;
            }
            return Poll::Ready(Ok(std::mem::take(&mut self.accepted)));
        }
        // An earlier write returned `Pending`, and its record has now been sent. Report those bytes as written,
        // provided that the caller is offering the same bytes again.
        let done = self.accepted.min(offered);
        if concat_slices(slices, done) != self.unreported[..done] {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "a canceled write must be retried with the same bytes",
            )));
        }
        self.accepted -= done;
        self.unreported.drain(..done);
        if self.accepted == 0 {
            self.unreported = Vec::new();
        }
        Poll::Ready(Ok(done))
    }

    pub(super) fn poll_flush<W: AsyncWrite + Unpin>(
        &mut self,
        tcp: &mut W,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_send_buffered(tcp, context))?;
        Pin::new(tcp).poll_flush(context)
    }

    pub(super) fn poll_shutdown<W: AsyncWrite + Unpin>(
        &mut self,
        tcp: &mut W,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        self.queue_final_record()?;
        ready!(self.poll_send_buffered(tcp, context))?;
        Pin::new(tcp).poll_shutdown(context)
    }

    fn queue_final_record(&mut self) -> io::Result<()> {
        if !self.ended {
            self.ended = true;
            if self.guard.requires_final_record() {
                self.queue_record(&[])?;
            }
        }
        Ok(())
    }

    /// Returns the empty record that marks the end of the stream, for the caller to send. Returns `None` if that record
    /// was already sent, or if another record is only partly written.
    pub(super) fn take_final_record(&mut self) -> Option<&[u8]> {
        let unfinished = self.written < self.out.len();
        (!unfinished && !self.ended && self.queue_final_record().is_ok()).then_some(&self.out)
    }
}

/// Concatenates `slices`, stopping after `at_most` bytes.
fn concat_slices(slices: &[IoSlice<'_>], at_most: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(at_most.min(slices.iter().map(|slice| slice.len()).sum()));
    for slice in slices {
        bytes.extend_from_slice(&slice[..slice.len().min(at_most - bytes.len())]);
    }
    bytes
}

/// The receiving side of a stream. It verifies and decrypts records.
#[derive(Debug)]
pub(super) struct RecordReader {
    guard: RecordProtection,
    next: u64,
    /// The buffer of received bytes. The range `from..to` has not been decrypted yet.
    inbox: Vec<u8>,
    from: usize,
    to: usize,
    /// The payload of the last decrypted record. The field `read` counts how many of its bytes the caller has consumed.
    plain: Vec<u8>,
    read: usize,
    /// Whether the peer has sent its final record.
    ended: bool,
}

impl RecordReader {
    fn decode_record(&mut self, record: &[u8]) -> io::Result<()> {
        let length =
            record.len().checked_sub(self.guard.trailer_len()).ok_or_else(|| self.guard.verification_error())?;
        self.plain.resize(length, 0);
        self.read = 0;
        self.guard.open_record(self.next, record, &mut self.plain)?;
        self.next += 1;
        self.ended = length == 0 && self.guard.requires_final_record();
        Ok(())
    }

    /// Decrypts the next record if it has arrived completely. Returns whether a record was decrypted.
    fn try_decode_next_record(&mut self) -> io::Result<bool> {
        let Some([low, high]) = self.inbox[self.from..self.to].first_chunk() else { return Ok(false) };
        let length = usize::from(u16::from_le_bytes([*low, *high]));
        let begin = self.from + LENGTH_PREFIX_LEN;
        if self.to < begin + length {
            let missing = (LENGTH_PREFIX_LEN + length).saturating_sub(self.inbox.len());
            self.inbox.resize(self.inbox.len() + missing, 0);
            return Ok(false);
        }
        let inbox = std::mem::take(&mut self.inbox);
        let opened = self.decode_record(&inbox[begin..begin + length]);
        self.inbox = inbox;
        self.from = begin + length;
        opened.map(|()| true)
    }

    /// Reads decrypted bytes. It is an error if the stream ends without its final record, or within a record.
    pub(super) fn poll_read<R: AsyncRead + Unpin>(
        &mut self,
        tcp: &mut R,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            // Return any bytes that are already decrypted.
            if self.read < self.plain.len() {
                let left = &self.plain[self.read..];
                let n = left.len().min(buffer.remaining());
                buffer.put_slice(&left[..n]);
                self.read += n;
                return Poll::Ready(Ok(()));
            }
            if self.ended {
                return Poll::Ready(Ok(()));
            }
            if self.inbox.is_empty() {
                self.inbox.resize(INITIAL_READ_BUFFER_LEN, 0);
            }
            if self.try_decode_next_record()? {
                continue;
            }
            // No complete record is buffered. Move the partial one to the front, and read more from the socket.
            if self.from > 0 {
                self.inbox.copy_within(self.from..self.to, 0);
                self.to -= self.from;
                self.from = 0;
            }
            let mut arriving = ReadBuf::new(&mut self.inbox[self.to..]);
            ready!(Pin::new(&mut *tcp).poll_read(context, &mut arriving))?;
            match arriving.filled().len() {
                0 if self.to == 0 && !self.guard.requires_final_record() => return Poll::Ready(Ok(())),
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                n => self.to += n,
            }
        }
    }
}

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
#[cfg(test)]
mod tests;
