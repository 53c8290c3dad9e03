//! The lock of an apply whose conditions cannot guard the whole prefix.
//!
//! ```text
//! write the lock at revision 7 ──> read the prefix ──> commit if the lock is still at revision 7 ──> delete the lock
//! ```
//!
//! - The lock is a key under the prefix, because the user may have no other permission. It is empty and ends with a slash,
//!   so no file has its name, and other tools take it for an empty directory.
//! - The commit is conditional on the lock, so taking it from its holder is always safe. Waiting only avoids wasted work.
//! - An apply without the lock has a condition on the whole prefix, which fails if a lock has been written since its read.

use std::time::Duration;

use muster_client::api::Key;
use muster_client::api::txn::Condition;
use muster_client::{Client, Error};
use tokio::time::{Instant, sleep};

/// The name of the lock under the prefix.
pub(in crate::commands::configuration) const NAME: &[u8] = b".muster-apply/";
/// How long the lock of a killed apply stays, unless another apply takes it. It must outlast a read of the prefix.
const TTL: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A lock that was acquired. Another apply may have taken it since.
pub(super) struct PrefixLock {
    key: Key,
    revision: u64,
}

impl PrefixLock {
    /// Acquires the lock. After `timeout`, it takes the lock from its holder, which may have been killed.
    pub(super) async fn acquire(client: &Client, prefix: &Key, timeout: Duration) -> Result<Self, Error> {
        let key = Key::from([prefix.as_bytes(), NAME].concat());
        let deadline = Instant::now() + timeout;
        loop {
            let put = client.put(&key, "").ttl(TTL);
            match if Instant::now() < deadline { put.if_absent().await } else { put.await } {
                Ok(written) => return Ok(Self { key, revision: written.revision }),
                Err(Error::ConditionFailed { .. }) => sleep(POLL_INTERVAL).await,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the condition that the lock has been held without interruption.
    pub(super) fn condition(&self) -> Condition {
        Condition::modify_revision(&self.key, self.revision)
    }

    pub(super) async fn release(self, client: &Client) {
        // If this fails, another apply has the lock, or it expires.
        let _: Result<_, _> = client.delete(self.key).if_revision(self.revision).await;
    }
}

/// Returns whether `key` is the lock of any prefix.
pub(crate) fn is_lock_key(key: &Key) -> bool {
    key.as_bytes().strip_suffix(NAME).is_some_and(|prefix| prefix.ends_with(b"/"))
}
