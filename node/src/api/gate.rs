//! Decides who a client is and what it may do, for every protocol.
//!
//! ```text
//! password, token or certificate ──identify──> Caller ──allow──> the request, or a Denial
//! ```
//!
//! - Each check uses the users as this node has them at that moment. So a watch ends when its permission does.
//! - A request is checked again after each wait: for its body, for newer data, or for a lock.
//! - A write to the log carries its [`Author`], and the replicas check it again when they [apply](crate::model::access) it.
//! - A node that was down or cut off may have outdated users. So it [gets in touch](Keyspace::await_leader_contact) before it
//!   checks a write.

use std::fmt::{self, Display};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_api::users::{Access, Space};
use muster_common::rare::RareWarning;
use muster_listener::{Peer, Remote, Tls};
use tokio::sync::watch;
use tokio::time::Instant;

use super::guesses::Guesses;
use super::login::{self, Login, Logins};
use crate::model::access::Needs;
use crate::model::keys::{KeySet, Span};
use crate::model::users::{Permission, UserChange, UserError, Users};
use crate::model::{
    AccessError, Author, Freshness, Keys, LeaseId, Operation, Origin, ReadError, Rejection, Rights, WriteError,
};
use crate::service::kv::Keyspace;
use crate::storage::state::Reader;
use crate::trace::{self, Phase};

/// How long a login waits for the latest users. Without a leader, it then uses those that this node has.
const CATCH_UP: Duration = Duration::from_millis(250);
/// 64 KiB for the request of a user without any permission.
const MAX_POWERLESS_REQUEST: usize = 64 << 10;

static FAILED_LOGIN: RareWarning = RareWarning::new(module_path!());
/// Users have a limit of their own, so that strangers cannot flood their denials out of the log.
static DENIED_USER: RareWarning = RareWarning::new(module_path!());
static DENIED_STRANGER: RareWarning = RareWarning::new(module_path!());

/// The client of a request.
#[derive(Debug, Clone, Default)]
pub(super) struct Caller {
    pub(super) author: Author,
    login: Option<Login>,
    pub(super) address: Remote,
}

/// The privilege that a call requires. Handlers check keys separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    Anyone,
    User,
    Root,
}

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Denial {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    Invalid(&'static str),
    #[error("too many logins are pending; retry a little later")]
    Overloaded,
    #[error("this address has tried too many passwords for this user; retry in a minute")]
    TooManyGuesses,
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// The checks of one node.
#[derive(Debug)]
pub(super) struct Gate {
    keyspace: Arc<Keyspace>,
    users: watch::Receiver<Arc<Users>>,
    pub(super) logins: Logins,
    guesses: Guesses,
    failures: AtomicU64,
    pub(super) tls: Option<Tls>,
}

impl Caller {
    /// A client without credentials.
    pub(super) fn anonymous(address: Remote) -> Self {
        Self { address, ..Self::default() }
    }

    /// The name of the user.
    pub(super) fn name(&self) -> Option<&str> {
        self.author.name()
    }

    /// The origin of a write without a mark for retries.
    pub(super) fn origin(&self) -> Origin {
        Origin::from(&self.author)
    }

    /// The caller's rights under these users and roles.
    pub(super) fn rights(&self, users: &Users) -> Result<Rights<'_>, Denial> {
        if users.enabled && self.login.as_ref().is_some_and(Login::is_rotated_out) {
            return Err(AccessError::Unproven.into());
        }
        self.author.rights(users).map_err(|error| match error {
            AccessError::UnknownCertificate => {
                let name = self.name().unwrap_or_default();
                Denial::Forbidden(format!("the certificate's common name {name:?} is not a user"))
            }
            AccessError::Unproven if self.login.is_none() && self.name().is_some() => {
                Denial::Forbidden("this profile was revoked; `muster user profile` makes a new one".to_owned())
            }
            error => error.into(),
        })
    }

    /// The login, if the client has sent a password.
    pub(super) fn with_password(&self) -> Option<&Login> {
        self.login.as_ref().filter(|login| login.has_password())
    }

    /// Makes a change to the cluster or its users, and logs it with its result.
    pub(super) async fn audit<T, E: Display>(
        &self,
        what: impl Display,
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut line = AuditLine {
            request: format!("{self} asked to {what}"),
            result: "the client left, and the outcome is unknown".to_owned(),
        };
        let result = change.await;
        line.result = result.as_ref().map_or_else(E::to_string, |_| "done".to_owned());
        result
    }
}

/// A request and its result. It is logged when it is dropped, so a client cannot avoid that by leaving.
struct AuditLine {
    request: String,
    result: String,
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        log::info!("audit: {}: {}", self.request, self.result);
    }
}

