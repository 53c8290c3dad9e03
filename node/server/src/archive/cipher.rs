//! Compresses, encrypts and authenticates the objects of an archive.
//!
//! ```text
//! "MUSTRARC", u8 format, 12 random bytes as the nonce, AES-256-GCM of (u32 length, LZ4 block of postcard data)
//! ```
//!
//! The object's name is authenticated too, so an object is valid only in its own place. Without a secret, the data key
//! is wrapped with a key that everyone knows, and the authentication tag is merely a checksum.

use bytes::Bytes;
use muster_cluster::keyring::Key;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ArchiveError;

const MAGIC: &[u8] = b"MUSTRARC";
const FORMAT: u8 = 2;
/// The format of the [refused releases](muster_common::upgrade).
const REFUSED_FORMAT: u8 = 1;
/// The size limit of an object, before and after compression. It fits a full chunk plus the largest possible item.
pub(super) const MAX_OBJECT_BYTES: usize = 128 << 20;

pub(super) fn generate_key() -> Result<Key, ArchiveError> {
    random_bytes().map(Key::new)
}

/// Encodes `content` as the object `name`.
pub(super) fn seal(key: &Key, name: &str, content: &impl Serialize) -> Result<Bytes, ArchiveError> {
    let mut body = lz4_flex::block::compress_prepend_size(&postcard::to_vec(content).map_err(ArchiveError::local)?);
    let nonce = random_bytes()?;
    let tag = derive_cipher(key)?
        .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut body)
        .map_err(ArchiveError::local)?;
    Ok([MAGIC, &[FORMAT], &nonce, &body, tag.as_ref()].concat().into())
}

/// Fails if `object` shows that its archive is too old for this release. This needs no key.
pub(super) fn check_release(object: &[u8]) -> Result<(), ArchiveError> {
    match object.strip_prefix(MAGIC) {
        Some([REFUSED_FORMAT, ..]) => Err(ArchiveError::Older),
        _ => Ok(()),
    }
}

/// Verifies and decodes the object `name`.
pub(super) fn unseal<T: DeserializeOwned>(key: &Key, name: &str, object: Bytes) -> Result<T, ArchiveError> {
    match object.strip_prefix(MAGIC) {
        Some([FORMAT, ..]) => decrypt(&derive_cipher(key)?, name, &mut Vec::from(object))
            .and_then(decode)
            .ok_or_else(|| ArchiveError::Corrupt(name.to_owned())),
        Some([_, ..]) => Err(ArchiveError::UnknownFormat(name.to_owned())),
        Some([]) | None => Err(ArchiveError::Corrupt(name.to_owned())),
    }
}

/// Whether two versions of the object `name` are intact, and differ only in their nonces.
pub(super) fn have_same_content(key: &Key, name: &str, objects: [Bytes; 2]) -> bool {
    let Ok(cipher) = derive_cipher(key) else { return false };
    let has_same_header = objects[0].get(..=MAGIC.len()) == objects[1].get(..=MAGIC.len());
    let [mut first, mut second] = objects.map(Vec::from);
    let first = decrypt(&cipher, name, &mut first);
    has_same_header && first.is_some() && first == decrypt(&cipher, name, &mut second)
}

fn decrypt<'a>(cipher: &LessSafeKey, name: &str, object: &'a mut [u8]) -> Option<&'a [u8]> {
    let (nonce, body) = object.get_mut(MAGIC.len() + 1..)?.split_first_chunk_mut::<NONCE_LEN>()?;
    Some(cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), body).ok()?)
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let (length, compressed) = lz4_flex::block::uncompressed_size(body).ok()?;
    postcard::from_bytes(&lz4_flex::block::decompress(compressed, length.min(MAX_OBJECT_BYTES)).ok()?).ok()
}

fn derive_cipher(key: &Key) -> Result<LessSafeKey, ArchiveError> {
    let secret = Salt::new(HKDF_SHA256, &[]).extract(key.secret());
    let derived = secret.expand(&[b"muster: archive, 1"], &AES_256_GCM).map_err(ArchiveError::local)?;
    Ok(LessSafeKey::new(derived.into()))
}

fn random_bytes<const N: usize>() -> Result<[u8; N], ArchiveError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| ArchiveError::local("the system provides no random numbers"))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_opens_only_whole_under_its_name_and_with_its_key() {
        let key = generate_key().unwrap();
        let content = "compressible ".repeat(100);
        let object = seal(&key, "name", &content).unwrap();
        assert!(object.len() < content.len() / 4);
        assert_eq!(unseal::<String>(&key, "name", object.clone()).unwrap(), content);
        assert!(unseal::<String>(&key, "other", object.clone()).is_err());
        assert!(unseal::<String>(&generate_key().unwrap(), "name", object.clone()).is_err());
        let matches = |other| have_same_content(&key, "name", [object.clone(), other]);
        assert!(matches(seal(&key, "name", &content).unwrap()) && !matches(seal(&key, "name", &"other").unwrap()));
        for at in 0..object.len() {
            let mut flipped = object.to_vec();
            flipped[at] ^= 1;
            for broken in [flipped.into(), object.slice(..at)] {
                assert!(!matches(Bytes::clone(&broken)));
                assert!(unseal::<String>(&key, "name", broken).unwrap_err().is_corruption());
            }
        }
    }
}
