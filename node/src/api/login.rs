//! Passwords and tokens: the credentials of users.
//!
//! ```text
//! token = base64(u64 end in seconds since 1970 with a bit for sliding expiry, name) . base64(HMAC-SHA-256 of that, with the user's secret)
//! ```
//!
//! With `--secret`, the signature also covers the cluster's secret. So a stolen backup or disk yields no token.
//!
//! Every node can check a token without asking another one. A node remembers credentials for five minutes after their
//! last use. So a client may send its password with every request, and a token of etcd's API lives while it is used.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use muster_cluster::keyring::{Entry, EntryName};
use muster_cluster::world;
use muster_listener::{Budget, Consumer, Remote, Share};
use muster_secret::SecretFile;
use parking_lot::Mutex;
use ring::hmac::{self, HMAC_SHA256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::gate::Denial;
use crate::clock::ClusterClock;
use crate::model::Author;
use crate::model::users::{MAX_COST, Users, fingerprint};

/// 2^10 rounds of bcrypt, as in etcd: about 60 ms for each password.
const COST: u32 = 10;
/// bcrypt ignores the rest of a longer password.
const MAX_PASSWORD: usize = 72;
/// The budget of logins that wait for their check. Beyond it, the node refuses them.
const MAX_WAITING: usize = 256;
const REMEMBERED: Duration = Duration::from_secs(300);
/// A node remembers 16,384 logins. Beyond that, it checks credentials again.
const MAX_REMEMBERED: usize = 1 << 14;

/// A user whose credentials were right.
#[derive(Debug, Clone)]
pub(super) struct Login {
    pub(super) name: Arc<str>,
    signer: [u8; 32],
    /// `None`: the client has sent a password.
    token: Option<Arc<Token>>,
}

/// A token that was valid when it was checked.
struct Token {
    credentials: Vec<u8>,
    /// With `--secret`: its file, and the secret in it that has signed the token.
    signed_by: Option<(SecretFile, EntryName)>,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

/// Checks credentials.
#[derive(Debug)]
pub(super) struct Logins {
    /// Logins and their expiry times. The key is a keyed hash of the credentials, so that memory holds no password.
    remembered: Mutex<HashMap<Vec<u8>, (Login, Instant)>>,
    pepper: hmac::Key,
    secret: Option<SecretFile>,
    clock: Arc<ClusterClock>,
    /// Hashes take at most a quarter of the cores, so wrong passwords do not slow down other requests.
    threads: Arc<Semaphore>,
    thread_count: usize,
    waiting: Budget,
    /// A password passes the queues of its connection and of its address before it waits for a thread. So addresses
    /// take turns, and so do the connections of one address.
    queues: Mutex<HashMap<Consumer, Weak<Semaphore>>>,
}

impl Login {
    /// Whether the user still exists with the same password, and no rotation has invalidated the token.
    fn is_current(&self, users: &Users) -> bool {
        users.users.get(&*self.name).is_some_and(|user| user.secrets.signer == self.signer) && !self.is_rotated_out()
    }

    /// Whether the client has sent a password.
    pub(super) fn has_password(&self) -> bool {
        self.token.is_none()
    }

    /// Whether a rotation has removed the secret that signed the token.
    pub(super) fn is_rotated_out(&self) -> bool {
        let Some((file, name)) = self.token.as_ref().and_then(|token| token.signed_by.as_ref()) else { return false };
        !file.current().keyring().entries().iter().any(|entry| entry.name() == *name)
    }

    /// The user as the author of requests.
    pub(super) fn author(&self) -> Author {
        Author::Login { name: self.name.to_string(), fingerprint: fingerprint(&self.signer) }
    }
}

impl Logins {
    pub(super) fn new(secret: Option<SecretFile>, clock: Arc<ClusterClock>) -> Self {
        let threads = std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 4).max(1));
        Self {
            secret,
            clock,
            remembered: Mutex::default(),
            pepper: hmac::Key::new(HMAC_SHA256, uuid::Uuid::new_v4().as_bytes()),
            threads: Arc::new(Semaphore::new(threads)),
            thread_count: threads,
            waiting: Budget::new(MAX_WAITING),
            queues: Mutex::default(),
        }
    }

    /// The user of credentials that were checked lately.
    pub(super) fn recall(&self, credentials: &[u8], users: &Users) -> Option<Login> {
        let key = hmac::sign(&self.pepper, credentials);
        let now = Instant::now();
        let mut remembered = self.remembered.lock();
        let (login, end) = remembered.get_mut(key.as_ref())?;
        if now >= *end || !login.is_current(users) {
            return None;
        }
        *end = now + REMEMBERED;
        Some(login.clone())
    }

    /// The user of a password that was checked lately.
    pub(super) fn recall_password(&self, name: &str, password: &str, users: &Users) -> Option<Login> {
        // The names `a:b` and `a` could have the same credentials.
        self.recall(basic_credentials(name, password).as_bytes(), users).filter(|login| *login.name == *name)
    }

    fn remember(&self, credentials: &[u8], login: &Login) {
        let mut remembered = self.remembered.lock();
        let now = Instant::now();
        if remembered.len() >= MAX_REMEMBERED {
            // Keep the logins that were used in the last minute, up to half of the room.
            let mut kept = 0;
            remembered.retain(|_, (_, end)| {
                let is_recent = now + REMEMBERED < *end + Duration::from_secs(60);
                if !is_recent || kept == MAX_REMEMBERED / 2 {
                    return false;
                }
                kept += 1;
                true
            });
        }
        remembered.insert(hmac::sign(&self.pepper, credentials).as_ref().to_vec(), (login.clone(), now + REMEMBERED));
    }

    /// Makes a token. If its expiry `slides`, it stays valid after `ttl` on each node that sees it every five minutes.
    pub(super) fn token(&self, login: &Login, ttl: Duration, slides: bool) -> String {
        let end = (self.clock.now() + ttl).as_secs() << 1 | u64::from(slides);
        let claim = [&end.to_be_bytes(), login.name.as_bytes()].concat();
        let signature = hmac::sign(&self.token_keys(&login.signer)[0].1, &claim);
        format!("{}.{}", URL_SAFE_NO_PAD.encode(&claim), URL_SAFE_NO_PAD.encode(signature))
    }

    /// The key that signs a user's tokens. During a rotation, a second key follows that is also accepted.
    fn token_keys(&self, signer: &[u8]) -> Vec<(EntryName, hmac::Key)> {
        let key = |entry: &Entry| match entry {
            Entry::Plain => (entry.name(), hmac::Key::new(HMAC_SHA256, signer)),
            Entry::Key(key) => (entry.name(), hmac::Key::new(HMAC_SHA256, &[signer, key.secret()].concat())),
        };
        match &self.secret {
            Some(file) => file.current().keyring().entries().iter().map(key).collect(),
            None => vec![key(&Entry::Plain)],
        }
    }

    /// The user of a valid token, which may follow `Bearer`.
    pub(super) fn check_token(&self, credentials: &[u8], users: &Users) -> Option<Login> {
        let token = after_scheme(credentials, "Bearer ").unwrap_or(credentials);
        let (claim, signature) = str::from_utf8(token).ok()?.split_once('.')?;
        let claim = URL_SAFE_NO_PAD.decode(claim).ok()?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let (end, name) = claim.split_first_chunk()?;
        let end = u64::from_be_bytes(*end);
        let name = str::from_utf8(name).ok()?;
        let signer = users.users.get(name)?.secrets.signer;
        let mut keys = self.token_keys(&signer).into_iter();
        let (secret, _) = keys.find(|(_, key)| hmac::verify(key, &claim, &signature).is_ok())?;
        let expires = end >> 1;
        let slides = end & 1 == 1;
        if self.clock.now().as_secs() > expires {
            return None;
        }
        let signed_by = self.secret.clone().map(|file| (file, secret));
        let token = Token { credentials: credentials.to_vec(), signed_by };
        let login = Login { name: name.into(), signer, token: Some(Arc::new(token)) };
        if slides {
            self.remember(credentials, &login);
        }
        Some(login)
    }

    /// Whether a login came with a token that a new request could no longer use.
    pub(super) fn has_expired(&self, login: &Login, users: &Users) -> bool {
        let Some(token) = &login.token else { return false };
        self.recall(&token.credentials, users).is_none() && self.check_token(&token.credentials, users).is_none()
    }

    /// Admits a login, from before it waits for anything until it is checked.
    pub(super) fn admit(&self, client: Remote) -> Result<Share, Denial> {
        self.waiting.take(client, 1).map_err(|_| Denial::Overloaded)
    }

    /// Returns the user if the password is correct.
    pub(super) async fn check_password(
        &self,
        client: Remote,
        name: &str,
        password: &str,
        users: &Users,
    ) -> Result<Option<Login>, Denial> {
        let recall = || self.recall_password(name, password, users);
        if let Some(login) = recall() {
            return Ok(Some(login));
        }
        let turn = self.turn(client).await?;
        // The requests of a new client often arrive together.
        if let Some(login) = recall() {
            return Ok(Some(login));
        }
        let credentials = basic_credentials(name, password);
        let secrets = users.users.get(name).map(|user| &user.secrets);
        let password = password.to_owned();
        let hash = secrets.and_then(|secrets| secrets.hash.clone());
        let check = move || {
            let is_right = match hash {
                Some(hash) => bcrypt::verify(&password, &hash).unwrap_or(false),
                // A hash takes as long as a check, so the time does not tell which users exist.
                None => {
                    let _: Result<_, _> = bcrypt::hash(&password, COST);
                    false
                }
            };
            (is_right && password.len() <= MAX_PASSWORD, turn)
        };
        let (is_right, _turn) = world::spawn_blocking(check).await.map_err(|_| Denial::Overloaded)?;
        let login = secrets.filter(|_| is_right).map(|secrets| Login {
            name: name.into(),
            signer: secrets.signer,
            token: None,
        });
        if let Some(login) = &login {
            self.remember(credentials.as_bytes(), login);
        }
        Ok(login)
    }

    /// Hashes a new password.
    pub(super) async fn hash(&self, password: String) -> Result<String, Denial> {
        if !(1..=MAX_PASSWORD).contains(&password.len()) {
            return Err(Denial::Invalid("a password has 1 to 72 bytes"));
        }
        // Only administrators set passwords. They share one queue.
        let turn = self.turn(None).await?;
        let hashed = world::spawn_blocking(move || (bcrypt::hash(password, COST), turn)).await;
        hashed.ok().and_then(|(hash, _)| hash.ok()).ok_or(Denial::Overloaded)
    }

    /// Waits until a client may use a thread.
    async fn turn(&self, client: Remote) -> Result<Vec<OwnedSemaphorePermit>, Denial> {
        let [connection, address] = Consumer::of(client).map(|consumer| self.queue(consumer));
        let mut permits = Vec::new();
        for queue in [connection, address, self.threads.clone()] {
            permits.push(queue.acquire_owned().await.map_err(|_| Denial::Overloaded)?);
        }
        Ok(permits)
    }

    fn queue(&self, consumer: Consumer) -> Arc<Semaphore> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&consumer).and_then(Weak::upgrade) {
            return queue;
        }
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(self.thread_count));
        queues.insert(consumer, Arc::downgrade(&queue));
        queue
    }
}