impl Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => write!(f, "the user {name:?}")?,
            None => f.write_str("a client without a user")?,
        }
        self.address.map_or(Ok(()), |address| write!(f, " at {}", address.ip()))
    }
}

impl Gate {
    pub(super) fn new(keyspace: Arc<Keyspace>, tls: Option<Tls>) -> Self {
        Self {
            users: keyspace.users(),
            logins: Logins::new(tls.as_ref().and_then(Tls::secret).cloned(), keyspace.clock().clone()),
            keyspace,
            guesses: Guesses::default(),
            failures: AtomicU64::new(0),
            tls,
        }
    }

    pub(super) fn users(&self) -> Arc<Users> {
        self.users.borrow().clone()
    }

    /// Whether requests need a user.
    pub(super) fn is_enabled(&self) -> bool {
        self.users.borrow().enabled
    }

    /// Whether this node has `--secret`.
    pub(super) fn has_secret(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.secret().is_some())
    }

    /// Whether the secret demands users, but this node's data does not have that setting yet.
    pub(super) fn awaits_users(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !self.is_enabled() && tls.is_secret_enforced())
    }

    /// Lowers the limit of a request for a user who may use no key. Parsing takes many times a request's size.
    pub(super) fn request_limit(&self, caller: &Caller, limit: usize) -> usize {
        let users = self.users.borrow();
        let Ok(Rights::OfUser(name)) = caller.rights(&users) else { return limit };
        let may = |access| users.granted(name, access, Space::Kv).next().is_some();
        if may(Access::Read) || may(Access::Write) { limit } else { limit.min(MAX_POWERLESS_REQUEST) }
    }

    /// The number of wrong passwords and invalid tokens.
    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Checks the `credentials` in a request's headers, or else the certificate of its connection.
    pub(super) async fn identify(&self, credentials: Option<&[u8]>, peer: Option<&Peer>) -> Result<Caller, Denial> {
        let address = peer.and_then(|peer| peer.address);
        let Some(credentials) = credentials.filter(|credentials| !credentials.is_empty() && self.is_enabled()) else {
            let author = peer.map_or(Author::Anonymous, certified);
            // A new profile may be ahead of this node's users.
            if matches!(author, Author::Login { .. }) && author.rights(&self.users()).is_err() {
                let _permit = self.logins.admit(address)?;
                Box::pin(self.catch_up()).await;
            }
            return Ok(Caller { author, login: None, address });
        };
        let login = match self.logins.recall(credentials, &self.users()) {
            Some(login) if login.has_password() && self.guesses.are_used_up(address, &login.name) => {
                return Err(Denial::TooManyGuesses);
            }
            Some(login) => Some(login),
            None => Box::pin(self.check(address, credentials)).await?,
        };
        if login.is_some()
            && let Some(peer) = peer
        {
            peer.trust();
        }
        let author = login.as_ref().map_or(Author::Unproven, Login::author);
        Ok(Caller { author, login, address })
    }

    /// [Trusts](Peer::trust) a connection if the node can tell without waiting that its client is a user, or needs none.
    pub(super) fn recognize(&self, credentials: Option<&[u8]>, peer: &Peer) {
        if peer.is_trusted() {
            return;
        }
        let users = self.users();
        // A node without data does not know yet whether the cluster has users.
        let is_open = !users.enabled && self.keyspace.has_data().is_ok() && !self.awaits_users();
        let has_certificate = peer.is_root() || users.enabled && certified(peer).rights(&users).is_ok();
        let login = |credentials| {
            self.logins.recall(credentials, &users).or_else(|| self.logins.check_token(credentials, &users))
        };
        if is_open || has_certificate || credentials.and_then(login).is_some() {
            peer.trust();
        }
    }

    async fn check(&self, client: Remote, credentials: &[u8]) -> Result<Option<Login>, Denial> {
        let _phase = trace::enter(Phase::Login);
        if let Some((name, password)) = login::basic(credentials) {
            return self.log_in(client, &name, &password).await;
        }
        let mut login = self.logins.check_token(credentials, &self.users());
        if login.is_none()
            && let Ok(_permit) = self.logins.admit(client)
        {
            self.catch_up().await;
            login = self.logins.check_token(credentials, &self.users());
        }
        if login.is_none() {
            self.note_failure(client, "an invalid token");
        }
        Ok(login)
    }

    /// Checks a password against the latest users. While authentication is off, no password is right.
    pub(super) async fn log_in(&self, client: Remote, name: &str, password: &str) -> Result<Option<Login>, Denial> {
        if self.guesses.are_used_up(client, name) {
            return Err(Denial::TooManyGuesses);
        }
        // A password that the node remembers needs no place, so any number of clients may log in with it at once.
        let is_known = self.logins.recall_password(name, password, &self.users()).is_some();
        if !is_known {
            self.guesses.note(client, name, password, self.users().users.contains_key(name));
        }
        let _permit = if is_known { None } else { Some(self.logins.admit(client)?) };
        self.catch_up().await;
        if !self.is_enabled() {
            return Ok(None);
        }
        let login = self.logins.check_password(client, name, password, &self.users()).await?;
        match login {
            Some(_) => self.guesses.forgive(client, name, password),
            None => self.note_failure(client, &format!("a wrong password for {:?}", format!("{name:.64}"))),
        }
        Ok(login)
    }

    /// A user may have been added through another node a moment ago.
    pub(super) async fn catch_up(&self) {
        let _: Result<_, _> = self.keyspace.linearize(Instant::now() + CATCH_UP).await;
    }

    fn note_failure(&self, client: Remote, what: &str) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        FAILED_LOGIN.log(format_args!("audit: {} sent {what}", Caller::anonymous(client)));
    }

    /// Like [`Self::allow`], and logs the denial of an administrative call.
    pub(super) fn allow_call(&self, caller: &Caller, level: Level, call: impl Display) -> Result<(), Denial> {
        let allowed = self.allow(caller, level);
        if let (Level::Root, Err(denial)) = (level, &allowed) {
            let log = if caller.author == Author::Unproven { &DENIED_STRANGER } else { &DENIED_USER };
            log.log(format_args!("audit: {caller} was denied {call}: {denial}"));
        }
        allowed
    }

    /// Refuses a caller whose token has expired since its stream was opened.
    pub(super) fn require_unexpired(&self, caller: &Caller) -> Result<(), Denial> {
        match &caller.login {
            Some(login) if self.is_enabled() && self.logins.has_expired(login, &self.users()) => {
                Err(AccessError::Unproven.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Allows a call.
    pub(super) fn allow(&self, caller: &Caller, level: Level) -> Result<(), Denial> {
        if let Some(name) = caller.name() {
            trace::note_user(name);
        }
        match (level, caller.rights(&self.users.borrow())) {
            (Level::Anyone, _) => Ok(()),
            (Level::Root, Ok(Rights::OfUser(name))) => Err(needs_root(name)),
            (Level::User | Level::Root, rights) => rights.map(drop),
        }
    }

    /// Allows the use of some keys. `keys` runs only if they are needed.
    pub(super) fn allow_keys(
        &self,
        caller: &Caller,
        access: Access,
        space: Space,
        keys: impl Fn() -> Keys,
    ) -> Result<(), Denial> {
        trace::note_target(|| Some((access, space, keys())));
        let users = self.users.borrow();
        let Rights::OfUser(name) = caller.rights(&users)? else { return Ok(()) };
        permitted(&users, name, Permission { access, space, keys: keys() })
    }

    /// The keys that a caller may read, for overviews.
    pub(super) fn readable(&self, caller: &Caller, space: Space) -> Result<KeySet, Denial> {
        let users = self.users();
        Ok(match caller.rights(&users)? {
            Rights::All => KeySet::of([&Keys::ALL]),
            Rights::OfUser(name) => KeySet::of(users.granted(name, Access::Read, space)),
        })
    }

    /// Allows a read of the log keyspace.
    pub(super) fn allow_read(&self, caller: &Caller, keys: &Keys) -> Result<(), Denial> {
        self.allow_keys(caller, Access::Read, Space::Kv, || keys.clone())
    }

    /// Allows a write to be proposed, or a transaction to read. The replicas check the keys of its leases.
    pub(super) fn allow_operation(&self, caller: &Caller, operation: &Operation) -> Result<(), Denial> {
        trace::note_target(|| operation.first_keys().map(|(access, keys)| (access, Space::Kv, keys)));
        let users = self.users();
        let Rights::OfUser(name) = caller.rights(&users)? else { return Ok(()) };
        let needs = Needs::of(operation).ok_or_else(|| needs_root(name))?;
        needs.permissions().try_for_each(|wanted| permitted(&users, name, wanted))
    }

    /// Allows the use of all keys of some leases.
    pub(super) async fn allow_leases(
        &self,
        caller: &Caller,
        access: Access,
        leases: Vec<LeaseId>,
        timeout: Duration,
    ) -> Result<(), Denial> {
        if caller.rights(&self.users())? == Rights::All || leases.is_empty() {
            return Ok(());
        }
        let author = caller.author.clone();
        let users = self.users.clone();
        let check = move |reader: &Reader| {
            // The users may have changed while the read waited.
            let users = users.borrow().clone();
            for &lease in &leases {
                let keys = reader.leased(lease, None, usize::MAX)?.unwrap_or_default();
                if let Err(denial) = lease_permitted(&users, &author, access, lease, &keys) {
                    return Ok(Err(denial));
                }
            }
            Ok(Ok(()))
        };
        self.keyspace.read(None, Freshness::LINEARIZABLE, timeout, check).await?.data
    }

    /// Allows an answer to show these keys of a lease.
    pub(super) fn allow_leased_keys(&self, caller: &Caller, lease: LeaseId, keys: &[Bytes]) -> Result<(), Denial> {
        lease_permitted(&self.users(), &caller.author, Access::Read, lease, keys)
    }

    /// Awaits `wait`, but drops it as soon as a change of the users makes `allow` fail.
    pub(super) async fn while_allowed<T>(
        &self,
        allow: impl Fn() -> Result<(), Denial>,
        wait: impl Future<Output = T>,
    ) -> Result<T, Denial> {
        let mut users = self.users.clone();
        let mut wait = pin!(wait);
        loop {
            users.mark_unchanged();
            allow()?;
            tokio::select! {
                biased;
                Ok(()) = users.changed() => {}
                result = &mut wait => return Ok(result),
            }
        }
    }

    /// Changes users or roles, and logs that. The caller must have been allowed to.
    pub(super) async fn change(
        &self,
        caller: &Caller,
        changes: Vec<UserChange>,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        if changes.contains(&UserChange::Enable(false)) && self.tls.as_ref().is_some_and(Tls::is_secret_enforced) {
            return Err(WriteError::Rejected(Rejection::Users(UserError::RequiredBySecret)));
        }
        let what = changes.iter().map(UserChange::to_string).collect::<Vec<_>>().join(", and to ");
        caller.audit(format!("{what:.1000}"), self.keyspace.change_users(changes, &caller.author, timeout)).await
    }
}

/// The author that the certificate of a connection names.
fn certified(peer: &Peer) -> Author {
    match (peer.name.clone(), peer.generation) {
        (None, _) => Author::Anonymous,
        (Some(name), None) => Author::Certificate(name),
        (Some(name), Some(fingerprint)) => Author::Login { name, fingerprint },
    }
}

fn needs_root(name: &str) -> Denial {
    Denial::Forbidden(format!("this call needs the role `root`, which {name:?} does not have"))
}

fn permitted(users: &Users, name: &str, mut wanted: Permission) -> Result<(), Denial> {
    if !matches!(wanted.keys, Keys::One(_)) && Span::of(&wanted.keys).is_empty() {
        wanted.keys = Keys::One(Bytes::copy_from_slice(wanted.keys.start()));
    }
    if users.allows(name, &wanted) {
        return Ok(());
    }
    Err(Denial::Forbidden(format!("{name:?} may not {:.300}", wanted.to_json().to_string())))
}

/// The denial names no key, because the author may not know the keys of the lease.
fn lease_permitted(
    users: &Users,
    author: &Author,
    access: Access,
    lease: LeaseId,
    keys: &[Bytes],
) -> Result<(), Denial> {
    let Rights::OfUser(name) = author.rights(users)? else { return Ok(()) };
    let allows = |key: &Bytes| users.granted(name, access, Space::Kv).any(|granted| granted.contains(key));
    if keys.iter().all(allows) { Ok(()) } else { Err(AccessError::Lease(lease).into()) }
}
