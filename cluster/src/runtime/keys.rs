//! The keys of a running member, and the file that stores them.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::watch;
use zeroize::Zeroizing;

use super::stream::Revocation;
use crate::keyring::{Change, ChangeError, EntryName, KeyFileError, Keyring};
use crate::world::spawn_blocking;

/// Saves the keys of a member for its next start. The call may block.
pub trait KeyStore: Send + 'static {
    /// Replaces the saved keyring. Returns once the new one would survive a power failure.
    ///
    /// # Errors
    /// If durability cannot be guaranteed. The member then keeps its current keys.
    fn store(&mut self, ring: &Keyring) -> io::Result<()>;
}

/// A key file. Every change replaces the whole file. [`crate::keyring`] describes the format.
#[derive(Debug, Clone)]
pub struct KeyFile {
    path: PathBuf,
}

/// Why a key file was not read.
#[derive(Debug, thiserror::Error)]
pub enum ReadKeysError {
    /// The file could not be read.
    #[error("the keys in {path} cannot be read: {source}")]
    Io {
        /// The path of the file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The content is invalid.
    #[error("{path}: {source}")]
    Content {
        /// The path of the file.
        path: PathBuf,
        /// The error.
        source: KeyFileError,
    },
}

impl KeyFile {
    /// The key file at this path.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Reads the keyring.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid. The error never contains a key.
    pub fn read(&self) -> Result<Keyring, ReadKeysError> {
        let text = fs::read_to_string(&self.path).map(Zeroizing::new);
        let text = text.map_err(|source| ReadKeysError::Io { path: self.path.clone(), source })?;
        Keyring::parse(&text).map_err(|source| ReadKeysError::Content { path: self.path.clone(), source })
    }
}

impl KeyStore for KeyFile {
    fn store(&mut self, ring: &Keyring) -> io::Result<()> {
        // Replaces the target of a symbolic link, not the link.
        let path = fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let mut fresh = path.clone().into_os_string();
        fresh.push(".new");
        let fresh = PathBuf::from(fresh);
        let describe = |error: io::Error| {
            io::Error::new(error.kind(), format!("the keys in {} cannot be replaced: {error}", path.display()))
        };
        let _ = fs::remove_file(&fresh);
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&fresh).map_err(describe)?;
        let text = Zeroizing::new(ring.to_text());
        let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
        drop(file);
        if let Err(error) = written.and_then(|()| fs::rename(&fresh, &path)) {
            let _ = fs::remove_file(&fresh);
            return Err(describe(error));
        }
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
    }
}

/// Why the keys of a member were not changed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChangeKeysError {
    /// The change is invalid.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The new keyring could not be saved.
    #[error("{0}")]
    Store(#[from] io::Error),
}

/// The keyring of a running member, and the streams that use its keys.
pub(super) struct SharedKeyring {
    ring: watch::Sender<Keyring>,
    /// Persists the keyring. The lock is held for a whole change, so that changes run one at a time.
    store: Mutex<Option<Box<dyn KeyStore>>>,
    streams: Mutex<Vec<Weak<Revocation>>>,
}

impl std::fmt::Debug for SharedKeyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedKeyring").field("ring", &*self.ring.borrow()).finish_non_exhaustive()
    }
}

impl SharedKeyring {
    pub(super) fn new(ring: Keyring, store: Option<Box<dyn KeyStore>>) -> Self {
        Self { ring: watch::Sender::new(ring), store: Mutex::new(store), streams: Mutex::default() }
    }

