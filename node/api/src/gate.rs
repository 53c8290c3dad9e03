//! Authentication and authorization for all protocols.
//!
//! ```text
//! password, token or certificate ──authenticate──> Caller ──check_*──> the request, or a Denial
//! ```
//!
//! - Each check uses this node's current copy of the users, so a watch ends when its permission is revoked.
//! - A request is checked again after each wait: for its body, for newer data, or for a lock.
//! - A stream, a long poll or a wait for a lock ends when its profile or its token from `/login` expires.
//! - A write to the log carries its [`Author`], and the replicas check it again when they
//!   [apply](muster_store::model::auth::access) it.
//! - A denial that clients would take as final is first [confirmed with the leader](super::denials).
//! - A node that was down or partitioned may have outdated users, so it [contacts the
//!   leader](Keyspace::wait_for_current_auth_data) before it checks a write.

use std::fmt::{self, Display};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_api::users::{Access, KeyspaceKind};
use muster_common::fair::{self, ClientId};
use muster_listener::{PROFILE_EXPIRED, Peer, RemoteAddr, Tls, expiry_check_delay};
use muster_server::service::kv::Keyspace;
use muster_store::model::auth::access::RequiredPermissions;
use muster_store::model::auth::roles::{Grants, Permission};
use muster_store::model::auth::users::{Secrets, UserChange, UserError, Users};
use muster_store::model::kv::keys::{KeySet, Span};
use muster_store::model::quota::Owner;
use muster_store::model::{
    AccessError, Author, Freshness, Keys, LeaseId, Operation, Origin, ReadError, Rejection, Rights, WriteError,
};
use muster_store::state::Reader;
use muster_store::trace;
use muster_store::trace::Phase;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::audit::{self, Action};
use super::login::{self, Authenticator, Login};
use super::throttle::PasswordThrottle;

/// How long a login waits for this node to apply the latest changes to users and roles. After this timeout, the login
/// is checked against this node's possibly outdated copy of them, so that clients can log in without a leader.
const USERS_SYNC_TIMEOUT: Duration = Duration::from_millis(250);
/// The request size limit for a user who has no permissions.
const MAX_UNPRIVILEGED_REQUEST: usize = 64 << 10;

/// The identity and address of the client that sent a request.
#[derive(Debug, Clone, Default)]
pub(super) struct Caller {
    pub(super) author: Author,
    login: Option<Login>,
    /// The Unix time at which the profile of the connection expires.
    profile_expiry: Option<Duration>,
    pub(super) address: RemoteAddr,
}

/// The privilege that a call requires. Handlers check keys separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PrivilegeLevel {
    Anyone,
    User,
    /// The built-in role `operator`, or root.
    Operator,
    Root,
}

/// Why a request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Denial {
    #[error(transparent)]
    Access(#[from] AccessError),
    #[error("{0}")]
    Forbidden(String),
    #[error("the token has expired; log in again")]
    TokenExpired,
    #[error("{PROFILE_EXPIRED}")]
    ProfileExpired,
    #[error("{0}")]
    Invalid(&'static str),
    #[error("too many logins are pending; retry a little later")]
    Overloaded,
    #[error("this address has tried too many passwords for this user; retry in a minute")]
    TooManyGuesses,
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Authenticates clients and checks their permissions.
#[derive(Debug)]
pub(super) struct AuthGate {
    keyspace: Arc<Keyspace>,
    users: watch::Receiver<Arc<Users>>,
    pub(super) authenticator: Authenticator,
    throttle: PasswordThrottle,
    failed_logins: AtomicU64,
    pub(super) tls: Option<Tls>,
}

impl Denial {
    /// Whether the caller lacks a permission, and not valid credentials.
    pub(super) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Forbidden(_) | Self::Access(AccessError::Keys | AccessError::Lease(_)))
    }
}