fn basic_credentials(name: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))
}

/// The name and the password in `Basic ...`.
pub(super) fn basic(credentials: &[u8]) -> Option<(String, String)> {
    let both = String::from_utf8(STANDARD.decode(after_scheme(credentials, "Basic ")?).ok()?).ok()?;
    both.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
}

fn after_scheme<'a>(credentials: &'a [u8], scheme: &str) -> Option<&'a [u8]> {
    let (given, rest) = credentials.split_at_checked(scheme.len())?;
    given.eq_ignore_ascii_case(scheme.as_bytes()).then_some(rest)
}

/// Checks a hash that a client has made, in base64.
pub(super) fn given_hash(text: &str) -> Result<String, Denial> {
    let hash = STANDARD.decode(text).ok().and_then(|hash| String::from_utf8(hash).ok());
    let is_valid = |hash: &String| hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= MAX_COST);
    hash.filter(is_valid)
        .ok_or(Denial::Invalid("`hashedPassword` must be a bcrypt hash with a cost of at most 14, in base64"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::users::{Secrets, UserChange};

    #[test]
    fn the_users_of_a_backup_alone_sign_no_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, muster_secret::Secrets::generate(false).unwrap().to_text()).unwrap();
        let node = Logins::new(Some(SecretFile::open(file.path()).unwrap()), Arc::default());
        let secrets = Secrets::new(None);
        let login = Login { name: "ann".into(), signer: secrets.signer, token: None };
        let users = Users::default().changed(&[UserChange::AddUser("ann".into(), secrets)]).unwrap();
        let accepts =
            |from: &Logins| node.check_token(from.token(&login, REMEMBERED, false).as_bytes(), &users).is_some();
        assert!(accepts(&node));
        assert!(!accepts(&Logins::new(None, Arc::default())));
    }
}
