//! A cluster key, its name, and the keys derived from it.

use std::fmt;
use std::sync::Arc;

use blake2::digest::consts::U32;
use blake2::digest::{KeyInit, Mac};
use chacha20poly1305::XChaCha20Poly1305;
use zeroize::Zeroizing;

/// The length of a key in bytes.
pub const KEY_LEN: usize = 32;

/// The name of a key, which is its fingerprint: eight bytes of a keyed hash, shown as 16 hex digits. It does not reveal
/// the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyName(pub(crate) [u8; KeyName::LEN]);

impl KeyName {
    /// The length on the wire.
    pub const LEN: usize = 8;
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// A cluster key. The `Debug` output shows only the key's name. All clones share one copy of the secret, which is
/// zeroed when the last clone is dropped.
#[derive(Clone)]
pub struct Key(Arc<Inner>);

struct Inner {
    bytes: Zeroizing<[u8; KEY_LEN]>,
    name: KeyName,
    /// The cipher for datagrams. It needs no `Zeroizing` wrapper, because it wipes its key when dropped.
    packets: XChaCha20Poly1305,
    #[cfg(feature = "runtime")]
    streams: Zeroizing<[u8; KEY_LEN]>,
}

impl Key {
    /// Creates a key from 32 random bytes.
    #[must_use]
    pub fn new(bytes: [u8; KEY_LEN]) -> Self {
        let bytes = Zeroizing::new(bytes);
        let packets = derive_subkey(&bytes, b"muster: packets, 1");
        let mut name = [0; KeyName::LEN];
        name.copy_from_slice(&derive_subkey(&bytes, b"muster: name, 1")[..KeyName::LEN]);
        let packets = XChaCha20Poly1305::new((&*packets).into());
        #[cfg(feature = "runtime")]
        let streams = derive_subkey(&bytes, b"muster: streams, 1");
        Self(Arc::new(Inner {
            bytes,
            name: KeyName(name),
            packets,
            #[cfg(feature = "runtime")]
            streams,
        }))
    }

    /// The name of the key.
    #[must_use]
    pub fn name(&self) -> KeyName {
        self.0.name
    }

    /// Returns the secret bytes, which must never be written anywhere except to the key file.
    #[must_use]
    pub fn secret(&self) -> &[u8; KEY_LEN] {
        &self.0.bytes
    }

    pub(crate) fn packet_cipher(&self) -> &XChaCha20Poly1305 {
        &self.0.packets
    }

    #[cfg(feature = "runtime")]
    pub(crate) fn stream_key(&self) -> &[u8; KEY_LEN] {
        &self.0.streams
    }
}

/// Derives a subkey from `key` that is specific to `purpose`.
fn derive_subkey(key: &[u8; KEY_LEN], purpose: &[u8]) -> Zeroizing<[u8; KEY_LEN]> {
    let mut mac = <blake2::Blake2sMac<U32> as KeyInit>::new(key.into());
    Mac::update(&mut mac, purpose);
    Zeroizing::new(mac.finalize().into_bytes().into())
}

impl PartialEq for Key {
    /// Compares the keys by name, so that the duration of the comparison reveals nothing about the secret.
    fn eq(&self, other: &Self) -> bool {
        self.0.name == other.0.name
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.0.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_debug_output_is_only_the_name() {
        let a = Key::new([1; 32]);
        let b = Key::new([2; 32]);
        assert_ne!(a.name(), b.name());
        assert_eq!(a, Key::new([1; 32]));
        assert_eq!(format!("{a:?}"), format!("Key({})", a.name()));
        #[cfg(feature = "runtime")]
        assert_ne!(a.stream_key()[..8], a.name().0, "each purpose has its own key");
    }
}
