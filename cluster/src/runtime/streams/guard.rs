//! Integrity protection for the records of a stream: authenticated encryption, or checksums if the cluster has no keys.
//!
//! TCP's own checksum has only 16 bits, and devices that rewrite packets recompute it. Without a further check, a
//! flipped bit could end up in a Raft log entry. A corrupt record ends the stream, and the peers resend its content on
//! a new stream.

use std::io;
use std::sync::Arc;

use snow::StatelessTransportState;

use super::sealed::HandshakeError;
use crate::runtime::counters::Counters;

const TAG: usize = 16;
const CHECKSUM: usize = 4;

/// Writes and verifies the trailer of each record.
#[derive(Debug, Clone)]
pub(super) enum RecordProtection {
    /// Encryption with an authentication tag.
    Encryption(Arc<StatelessTransportState>),
    /// A checksum, which detects only accidental changes.
    Checksum(Arc<Counters>),
}

impl RecordProtection {
    /// Returns the length of the authentication tag or checksum that is appended to each record.
    pub(super) const fn trailer_len(&self) -> usize {
        match self {
            Self::Encryption(_) => TAG,
            Self::Checksum(_) => CHECKSUM,
        }
    }

    /// Whether each direction of the stream must end with an empty record. Encrypted streams require one, so that an
    /// attacker cannot truncate them unnoticed.
    pub(super) const fn requires_final_record(&self) -> bool {
        match self {
            Self::Encryption(_) => true,
            Self::Checksum(_) => false,
        }
    }

    /// Encrypts or checksums `bytes` into `record`, which must be [`Self::trailer_len`] bytes longer. `number` is the
    /// record's sequence number.
    pub(super) fn seal_record(&self, number: u64, bytes: &[u8], record: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Encryption(noise) => noise.write_message(number, bytes, record).map(drop).map_err(io::Error::other),
            Self::Checksum(_) => {
                let (text, sum) = record.split_at_mut(bytes.len());
                text.copy_from_slice(bytes);
                sum.copy_from_slice(&checksum(number, bytes));
                Ok(())
            }
        }
    }

    /// Verifies `record` and writes its content into `bytes`, which must be [`Self::trailer_len`] bytes shorter.
    /// `number` is the record's sequence number.
    pub(super) fn open_record(&self, number: u64, record: &[u8], bytes: &mut [u8]) -> Result<(), HandshakeError> {
        match self {
            Self::Encryption(noise) => {
                noise.read_message(number, record, bytes).map(drop).map_err(|_| self.verification_error())
            }
            Self::Checksum(_) => {
                let (text, sum) = record.split_at(bytes.len());
                if *sum != checksum(number, text) {
                    return Err(self.verification_error());
                }
                bytes.copy_from_slice(text);
                Ok(())
            }
        }
    }

    /// Returns the error for a record that failed verification.
    pub(super) fn verification_error(&self) -> HandshakeError {
        match self {
            Self::Encryption(_) => HandshakeError::DecryptionFailed,
            Self::Checksum(counters) => {
                counters.streams_corrupt.add(1);
                HandshakeError::Corrupt
            }
        }
    }
}

/// Computes the CRC-32 of a record's sequence number and payload. Including the number detects missing and repeated
/// records.
fn checksum(number: u64, bytes: &[u8]) -> [u8; CHECKSUM] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize().to_le_bytes()
}
