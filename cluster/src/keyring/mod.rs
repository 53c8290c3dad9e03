//! The cluster's keys, and how to rotate them in a running cluster.
//!
//! ```text
//!   KEY b    the first entry: encrypts what this member sends
//!   KEY a    only decrypts what others send
//!   plain    also accepts packets and streams that are not encrypted
//! ```
//!
//! The word `plain` is a keyring entry, just like a key. If `plain` is the first entry, this member sends without
//! encryption. In a cluster without keys, `plain` is the only entry.
//!
//! A key rotation has three steps, each of which must finish on all members before the next begins: add the new key,
//! encrypt with it, and remove the old key. Encryption is turned on in the same way, with `plain` as the old key.
//!
//! This module does no I/O. `file` describes the format of the key file.

mod file;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz;
mod key;

use std::fmt;

pub use file::{KeyFileError, encode_key};
pub use key::{KEY_LEN, Key, KeyName};

/// The maximum number of entries in a keyring. A key rotation needs only two.
pub const MAX_KEYS: usize = 16;

/// An entry of a keyring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A key.
    Key(Key),
    /// No encryption.
    Plain,
}

impl Entry {
    /// The name of the entry.
    #[must_use]
    pub fn name(&self) -> EntryName {
        match self {
            Self::Key(key) => EntryName::Key(key.name()),
            Self::Plain => EntryName::Plain,
        }
    }
}

/// The name of a keyring entry: either a key's fingerprint or `plain`. It does not reveal the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntryName {
    /// The name of a key.
    Key(KeyName),
    /// The `plain` entry, which stands for no encryption.
    Plain,
}

impl fmt::Display for EntryName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(name) => name.fmt(f),
            Self::Plain => f.write_str(file::PLAIN),
        }
    }
}

/// A change of a keyring.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Append an entry to the keyring, unless it is already there.
    Add(Entry),
    /// Encrypt with the named entry, which must already be in the keyring.
    Use(EntryName),
    /// Remove the named entry, if it exists. The entry that is currently used for encryption cannot be removed.
    Remove(EntryName),
}

/// Why a keyring was not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// The entry that was selected for encryption is not in the keyring.
    #[error("key {0} not found in the keyring; add it first")]
    Unknown(EntryName),
    /// The entry cannot be removed, because it is currently used for encryption.
    #[error("cannot remove key {0} while it is used for encryption; switch to another key first")]
    InUse(EntryName),
    /// There are too many entries.
    #[error("the keyring already has the maximum of {MAX_KEYS} entries; remove one first")]
    Full,
}

/// The ordered keys of one member. The first entry is used for sending, and all entries are accepted when receiving. A
/// keyring is never empty, and is cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    entries: Vec<Entry>,
}

impl Default for Keyring {
    /// Returns a keyring without keys, which disables encryption.
    fn default() -> Self {
        Self { entries: vec![Entry::Plain] }
    }
}

impl Keyring {
    /// Creates a keyring with one key, which rejects unencrypted traffic.
    #[must_use]
    pub fn from_key(key: Key) -> Self {
        Self { entries: vec![Entry::Key(key)] }
    }

    /// The entries in order.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The names of the entries in order. They reveal nothing about the keys, so they are safe to show.
    #[must_use]
    pub fn entry_names(&self) -> Vec<String> {
        self.entries.iter().map(|entry| entry.name().to_string()).collect()
    }

    /// Whether the keyring contains no key, so that nothing is encrypted.
    #[must_use]
    pub fn has_no_keys(&self) -> bool {
        self.keys().next().is_none()
    }

    /// Returns the key that encrypts outgoing traffic, or `None` if traffic is sent in plaintext.
    #[must_use]
    pub fn encryption_key(&self) -> Option<&Key> {
        match self.entries.first() {
            Some(Entry::Key(key)) => Some(key),
            Some(Entry::Plain) | None => None,
        }
    }

