//! Detects changed records on a stream: by encryption, or by checksums if the cluster has no keys.
//!
//! TCP's own checksum has only 16 bits, and devices that rewrite packets recompute it. Without a further check, a
//! flipped bit could end up in an entry of the log. A wrong record ends the stream, and the peers repeat its content on
//! the next one.

use std::io;
use std::sync::Arc;

use snow::StatelessTransportState;

use super::counters::Counters;
use super::sealed::HandshakeError;

const TAG: usize = 16;
const CHECKSUM: usize = 4;

/// Writes and checks the last bytes of each record.
#[derive(Debug, Clone)]
pub(super) enum Guard {
    /// Encryption with an authentication tag.
    Seal(Arc<StatelessTransportState>),
    /// A checksum, which detects only accidental changes.
    Checksum(Arc<Counters>),
}

impl Guard {
    /// The number of bytes that a guard adds to a record.
    pub(super) const fn len(&self) -> usize {
        match self {
            Self::Seal(_) => TAG,
            Self::Checksum(_) => CHECKSUM,
        }
    }

    /// Whether a direction ends with an empty record. On an encrypted stream only the peer can send it.
    pub(super) const fn ends_with_a_record(&self) -> bool {
        match self {
            Self::Seal(_) => true,
            Self::Checksum(_) => false,
        }
    }

    /// Writes `bytes` as record number `number`. The record is longer by [`Self::len`].
    pub(super) fn close(&self, number: u64, bytes: &[u8], record: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Seal(noise) => noise.write_message(number, bytes, record).map(drop).map_err(io::Error::other),
            Self::Checksum(_) => {
                let (text, sum) = record.split_at_mut(bytes.len());
                text.copy_from_slice(bytes);
                sum.copy_from_slice(&checksum(number, bytes));
                Ok(())
            }
        }
    }

    /// Reads record number `number` into `bytes`. The record is longer by [`Self::len`].
    pub(super) fn open(&self, number: u64, record: &[u8], bytes: &mut [u8]) -> Result<(), HandshakeError> {
        match self {
            Self::Seal(noise) => noise.read_message(number, record, bytes).map(drop).map_err(|_| self.broken()),
            Self::Checksum(_) => {
                let (text, sum) = record.split_at(bytes.len());
                if *sum != checksum(number, text) {
                    return Err(self.broken());
                }
                bytes.copy_from_slice(text);
                Ok(())
            }
        }
    }

    /// The error for a changed record.
    pub(super) fn broken(&self) -> HandshakeError {
        match self {
            Self::Seal(_) => HandshakeError::BadSeal,
            Self::Checksum(counters) => {
                counters.streams_corrupt.add(1);
                HandshakeError::Corrupt
            }
        }
    }
}

/// CRC-32 over the number and the bytes. The number detects missing and repeated records.
fn checksum(number: u64, bytes: &[u8]) -> [u8; CHECKSUM] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(bytes);
    hasher.finalize().to_le_bytes()
}
