//! The keys of a running member.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::watch;

use super::stream::Revocation;
use crate::keyring::{EntryName, Keyring};

/// The keyring of a running member, and the streams that use its keys.
#[derive(Debug)]
pub(in crate::runtime) struct SharedKeyring {
    ring: watch::Sender<Keyring>,
    streams: Mutex<Vec<Weak<Revocation>>>,
}

impl SharedKeyring {
    pub(in crate::runtime) fn new(ring: Keyring) -> Self {
        Self { ring: watch::Sender::new(ring), streams: Mutex::default() }
    }

    pub(in crate::runtime) fn keyring(&self) -> Keyring {
        self.ring.borrow().clone()
    }

    pub(in crate::runtime) fn subscribe(&self) -> watch::Receiver<Keyring> {
        self.ring.subscribe()
    }

    /// Switches to the keyring `after`, and closes the streams that use a removed key.
    pub(in crate::runtime) fn replace(&self, after: &Keyring) {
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
    pub(super) fn register_stream(&self, entry: EntryName) -> Arc<Revocation> {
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
    use super::*;
    use crate::keyring::{Change, Entry, Key};

    #[test]
    fn a_removed_key_ends_its_streams() {
        let old = Key::new([1; 32]);
        let new = Key::new([2; 32]);
        let old_name = EntryName::Key(old.name());
        let keys = SharedKeyring::new(Keyring::from_key(old.clone()));
        let on_old = keys.register_stream(old_name);

        keys.replace(&Keyring::from_key(new.clone()).with_change(&Change::Add(Entry::Key(old))).unwrap());
        let on_new = keys.register_stream(EntryName::Key(new.name()));
        assert!(!on_old.is_revoked() && !on_new.is_revoked());

        keys.replace(&Keyring::from_key(new));
        assert!(on_old.is_revoked() && !on_new.is_revoked());
        assert!(keys.register_stream(old_name).is_revoked(), "the key was removed during the handshake");
    }
}