    pub(super) fn ring(&self) -> Keyring {
        self.ring.borrow().clone()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Keyring> {
        self.ring.subscribe()
    }

    /// Saves the changed keyring, then uses it. Streams that use a removed key end. If the caller stops waiting, the
    /// change is still completed.
    pub(super) async fn change(self: &Arc<Self>, change: &Change) -> Result<Keyring, ChangeKeysError> {
        let keys = Arc::clone(self);
        let change = change.clone();
        spawn_blocking(move || keys.change_blocking(&change)).await.map_err(io::Error::other)?
    }

    fn change_blocking(&self, change: &Change) -> Result<Keyring, ChangeKeysError> {
        let mut store = self.store.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.ring();
        let after = before.after(change)?;
        if after == before {
            return Ok(after);
        }
        if let Some(store) = &mut *store {
            store.store(&after)?;
        }
        self.replace(&after);
        Ok(after)
    }

    /// Switches to the keyring `after` without saving it, and closes the streams that use a removed key.
    pub(super) fn replace(&self, after: &Keyring) {
        self.ring.send_replace(after.clone());
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        streams.retain(|stream| {
            let Some(stream) = stream.upgrade() else { return false };
            let is_valid = after.contains(stream.entry);
            if !is_valid {
                stream.revoke();
            }
            is_valid
        });
    }

    /// Registers a stream that uses the keyring entry `entry`, so that the stream is closed if the entry is removed.
    pub(super) fn register(&self, entry: EntryName) -> Arc<Revocation> {
        let stream = Arc::new(Revocation::new(entry));
        let mut streams = self.streams.lock().unwrap_or_else(PoisonError::into_inner);
        // Prune closed streams before the vector has to reallocate.
        if streams.len() == streams.capacity() {
            streams.retain(|known| known.strong_count() > 0);
        }
        streams.push(Arc::downgrade(&stream));
        // The keyring may have changed during the stream's handshake.
        if !self.ring.borrow().contains(entry) {
            stream.revoke();
        }
        stream
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::keyring::{Entry, Key};

    #[test]
    fn a_key_file_is_readable_by_its_owner_only() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = KeyFile::new(directory.path().join("keys"));
        assert!(matches!(file.read(), Err(ReadKeysError::Io { .. })));
        let ring = Keyring::sealed(Key::new([7; 32])).after(&Change::Add(Entry::Plain)).unwrap();
        // The parser refuses keys of 32 equal bytes, because they are placeholders.
        file.store(&ring).unwrap();
        assert!(matches!(file.read(), Err(ReadKeysError::Content { source: KeyFileError::Weak { .. }, .. })));
        let ring = Keyring::sealed(Key::new(std::array::from_fn(|at| at as u8)));
        file.store(&ring).unwrap();
        assert_eq!(file.read().unwrap(), ring);
        let mode = fs::metadata(directory.path().join("keys")).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file remains");
    }

    #[tokio::test]
    async fn a_removed_key_ends_its_streams() {
        let a = Key::new([1; 32]);
        let b = Key::new([2; 32]);
        let keys = Arc::new(SharedKeyring::new(Keyring::sealed(a.clone()), None));
        keys.change(&Change::Add(Entry::Key(b.clone()))).await.unwrap();
        let a = EntryName::Key(a.name());
        let b = EntryName::Key(b.name());
        let streams = [keys.register(a), keys.register(b)];
        keys.change(&Change::Use(b)).await.unwrap();
        assert!(streams.iter().all(|stream| !stream.is_revoked()));
        keys.change(&Change::Remove(a)).await.unwrap();
        assert!(streams[0].is_revoked() && !streams[1].is_revoked());
        assert!(keys.register(a).is_revoked(), "the key was removed during the handshake");
    }

    #[tokio::test]
    async fn keys_that_cannot_be_saved_do_not_change() {
        let directory = tempfile::tempdir().unwrap();
        let missing = KeyFile::new(directory.path().join("none").join("keys"));
        let keys = Arc::new(SharedKeyring::new(Keyring::sealed(Key::new([1; 32])), Some(Box::new(missing))));
        let change = Change::Add(Entry::Key(Key::new([2; 32])));
        assert!(matches!(keys.change(&change).await, Err(ChangeKeysError::Store(_))));
        assert_eq!(keys.ring().keys().count(), 1);
    }

    #[tokio::test]
    async fn keys_are_saved_after_an_abandoned_change() {
        struct Slow(Arc<Mutex<Option<Keyring>>>);
        impl KeyStore for Slow {
            fn store(&mut self, ring: &Keyring) -> io::Result<()> {
                std::thread::sleep(std::time::Duration::from_millis(20));
                *self.0.lock().unwrap() = Some(ring.clone());
                Ok(())
            }
        }
        let saved = Arc::default();
        let store = Slow(Arc::clone(&saved));
        let keys = Arc::new(SharedKeyring::new(Keyring::sealed(Key::new([1; 32])), Some(Box::new(store))));
        let add = |byte| Change::Add(Entry::Key(Key::new([byte; 32])));
        let _ = tokio::time::timeout(std::time::Duration::from_millis(1), keys.change(&add(2))).await;
        let ring = keys.change(&add(3)).await.unwrap();
        assert_eq!((ring.keys().count(), saved.lock().unwrap().clone()), (3, Some(ring)));
    }
}
