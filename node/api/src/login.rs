//! Verifies passwords, and issues and verifies tokens.
//!
//! ```text
//! claim = u64 (expiry in Unix seconds << 1 | sliding bit), user name
//! token = base64(claim) . base64(HMAC-SHA-256 of the claim, keyed with the user's signing key)
//! ```
//!
//! With `--secret`, the HMAC key also includes the cluster secret, so a stolen backup or disk is not enough to forge a
//! token.
//!
//! Every node can verify a token locally. A node caches credentials for five minutes after their last use, so a client
//! can send its password with every request, and a token from etcd's API stays valid while it is in use.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use muster_cluster::keyring::{Entry, EntryName};
use muster_cluster::world;
use muster_listener::{Budget, BudgetShare, Consumer, RemoteAddr};
use muster_secret::SecretFile;
use muster_server::service::kv::ClusterClock;
use muster_store::model::Author;
use muster_store::model::auth::users::{MAX_COST, Users, fingerprint};
use parking_lot::Mutex;
use ring::hmac::{self, HMAC_SHA256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::gate::Denial;

/// 2^10 rounds of bcrypt, as in etcd: about 60 ms for each password.
const COST: u32 = 10;
/// The maximum password length in bytes, because bcrypt ignores everything after that.
const MAX_PASSWORD: usize = 72;
/// How many different credentials may wait for verification. Further logins are rejected.
const MAX_WAITING: usize = 256;
/// How many more logins may wait for the verification of the same password. This leaves half of the requests in flight
/// to other clients.
const MAX_SHARING: usize = 2_048;
const CACHE_TTL: Duration = Duration::from_secs(300);
/// The capacity of the login cache. Evicted credentials are verified again.
const CACHE_CAPACITY: usize = 1 << 14;

/// A successfully authenticated user.
#[derive(Debug, Clone)]
pub(super) struct Login {
    pub(super) name: Arc<str>,
    signer: [u8; 32],
    /// The token that the client sent, or `None` if it sent a password.
    token: Option<Arc<Token>>,
}

/// A token that was valid when it was checked.
struct Token {
    credentials: Vec<u8>,
    /// The Unix time from which a token from `/login` is refused. `None` for a token of etcd's API, whose clients do not
    /// renew it on an open stream.
    expires_at: Option<Duration>,
    /// With `--secret`: the secret file, and the entry in it that signed the token.
    signed_by: Option<(SecretFile, EntryName)>,
}

/// The parts of a token whose signature has not been checked.
struct UnverifiedToken {
    claim: Vec<u8>,
    signature: Vec<u8>,
    name: String,
    expires_at: Duration,
    slides: bool,
}

impl UnverifiedToken {
    fn parse(credentials: &[u8]) -> Option<Self> {
        let token = strip_auth_scheme(credentials, "Bearer ").unwrap_or(credentials);
        let (claim, signature) = str::from_utf8(token).ok()?.split_once('.')?;
        let claim = URL_SAFE_NO_PAD.decode(claim).ok()?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let (end, name) = claim.split_first_chunk()?;
        let end = u64::from_be_bytes(*end);
        let name = str::from_utf8(name).ok()?.to_owned();
        Some(Self { claim, signature, name, expires_at: Duration::from_secs((end >> 1) + 1), slides: end & 1 == 1 })
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

/// The right to wait for the verification of a password.
pub(super) struct PendingLogin {
    check: Arc<PasswordCheck>,
    _permit: Option<BudgetShare>,
}

/// What the concurrent logins with one name and password share, so that only one of them computes the hash.
#[derive(Debug)]
struct PasswordCheck {
    /// Locked while the password is verified. A correct password then goes into the cache. For a wrong one, this has the
    /// [`Users::changes`] at which it was wrong.
    wrong_at: tokio::sync::Mutex<Option<u64>>,
    _permit: BudgetShare,
}

/// Verifies and caches credentials.
#[derive(Debug)]
pub(super) struct Authenticator {
    /// Recently verified logins and their expiry times. Entries are indexed by an HMAC of the credentials, so that no
    /// password stays in memory.
    cache: Mutex<HashMap<Vec<u8>, (Login, Instant)>>,
    pepper: hmac::Key,
    secret: Option<SecretFile>,
    clock: Arc<ClusterClock>,
    /// Limits hashing to a quarter of the cores, so that wrong passwords do not slow down other requests.
    threads: Arc<Semaphore>,
    thread_count: usize,
    waiting: Budget,
    sharing: Budget,
    /// The checks in progress, by an HMAC of the name and the password.
    checks: Mutex<HashMap<Vec<u8>, Weak<PasswordCheck>>>,
    /// One queue per connection and one per client address. A password check waits in both before it gets a hashing
    /// thread, which shares the threads fairly among addresses and among each address's connections.
    queues: Mutex<HashMap<Consumer, Weak<Semaphore>>>,
}

impl Login {
    /// Whether this login is still valid: the user exists with the same password, and the cluster secret that signed
    /// the token has not been rotated out.
    fn is_still_valid(&self, users: &Users) -> bool {
        users.users.get(&*self.name).is_some_and(|user| user.secrets.signer == self.signer)
            && !self.uses_retired_secret()
    }

    /// Whether the client has sent a password.
    pub(super) fn was_made_with_password(&self) -> bool {
        self.token.is_none()
    }

    /// Returns the Unix time at which a token from `/login` expires, and `None` for any other login.
    pub(super) fn token_expiry(&self) -> Option<Duration> {
        self.token.as_ref()?.expires_at
    }

    /// Whether the login used a token signed with a cluster secret that has since been removed by a rotation.
    pub(super) fn uses_retired_secret(&self) -> bool {
        let Some((file, name)) = self.token.as_ref().and_then(|token| token.signed_by.as_ref()) else { return false };
        !file.current().keyring().entries().iter().any(|entry| entry.name() == *name)
    }

    /// Returns the identity that is recorded as the author of this user's writes.
    pub(super) fn author(&self) -> Author {
        Author::Login { name: self.name.to_string(), fingerprint: fingerprint(&self.signer) }
    }
}

impl Authenticator {
    pub(super) fn new(secret: Option<SecretFile>, clock: Arc<ClusterClock>) -> Self {
        let threads = std::thread::available_parallelism().map_or(1, |cores| (cores.get() / 4).max(1));
        Self {
            secret,
            clock,
            cache: Mutex::default(),
            pepper: hmac::Key::new(HMAC_SHA256, uuid::Uuid::new_v4().as_bytes()),
            threads: Arc::new(Semaphore::new(threads)),
            thread_count: threads,
            waiting: Budget::new(MAX_WAITING),
            sharing: Budget::new(MAX_SHARING),
            checks: Mutex::default(),
            queues: Mutex::default(),
        }
    }

    /// Looks up recently verified credentials, and extends their time in the cache.
    pub(super) fn lookup_cached_login(&self, credentials: &[u8], users: &Users) -> Option<Login> {
        let key = hmac::sign(&self.pepper, credentials);
        let now = Instant::now();
        let mut cache = self.cache.lock();
        let (login, end) = cache.get_mut(key.as_ref())?;
        if now >= *end || !login.is_still_valid(users) {
            return None;
        }
        *end = now + CACHE_TTL;
        Some(login.clone())
    }

    /// Looks up a recently verified password.
    pub(super) fn lookup_cached_password(&self, name: &str, password: &str, users: &Users) -> Option<Login> {
        // Compare the name too: user `a:b` with password `c` has the same credentials as user `a` with password `b:c`.
        self.lookup_cached_login(encode_basic_credentials(name, password).as_bytes(), users)
            .filter(|login| *login.name == *name)
    }

    fn cache_login(&self, credentials: &[u8], login: &Login) {
        let mut cache = self.cache.lock();
        let now = Instant::now();
        if cache.len() >= CACHE_CAPACITY {
            // The cache is full. Evict all logins that were not used in the last minute, and then more until at most
            // half of the capacity is used.
            let mut kept = 0;
            cache.retain(|_, (_, end)| {
                let is_recent = now + CACHE_TTL < *end + Duration::from_secs(60);
                if !is_recent || kept == CACHE_CAPACITY / 2 {
                    return false;
                }
                kept += 1;
                true
            });
        }
        cache.insert(hmac::sign(&self.pepper, credentials).as_ref().to_vec(), (login.clone(), now + CACHE_TTL));
    }

    /// Issues a token that is valid for `ttl`. If `slides` is true, the token stays valid beyond that on any node that
    /// receives it at least every five minutes.
    pub(super) fn issue_token(&self, login: &Login, ttl: Duration, slides: bool) -> String {
        let end = (self.clock.now() + ttl).as_secs() << 1 | u64::from(slides);
        let claim = [&end.to_be_bytes(), login.name.as_bytes()].concat();
        let signature = hmac::sign(&self.token_signing_keys(&login.signer)[0].1, &claim);
        format!("{}.{}", URL_SAFE_NO_PAD.encode(&claim), URL_SAFE_NO_PAD.encode(signature))
    }

    /// Returns the HMAC keys for a user's tokens. The first key signs new tokens. While the cluster secret is being
    /// rotated, there is a second key, whose signatures are also accepted.
    fn token_signing_keys(&self, signer: &[u8]) -> Vec<(EntryName, hmac::Key)> {
        let key = |entry: &Entry| match entry {
            Entry::Plain => (entry.name(), hmac::Key::new(HMAC_SHA256, signer)),
            Entry::Key(key) => (entry.name(), hmac::Key::new(HMAC_SHA256, &[signer, key.secret()].concat())),
        };
        match &self.secret {
            Some(file) => file.current().keyring().entries().iter().map(key).collect(),
            None => vec![key(&Entry::Plain)],
        }
    }

    /// Verifies a token, with or without the `Bearer` scheme, and returns its login.
    pub(super) fn check_token(&self, credentials: &[u8], users: &Users) -> Option<Login> {
        let UnverifiedToken { claim, signature, name, expires_at, slides } = UnverifiedToken::parse(credentials)?;
        let signer = users.users.get(&name)?.secrets.signer;
        let mut keys = self.token_signing_keys(&signer).into_iter();
        let (secret, _) = keys.find(|(_, key)| hmac::verify(key, &claim, &signature).is_ok())?;
        if self.clock.now() >= expires_at {
            return None;
        }
        let signed_by = self.secret.clone().map(|file| (file, secret));
        let token = Token { credentials: credentials.to_vec(), expires_at: (!slides).then_some(expires_at), signed_by };
        let login = Login { name: name.into(), signer, token: Some(Arc::new(token)) };
        if slides {
            self.cache_login(credentials, &login);
        }
        Some(login)
    }

    /// Whether `credentials` are a token whose own claim says that it has expired.
    pub(super) fn is_expired(&self, credentials: &[u8]) -> bool {
        UnverifiedToken::parse(credentials).is_some_and(|token| self.clock.now() >= token.expires_at)
    }

    /// Whether the login used a token that would no longer be accepted for a new request.
    pub(super) fn has_expired(&self, login: &Login, users: &Users) -> bool {
        let Some(token) = &login.token else { return false };
        self.lookup_cached_login(&token.credentials, users).is_none()
            && self.check_token(&token.credentials, users).is_none()
    }

    /// Takes a permit that counts toward the limit on pending logins. The caller must acquire the permit before it
    /// waits for anything, and keep the permit until the credentials are verified.
    pub(super) fn acquire_login_permit(&self, client: RemoteAddr) -> Result<BudgetShare, Denial> {
        self.waiting.try_acquire(client, 1).map_err(|_| Denial::Overloaded)
    }

    /// Like [`Self::acquire_login_permit`], for a password. Logins with the same name and password share one check.
    pub(super) fn begin_login(&self, client: RemoteAddr, name: &str, password: &str) -> Result<PendingLogin, Denial> {
        let key = hmac::sign(&self.pepper, format!("{}:{name}{password}", name.len()).as_bytes());
        let mut checks = self.checks.lock();
        if let Some(check) = checks.get(key.as_ref()).and_then(Weak::upgrade) {
            let permit = self.sharing.try_acquire(client, 1).map_err(|_| Denial::Overloaded)?;
            return Ok(PendingLogin { check, _permit: Some(permit) });
        }
        let check =
            Arc::new(PasswordCheck { wrong_at: Default::default(), _permit: self.acquire_login_permit(client)? });
        checks.retain(|_, check| check.strong_count() > 0);
        checks.insert(key.as_ref().to_vec(), Arc::downgrade(&check));
        Ok(PendingLogin { check, _permit: None })
    }

    /// Returns the user if the password is correct. `pending` is from [`Self::begin_login`] with the same arguments.
    pub(super) async fn check_password(
        &self,
        pending: PendingLogin,
        client: RemoteAddr,
        name: &str,
        password: &str,
        users: &Users,
    ) -> Result<Option<Login>, Denial> {
        let mut wrong_at = pending.check.wrong_at.lock().await;
        if let Some(login) = self.lookup_cached_password(name, password, users) {
            return Ok(Some(login));
        }
        if *wrong_at == Some(users.changes) {
            return Ok(None);
        }
        let permits = self.acquire_hashing_permits(client).await?;
        let credentials = encode_basic_credentials(name, password);
        let secrets = users.users.get(name).map(|user| &user.secrets);
        let password = password.to_owned();
        let hash = secrets.and_then(|secrets| secrets.hash.clone());
        let check = move || {
            let is_right = match hash {
                Some(hash) => bcrypt::verify(&password, &hash).unwrap_or(false),
                // There is no hash to verify against, so hash the password anyway. This takes as long as verifying, so
                // the timing does not reveal which users exist.
                None => {
                    let _: Result<_, _> = bcrypt::hash(&password, COST);
                    false
                }
            };
            (is_right && password.len() <= MAX_PASSWORD, permits)
        };
        let (is_right, _permits) = world::spawn_blocking(check).await.map_err(|_| Denial::Overloaded)?;
        match secrets {
            Some(secrets) if is_right => {
                let login = Login { name: name.into(), signer: secrets.signer, token: None };
                self.cache_login(credentials.as_bytes(), &login);
                Ok(Some(login))
            }
            Some(_) | None => {
                *wrong_at = Some(users.changes);
                Ok(None)
            }
        }
    }

    /// Hashes a new password.
    pub(super) async fn hash_password(&self, client: RemoteAddr, password: String) -> Result<String, Denial> {
        if !(1..=MAX_PASSWORD).contains(&password.len()) {
            return Err(Denial::Invalid("a password must have 1 to 72 bytes"));
        }
        let permits = self.acquire_hashing_permits(client).await?;
        let hashed = world::spawn_blocking(move || (bcrypt::hash(password, COST), permits)).await;
        hashed.ok().and_then(|(hash, _)| hash.ok()).ok_or(Denial::Overloaded)
    }

    /// Waits until the client may use a hashing thread.
    async fn acquire_hashing_permits(&self, client: RemoteAddr) -> Result<Vec<OwnedSemaphorePermit>, Denial> {
        let [connection, address] = Consumer::for_client(client).map(|consumer| self.hashing_queue_for(consumer));
        let mut permits = Vec::new();
        for queue in [connection, address, self.threads.clone()] {
            permits.push(queue.acquire_owned().await.map_err(|_| Denial::Overloaded)?);
        }
        Ok(permits)
    }

    fn hashing_queue_for(&self, consumer: Consumer) -> Arc<Semaphore> {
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

fn encode_basic_credentials(name: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))
}

/// Parses the user name and password from `Basic ...` credentials.
pub(super) fn parse_basic_credentials(credentials: &[u8]) -> Option<(String, String)> {
    let both = String::from_utf8(STANDARD.decode(strip_auth_scheme(credentials, "Basic ")?).ok()?).ok()?;
    both.split_once(':').map(|(name, password)| (name.to_owned(), password.to_owned()))
}

fn strip_auth_scheme<'a>(credentials: &'a [u8], scheme: &str) -> Option<&'a [u8]> {
    let (given, rest) = credentials.split_at_checked(scheme.len())?;
    given.eq_ignore_ascii_case(scheme.as_bytes()).then_some(rest)
}

/// Validates a base64-encoded password hash that the client computed itself.
pub(super) fn parse_password_hash(text: &str) -> Result<String, Denial> {
    let hash = STANDARD.decode(text).ok().and_then(|hash| String::from_utf8(hash).ok());
    let is_valid = |hash: &String| hash.parse::<bcrypt::HashParts>().is_ok_and(|parts| parts.get_cost() <= MAX_COST);
    hash.filter(is_valid)
        .ok_or(Denial::Invalid("`hashedPassword` must be a bcrypt hash with a cost of at most 14, in base64"))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use muster_store::model::auth::users::{Secrets, UserChange};

    use super::*;

    #[test]
    fn the_users_of_a_backup_alone_sign_no_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, muster_secret::Secrets::generate(false).unwrap().to_text()).unwrap();
        let node = Authenticator::new(Some(SecretFile::open(file.path()).unwrap()), Arc::default());
        let secrets = Secrets::new(None);
        let login = Login { name: "ann".into(), signer: secrets.signer, token: None };
        let users = Users::default().apply_changes(&[UserChange::AddUser("ann".into(), secrets)]).unwrap();
        let accepts = |from: &Authenticator| {
            node.check_token(from.issue_token(&login, CACHE_TTL, false).as_bytes(), &users).is_some()
        };
        assert!(accepts(&node));
        assert!(!accepts(&Authenticator::new(None, Arc::default())));
    }

    #[tokio::test]
    async fn equal_logins_share_one_permit_and_one_hash() {
        let node = Authenticator::new(None, Arc::default());
        let secrets = Secrets::new(bcrypt::hash("right", 4).ok());
        let users = Users::default().apply_changes(&[UserChange::AddUser("ann".into(), secrets)]).unwrap();
        for (password, is_right) in [("right", true), ("wrong", false)] {
            let begin = |_| node.begin_login(None, "ann", password).unwrap();
            let mut pending = (0..2 * MAX_WAITING).map(begin).collect::<Vec<_>>().into_iter();
            assert_eq!(node.waiting.used(), 1);
            let check = async |pending| node.check_password(pending, None, "ann", password, &users).await.unwrap();
            assert_eq!(check(pending.next().unwrap()).await.is_some(), is_right);

            // Without a thread, another hash would never finish.
            let _threads = node.threads.acquire_many(node.thread_count as u32).await.unwrap();
            for login in pending {
                let checked = tokio::task::unconstrained(check(login)).now_or_never();
                assert_eq!(checked.map(|login| login.is_some()), Some(is_right));
            }
        }
        let guesses: Vec<_> = (0..2 * MAX_WAITING).map(|n| node.begin_login(None, "ann", &n.to_string())).collect();
        assert!(guesses.iter().flatten().count() <= MAX_WAITING);
    }
}