impl Caller {
    /// A client without credentials.
    pub(super) fn anonymous(address: RemoteAddr) -> Self {
        Self { address, ..Self::default() }
    }

    /// The name of the user.
    pub(super) fn name(&self) -> Option<&str> {
        self.author.name()
    }

    /// Returns who is charged for this caller's leases: its user, or else its address.
    pub(super) fn owner(&self) -> Owner {
        match (self.name(), self.address) {
            (Some(name), _) => Owner::User(name.to_owned()),
            (None, address) => address.map_or(Owner::Unknown, |address| Owner::Address(address.ip())),
        }
    }

    /// Returns the [`Origin`] for a write by this caller that has neither a session nor an idempotency key.
    pub(super) fn origin(&self) -> Origin {
        Origin::from(&self.author)
    }

    /// Returns what the caller may do according to `users`, or a denial if the caller's credentials are missing or no
    /// longer valid.
    pub(super) fn rights(&self, users: &Users) -> Result<Rights<'_>, Denial> {
        if users.enabled && self.login.as_ref().is_some_and(Login::uses_retired_secret) {
            return Err(AccessError::Unproven.into());
        }
        self.author.rights(users).map_err(|error| match error {
            AccessError::UnknownCertificate => {
                let name = self.name().unwrap_or_default();
                Denial::Forbidden(format!("the certificate's common name {name:?} is not a user"))
            }
            AccessError::Unproven if self.login.is_none() && self.name().is_some() => Denial::Forbidden(
                "this profile was revoked; create a new profile with `muster user profile`".to_owned(),
            ),
            error => error.into(),
        })
    }

    /// Returns the user's name if overviews must be limited to that user, and `None` for root and operators.
    pub(super) fn unprivileged_name(&self, users: &Users) -> Result<Option<&str>, Denial> {
        Ok(match self.rights(users)? {
            Rights::OfUser(name) if !users.is_operator(name) => Some(name),
            Rights::OfUser(_) | Rights::All => None,
        })
    }

    /// Returns the Unix time at which the token from `/login` or the profile expires, whichever is earlier.
    pub(super) fn expiry(&self) -> Option<Duration> {
        self.login.as_ref().and_then(Login::token_expiry).into_iter().chain(self.profile_expiry).min()
    }

    /// Returns the denial for the moment when [`AuthGate::login_time_left`] is zero.
    pub(super) fn expiry_denial(&self) -> Denial {
        match (self.login.as_ref().and_then(Login::token_expiry), self.profile_expiry) {
            (Some(token), Some(profile)) if token < profile => Denial::TokenExpired,
            (_, Some(_)) => Denial::ProfileExpired,
            (_, None) => Denial::TokenExpired,
        }
    }

    /// Returns the login if the client authenticated with a password.
    pub(super) fn password_login(&self) -> Option<&Login> {
        self.login.as_ref().filter(|login| login.was_made_with_password())
    }
}

impl Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        audit::describe_client(self.name(), self.address).fmt(f)
    }
}

impl AuthGate {
    pub(super) fn new(keyspace: Arc<Keyspace>, tls: Option<Tls>) -> Self {
        Self {
            users: keyspace.subscribe_users(),
            authenticator: Authenticator::new(tls.as_ref().and_then(Tls::secret).cloned(), keyspace.clock().clone()),
            keyspace,
            throttle: PasswordThrottle::default(),
            failed_logins: AtomicU64::new(0),
            tls,
        }
    }

    pub(super) fn users(&self) -> Arc<Users> {
        self.users.borrow().clone()
    }

    /// The number of changes to users and roles that this node has applied.
    pub(super) fn user_change_count(&self) -> u64 {
        self.users.borrow().changes
    }

    /// Whether authentication is enabled.
    pub(super) fn is_auth_enabled(&self) -> bool {
        self.users.borrow().enabled
    }