    /// All keys in order.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.entries.iter().filter_map(|entry| match entry {
            Entry::Key(key) => Some(key),
            Entry::Plain => None,
        })
    }

    /// The key with this name.
    #[must_use]
    pub fn find_key(&self, name: KeyName) -> Option<&Key> {
        self.keys().find(|key| key.name() == name)
    }

    /// Whether the keyring has an entry with this name.
    #[must_use]
    pub fn contains(&self, name: EntryName) -> bool {
        self.entries.iter().any(|entry| entry.name() == name)
    }

    /// Whether packets and streams without encryption are accepted.
    #[must_use]
    pub fn accepts_plaintext(&self) -> bool {
        self.entries.contains(&Entry::Plain)
    }

    /// Returns a copy of the keyring with `change` applied.
    ///
    /// # Errors
    /// If the keyring is full, the entry to use is missing, or the entry to remove is in use.
    pub fn with_change(&self, change: &Change) -> Result<Self, ChangeError> {
        let mut entries = self.entries.clone();
        let position = |name| entries.iter().position(|entry| entry.name() == name);
        match change {
            Change::Add(entry) => match position(entry.name()) {
                Some(_) => {}
                None if entries.len() >= MAX_KEYS => return Err(ChangeError::Full),
                None => entries.push(entry.clone()),
            },
            Change::Use(name) => {
                let at = position(*name).ok_or(ChangeError::Unknown(*name))?;
                entries[..=at].rotate_right(1);
            }
            Change::Remove(name) => match position(*name) {
                Some(0) => return Err(ChangeError::InUse(*name)),
                Some(at) => {
                    entries.remove(at);
                }
                None => {}
            },
        }
        Ok(Self { entries })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> Key {
        Key::new([byte; KEY_LEN])
    }

    #[test]
    fn encryption_and_new_keys_are_introduced_in_the_same_steps() {
        let a = key(1);
        let b = key(2);
        let mut ring = Keyring::default();
        assert!(ring.has_no_keys() && ring.accepts_plaintext() && ring.encryption_key().is_none());
        let mut expect = |change: Change, sealing: Option<&Key>, plain: bool, keys: usize| {
            ring = ring.with_change(&change).unwrap();
            assert_eq!(
                (ring.encryption_key(), ring.accepts_plaintext(), ring.keys().count()),
                (sealing, plain, keys),
                "{change:?}"
            );
        };
        let name = |key: &Key| EntryName::Key(key.name());
        expect(Change::Add(Entry::Key(a.clone())), None, true, 1);
        expect(Change::Use(name(&a)), Some(&a), true, 1);
        expect(Change::Remove(EntryName::Plain), Some(&a), false, 1);
        expect(Change::Remove(EntryName::Plain), Some(&a), false, 1);
        expect(Change::Add(Entry::Key(b.clone())), Some(&a), false, 2);
        expect(Change::Add(Entry::Key(b.clone())), Some(&a), false, 2);
        expect(Change::Use(name(&b)), Some(&b), false, 2);
        expect(Change::Remove(name(&a)), Some(&b), false, 1);
    }

    #[test]
    fn invalid_changes_are_refused() {
        let ring = Keyring::from_key(key(1));
        let first = EntryName::Key(key(1).name());
        let other = EntryName::Key(key(2).name());
        assert_eq!(ring.with_change(&Change::Use(other)), Err(ChangeError::Unknown(other)));
        assert_eq!(ring.with_change(&Change::Remove(first)), Err(ChangeError::InUse(first)));
        assert_eq!(ring.with_change(&Change::Remove(other)), Ok(ring.clone()));
        let mut full = ring;
        for byte in 2..=16 {
            full = full.with_change(&Change::Add(Entry::Key(key(byte)))).unwrap();
        }
        assert_eq!(full.with_change(&Change::Add(Entry::Plain)), Err(ChangeError::Full));
    }
}