    /// Whether this node has `--secret`.
    pub(super) fn has_secret(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.secret().is_some())
    }

    /// Whether `--secret` requires authentication, but the change that enables authentication has not been applied on
    /// this node yet.
    pub(super) fn is_waiting_to_enable_auth(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| !self.is_auth_enabled() && tls.is_secret_enforced())
    }

    /// Returns the request size limit for `caller`. This is normally `limit`. A user without any key permissions gets a
    /// much lower limit, because a parsed request takes many times its encoded size in memory.
    pub(super) fn request_size_limit(&self, caller: &Caller, limit: usize) -> usize {
        let users = self.users.borrow();
        let Ok(Rights::OfUser(name)) = caller.rights(&users) else { return limit };
        let grants = users.grants(name);
        let has_none = grants.readable(KeyspaceKind::Kv).chain(grants.writable(KeyspaceKind::Kv)).all(KeySet::is_empty);
        if has_none { limit.min(MAX_UNPRIVILEGED_REQUEST) } else { limit }
    }

    /// The number of wrong passwords and invalid tokens received since the node started.
    pub(super) fn failed_login_count(&self) -> u64 {
        self.failed_logins.load(Ordering::Relaxed)
    }

    /// Authenticates a client by the `credentials` in its request headers, or else by its TLS certificate.
    pub(super) async fn authenticate_client(
        &self,
        credentials: Option<&[u8]>,
        peer: Option<&Peer>,
    ) -> Result<Caller, Denial> {
        let address = peer.and_then(|peer| peer.address);
        // If the profile had expired before the handshake, only health checks get here.
        let profile_expiry = peer.filter(|peer| peer.missing_credential.is_none()).and_then(|peer| peer.profile_expiry);
        if profile_expiry.is_some_and(|expiry| self.keyspace.clock().now() >= expiry) {
            return Err(Denial::ProfileExpired);
        }
        // Without credentials, or while authentication is disabled, only the certificate identifies the client.
        let Some(credentials) = credentials.filter(|credentials| !credentials.is_empty() && self.is_auth_enabled())
        else {
            let author = peer.map_or(Author::Anonymous, author_from_certificate);
            // A profile (a client certificate issued for a user) may belong to a user that this node has not replicated
            // yet, so catch up with the leader before checking the certificate.
            if matches!(author, Author::Login { .. }) && author.rights(&self.users()).is_err() {
                let _permit = self.authenticator.acquire_login_permit(address)?;
                Box::pin(self.wait_briefly_for_user_changes()).await;
            }
            return Ok(Caller { author, login: None, profile_expiry, address });
        };
        // Try the login cache first, because verifying a password is expensive.
        let login = match self.authenticator.lookup_cached_login(credentials, &self.users()) {
            Some(login) if login.was_made_with_password() && self.throttle.is_out_of_attempts(address, &login.name) => {
                return Err(Denial::TooManyGuesses);
            }
            Some(login) => Some(login),
            None => Box::pin(self.verify_uncached_credentials(address, credentials)).await?,
        };
        if login.is_some()
            && let Some(peer) = peer
        {
            peer.mark_trusted();
        }
        let author = login.as_ref().map_or(Author::Unproven, Login::author);
        Ok(Caller { author, login, profile_expiry, address })
    }

    /// Marks the connection as [trusted](Peer::mark_trusted) if authentication is disabled, or if the client's
    /// certificate, token or cached password is valid. Never waits and never hashes a password.
    pub(super) fn trust_if_authenticated(&self, credentials: Option<&[u8]>, peer: &Peer) {
        if peer.is_trusted() {
            return;
        }
        let users = self.users();
        // A node without data does not know yet whether the cluster has users.
        let is_open = !users.enabled && self.keyspace.check_has_data().is_ok() && !self.is_waiting_to_enable_auth();
        let has_certificate = peer.is_root() || users.enabled && author_from_certificate(peer).rights(&users).is_ok();
        if is_open || has_certificate || self.has_cached_login_or_valid_token(credentials, &users) {
            peer.mark_trusted();
        }
    }

    fn has_cached_login_or_valid_token(&self, credentials: Option<&[u8]>, users: &Users) -> bool {
        let Some(credentials) = credentials else { return false };
        self.authenticator.lookup_cached_login(credentials, users).is_some()
            || self.authenticator.check_token(credentials, users).is_some()
    }

    /// Verifies a password or token that is not in the login cache.
    async fn verify_uncached_credentials(
        &self,
        client: RemoteAddr,
        credentials: &[u8],
    ) -> Result<Option<Login>, Denial> {
        let _phase = trace::enter_phase(Phase::Login);
        if let Some((name, password)) = login::parse_basic_credentials(credentials) {
            return self.log_in(client, &name, &password).await;
        }
        let mut login = self.authenticator.check_token(credentials, &self.users());
        // The token may belong to a user that this node has not replicated yet, so catch up and try again.
        if login.is_none()
            && let Ok(_permit) = self.authenticator.acquire_login_permit(client)
        {
            self.wait_briefly_for_user_changes().await;
            login = self.authenticator.check_token(credentials, &self.users());
        }
        if login.is_none() {
            self.record_failed_login(client, None);
        }
        Ok(login)
    }

    /// Catches up on recent changes to users, and then verifies a password. Returns `None` if it is wrong or
    /// authentication is disabled.
    pub(super) async fn log_in(&self, client: RemoteAddr, name: &str, password: &str) -> Result<Option<Login>, Denial> {
        if self.throttle.is_out_of_attempts(client, name) {
            return Err(Denial::TooManyGuesses);
        }
        // A cached password needs no hashing and therefore no login permit, so any number of clients can log in with it
        // concurrently.
        let is_known = self.authenticator.lookup_cached_password(name, password, &self.users()).is_some();
        // A guess counts against its address even if it shares its hash with other clients.
        if !is_known {
            self.throttle.record_attempt(client, name, password, self.users().users.contains_key(name));
        }
        let begin = || self.authenticator.begin_login(client, name, password);
        let pending = if is_known { None } else { Some(begin()?) };
        self.wait_briefly_for_user_changes().await;
        if !self.is_auth_enabled() {
            return Ok(None);
        }
        let users = self.users();
        let login = match self.authenticator.lookup_cached_password(name, password, &users) {
            Some(login) => Some(login),
            None => {
                let pending = pending.map_or_else(begin, Ok)?;
                self.authenticator.check_password(pending, client, name, password, &users).await?
            }
        };
        match login {
            Some(_) => self.throttle.remove_attempt(client, name, password),
            None => self.record_failed_login(client, Some(name)),
        }
        Ok(login)
    }

    /// Waits briefly until this node has applied all committed writes, because a user may just have been added through
    /// another node.
    pub(super) async fn wait_briefly_for_user_changes(&self) {
        let _: Result<_, _> = self.keyspace.ensure_linearizable(Instant::now() + USERS_SYNC_TIMEOUT).await;
    }

    /// Counts and logs a wrong password for the user `name`, or an invalid token if there is no name.
    fn record_failed_login(&self, client: RemoteAddr, name: Option<&str>) {
        self.failed_logins.fetch_add(1, Ordering::Relaxed);
        audit::log_failed_login(client, name);
    }

    /// Like [`Self::check_privilege`]. A denied administrative call is logged even if its caller is not authenticated.
    pub(super) fn check_privilege_and_audit(&self, caller: &Caller, level: PrivilegeLevel) -> Result<(), Denial> {
        let allowed = self.check_privilege(caller, level);
        if let (PrivilegeLevel::Operator | PrivilegeLevel::Root, Err(denial)) = (level, &allowed) {
            trace::record_denial(denial);
        }
        allowed
    }

    /// Refuses a caller whose token, of either API, has expired since its stream was opened.
    pub(super) fn check_token_not_expired(&self, caller: &Caller) -> Result<(), Denial> {
        match &caller.login {
            Some(login) if self.is_auth_enabled() && self.authenticator.has_expired(login, &self.users()) => {
                Err(AccessError::Unproven.into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns how long the caller's profile and token from `/login` stay valid, or `None` if it has neither.
    pub(super) fn login_time_left(&self, caller: &Caller) -> Option<Duration> {
        let expiry = if self.is_auth_enabled() { caller.expiry() } else { caller.profile_expiry }?;
        Some(expiry.saturating_sub(self.keyspace.clock().now()))
    }

    /// Checks that the caller has the given privilege level. From here on, the request is charged to a verified user.
    pub(super) fn check_privilege(&self, caller: &Caller, level: PrivilegeLevel) -> Result<(), Denial> {
        if let Some(name) = caller.name() {
            trace::record_user(name);
        }
        let users = self.users.borrow();
        let rights = caller.rights(&users);
        let user = caller.name().filter(|_| rights.is_ok());
        fair::identify_client(user.map_or(ClientId::of_address(caller.address), ClientId::of_user));
        match (level, rights) {
            (PrivilegeLevel::Anyone, _) => Ok(()),
            (PrivilegeLevel::Root, Ok(Rights::OfUser(name))) => Err(root_required_denial(name)),
            (PrivilegeLevel::Operator, Ok(Rights::OfUser(name))) if !users.is_operator(name) => {
                Err(Denial::Forbidden(format!(
                    "this call needs the role `root` or the built-in role `operator`, which {name:?} does not have"
                )))
            }
            (PrivilegeLevel::User | PrivilegeLevel::Operator | PrivilegeLevel::Root, rights) => rights.map(drop),
        }
    }

    /// Checks that the caller has `access` to the keys that `keys` returns. `keys` is a closure so that the keys are
    /// only cloned when they are needed.
    pub(super) fn check_key_access(
        &self,
        caller: &Caller,
        access: Access,
        space: KeyspaceKind,
        keys: impl Fn() -> Keys,
    ) -> Result<(), Denial> {
        trace::record_accessed_keys(|| Some((access, space, keys())));
        let users = self.users.borrow();
        let Rights::OfUser(name) = caller.rights(&users)? else { return Ok(()) };
        check_permission(&users.grants(name), name, Permission { access, space, keys: keys() })
    }

    /// Returns the set of keys that the caller may read.
    pub(super) fn readable_keys(&self, caller: &Caller, space: KeyspaceKind) -> Result<KeySet, Denial> {
        let users = self.users();
        Ok(match caller.rights(&users)? {
            Rights::All => KeySet::union_of([&Keys::ALL]),
            Rights::OfUser(name) => KeySet::union_of_sets(users.grants(name).readable(space)),
        })
    }

    /// Returns the set of keys whose names and sizes the caller may see in `/usage`, `/leases` and `/locks`.
    pub(super) fn visible_keys(&self, caller: &Caller, space: KeyspaceKind) -> Result<KeySet, Denial> {
        match caller.unprivileged_name(&self.users())? {
            Some(_) => self.readable_keys(caller, space),
            None => Ok(KeySet::union_of([&Keys::ALL])),
        }
    }

    /// Checks that the caller may read `keys` in the Raft-replicated keyspace.
    pub(super) fn check_read_access(&self, caller: &Caller, keys: &Keys) -> Result<(), Denial> {
        self.check_key_access(caller, Access::Read, KeyspaceKind::Kv, || keys.clone())
    }

    /// Like [`Self::check_read_access`], for a call that may have waited for new data. Its profile and its token
    /// from `/login` must still be valid.
    pub(super) fn check_token_and_read_access(&self, caller: &Caller, keys: &Keys) -> Result<(), Denial> {
        self.check_login_token(caller)?;
        self.check_read_access(caller, keys)
    }

    /// Refuses a caller whose profile or token from `/login` has expired since the call began.
    pub(super) fn check_login_token(&self, caller: &Caller) -> Result<(), Denial> {
        if self.login_time_left(caller) == Some(Duration::ZERO) { Err(caller.expiry_denial()) } else { Ok(()) }
    }

    /// Checks that the caller may run `operation`. Keys attached to the operation's leases are not checked here. The
    /// replicas check those keys when they apply the operation.
    pub(super) fn check_operation_access(&self, caller: &Caller, operation: &Operation) -> Result<(), Denial> {
        trace::record_accessed_keys(|| {
            operation.access_kind_and_first_key_range().map(|(access, keys)| (access, KeyspaceKind::Kv, keys))
        });
        let users = self.users();
        let Rights::OfUser(name) = caller.rights(&users)? else { return Ok(()) };
        let needs = RequiredPermissions::for_operation(operation).ok_or_else(|| root_required_denial(name))?;
        let grants = users.grants(name);
        needs.permissions().try_for_each(|wanted| check_permission(&grants, name, wanted))
    }

    /// Checks that the caller may renew a lease. A linearizable read would wait while a long entry is applied, so a
    /// node that is in contact with the leader permits the renewal if its local state does.
    pub(super) async fn check_renewal_access(
        &self,
        caller: &Caller,
        lease: LeaseId,
        timeout: Duration,
    ) -> Result<(), Denial> {
        if caller.rights(&self.users())? == Rights::All {
            return Ok(());
        }
        if self.keyspace.is_auth_data_current()
            && self.keyspace.allows_renewal_locally(lease, &caller.author, timeout).await?
        {
            return Ok(());
        }
        self.check_lease_access(caller, Access::Write, vec![lease], timeout).await
    }

    /// Checks that the caller may access all keys attached to these leases.
    pub(super) async fn check_lease_access(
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
            // Get the current users and roles again, because permissions may have changed while the linearizable read
            // was waiting.
            let users = users.borrow().clone();
            for &lease in &leases {
                let check = |keys: &[Bytes]| check_lease_permission(&users, &author, access, lease, keys);
                if let Some(Err(denial)) = reader.check_lease_keys(lease, check)? {
                    return Ok(Err(denial));
                }
            }
            Ok(Ok(()))
        };
        self.keyspace.read_with_freshness(None, Freshness::LINEARIZABLE, timeout, check).await?.data
    }

    /// Checks that the caller may read `keys`, which are attached to `lease` and about to be returned in a response.
    pub(super) fn check_leased_keys_readable(
        &self,
        caller: &Caller,
        lease: LeaseId,
        keys: &[Bytes],
    ) -> Result<(), Denial> {
        check_lease_permission(&self.users(), &caller.author, Access::Read, lease, keys)
    }

    /// Awaits `wait`. Runs the permission check `allow` again whenever users or roles change, and cancels the wait if
    /// the check fails.
    pub(super) async fn run_while_authorized<T>(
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

    /// Like [`Self::run_while_authorized`], but also cancels the wait when the caller's profile or token expires.
    pub(super) async fn run_while_logged_in<T>(
        &self,
        caller: &Caller,
        allow: impl Fn() -> Result<(), Denial>,
        wait: impl Future<Output = T>,
    ) -> Result<T, Denial> {
        let mut wait = pin!(self.run_while_authorized(allow, wait));
        while let Some(left) = self.login_time_left(caller) {
            if left.is_zero() {
                return Err(caller.expiry_denial());
            }
            tokio::select! {
                biased;
                result = &mut wait => return result,
                // Boxed, so that the streams of other callers need no memory for a timer.
                () = Box::pin(sleep(expiry_check_delay(left))) => {}
            }
        }
        wait.await
    }

    /// Replaces the password with which `login` was made. Each change rewrites all users, so it counts as a guess of a
    /// password, and shares the limits of logins.
    pub(super) async fn change_own_password(
        &self,
        caller: &Caller,
        login: &Login,
        password: String,
        timeout: Duration,
    ) -> Result<Result<(), WriteError>, Denial> {
        let _permit = self.authenticator.acquire_login_permit(caller.address)?;
        let hash = self.authenticator.hash_password(caller.address, password).await?;
        if self.throttle.is_out_of_attempts(caller.address, &login.name) {
            return Err(Denial::TooManyGuesses);
        }
        // The hash is salted, so setting the same password again counts again.
        self.throttle.record_attempt(caller.address, &login.name, &hash, true);
        let change = UserChange::SetOwnPassword(login.name.to_string(), Secrets::new(Some(hash)));
        // With this author, the replicas refuse the change if the password has changed since it was verified.
        Ok(self.change_users(&Caller { author: login.author(), ..caller.clone() }, vec![change], timeout).await)
    }

    /// Changes users or roles and writes an audit log entry. The caller must already be authorized.
    pub(super) async fn change_users(
        &self,
        caller: &Caller,
        changes: Vec<UserChange>,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        if changes.contains(&UserChange::Enable(false)) && self.tls.as_ref().is_some_and(Tls::is_secret_enforced) {
            return Err(WriteError::Rejected(Rejection::Users(UserError::RequiredBySecret)));
        }
        if changes == [UserChange::Enable(false)] {
            return caller.audit(Action::ChangeUsers(&changes), self.disable_auth(&caller.author, timeout)).await;
        }
        let changed = self.keyspace.change_users(changes.clone(), &caller.author, timeout);
        caller.audit(Action::ChangeUsers(&changes), changed).await
    }

    /// Disables authentication and logs out all users in the same log entry, so that no token works again when
    /// authentication is enabled. The node chooses the new signing keys, because replicas must not use randomness.
    async fn disable_auth(&self, author: &Author, timeout: Duration) -> Result<(), WriteError> {
        let deadline = Instant::now() + timeout;
        loop {
            self.keyspace.ensure_linearizable(deadline).await?;
            let users = self.users();
            let mut changes = vec![UserChange::Enable(false)];
            if users.enabled {
                changes.extend(users.users.keys().map(|name| UserChange::LogOut(name.clone(), Secrets::new(None))));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            match self.keyspace.change_users(changes, author, left).await {
                // A user was deleted meanwhile.
                Err(WriteError::Rejected(Rejection::Users(UserError::NoUser))) => {}
                result => return result,
            }
        }
    }
}

/// Returns the author identified by a connection's certificate.
fn author_from_certificate(peer: &Peer) -> Author {
    match (peer.name.clone(), peer.generation) {
        (None, _) => Author::Anonymous,
        (Some(name), None) => Author::Certificate(name),
        (Some(name), Some(fingerprint)) => Author::Login { name, fingerprint },
    }
}

fn root_required_denial(name: &str) -> Denial {
    Denial::Forbidden(format!("this call needs the role `root`, which {name:?} does not have"))
}

fn check_permission(grants: &Grants<'_>, name: &str, mut wanted: Permission) -> Result<(), Denial> {
    if !matches!(wanted.keys, Keys::One(_)) && Span::from_keys(&wanted.keys).is_empty() {
        wanted.keys = Keys::One(Bytes::copy_from_slice(wanted.keys.start()));
    }
    if grants.allows(&wanted) {
        return Ok(());
    }
    Err(Denial::Forbidden(format!("{name:?} may not {:.300}", wanted.to_api_permission().to_string())))
}

/// Checks access to the keys of a lease. The denial names no key, because the author may not be allowed to see it.
fn check_lease_permission(
    users: &Users,
    author: &Author,
    access: Access,
    lease: LeaseId,
    keys: &[Bytes],
) -> Result<(), Denial> {
    let Rights::OfUser(name) = author.rights(users)? else { return Ok(()) };
    if users.grants(name).allows_keys(access, keys) { Ok(()) } else { Err(AccessError::Lease(lease).into()) }
}
