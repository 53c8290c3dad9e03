//! Decides who a client is and what it may do, for every protocol.
//!
//! ```text
//! password, token or certificate ──identify──> Caller ──allow──> the request, or a Denial
//! ```
//!
//! - Each check uses the users as this node has them at that moment. So a watch ends when its permission does.
//! - A node that was down or cut off may have outdated users. So it [gets in touch](Keyspace::get_in_touch) before it checks
//!   a write, and checks a read again after it has waited for newer data.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_client::api::users::{Access, Space};
use muster_listener::{Peer, Remote};
use tokio::sync::watch;
use tokio::time::Instant;

use super::login::{self, Login, Logins};
use crate::kv::service::Keyspace;
use crate::kv::users::{Permission, UserChange, Users};
use crate::kv::{Condition, Freshness, Keys, LeaseId, Lifetime, Operation, Put, ReadError, Step, Txn, WriteError};
use crate::storage::state::Reader;

/// How long a login waits for the latest users. Without a leader, it then uses those that this node has.
const CATCH_UP: Duration = Duration::from_millis(250);

/// The client of a request.
#[derive(Debug, Clone, Default)]
pub(super) struct Caller {
    proof: Proof,
    pub(super) address: Remote,
}

#[derive(Debug, Clone, Default)]
enum Proof {
    #[default]
    None,
    Invalid,
    Login(Login),
    /// The common name in a certificate.
    Certificate(String),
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
    #[error("this cluster has users; send a name and a password, or a token")]
    Anonymous,
    #[error("the name, the password or the token is wrong, or the token has expired")]
    Unproven,
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    Invalid(&'static str),
    #[error("too many logins are pending; retry a little later")]
    Overloaded,
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// The checks of one node.
#[derive(Debug)]
pub(super) struct Gate {
    keyspace: Arc<Keyspace>,
    users: watch::Receiver<Arc<Users>>,
    pub(super) logins: Logins,
    failures: AtomicU64,
}

impl Caller {
    /// The name of the user.
    pub(super) fn name(&self) -> Option<&str> {
        match &self.proof {
            Proof::None | Proof::Invalid => None,
            Proof::Login(login) => Some(&login.name),
            Proof::Certificate(name) => Some(name),
        }
    }

    /// The login, if the client has sent a password.
    pub(super) fn with_password(&self) -> Option<&Login> {
        if let Proof::Login(login @ Login { has_password: true, .. }) = &self.proof { Some(login) } else { None }
    }

    /// Makes a change to the cluster or its users, and logs it with its result.
    pub(super) async fn audit<T, E: Display>(
        &self,
        what: impl Display,
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut line =
            AuditLine(format!("{self} asked to {what}"), "the client left, and the outcome is unknown".to_owned());
        let result = change.await;
        line.1 = result.as_ref().map_or_else(E::to_string, |_| "done".to_owned());
        result
    }
}

/// A request and its result. It is logged when it is dropped, so a client cannot avoid that by leaving.
struct AuditLine(String, String);

impl Drop for AuditLine {
    fn drop(&mut self) {
        log::info!("audit: {}: {}", self.0, self.1);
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
    pub(super) fn new(keyspace: Arc<Keyspace>) -> Self {
        Self { users: keyspace.users(), keyspace, logins: Logins::new(), failures: AtomicU64::new(0) }
    }

    pub(super) fn users(&self) -> Arc<Users> {
        self.users.borrow().clone()
    }

    /// Whether requests need a user.
    pub(super) fn is_enabled(&self) -> bool {
        self.users.borrow().enabled
    }

    /// The number of wrong passwords and invalid tokens.
    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Checks the `proof` in a request's headers, or else the certificate of its connection.
    pub(super) async fn identify(&self, proof: Option<&[u8]>, peer: Option<&Peer>) -> Result<Caller, Denial> {
        let address = peer.and_then(|peer| peer.address);
        let proof = match proof.filter(|proof| !proof.is_empty() && self.is_enabled()) {
            Some(proof) => match self.logins.recall(proof, &self.users()) {
                Some(login) => Proof::Login(login),
                None => Box::pin(self.check(address, proof)).await?.map_or(Proof::Invalid, Proof::Login),
            },
            None => peer.and_then(|peer| peer.name.clone()).map_or(Proof::None, Proof::Certificate),
        };
        if let (Proof::Login(_), Some(peer)) = (&proof, peer) {
            peer.trust();
        }
        Ok(Caller { proof, address })
    }

    /// [Trusts](Peer::trust) a connection if the node can tell without waiting that its client is a user, or needs none.
    pub(super) fn recognize(&self, proof: Option<&[u8]>, peer: &Peer) {
        if peer.is_trusted() {
            return;
        }
        let users = self.users();
        // A node without data does not know yet whether the cluster has users.
        let is_open = !users.enabled && self.keyspace.has_data().is_ok();
        let has_certificate = peer.name.as_ref().is_some_and(|name| users.users.contains_key(name));
        let login = |proof| self.logins.recall(proof, &users).or_else(|| self.logins.check_token(proof, &users));
        if is_open || has_certificate || proof.and_then(login).is_some() {
            peer.trust();
        }
    }

    async fn check(&self, client: Remote, proof: &[u8]) -> Result<Option<Login>, Denial> {
        if let Some((name, password)) = login::basic(proof) {
            return self.log_in(client, &name, &password).await;
        }
        let mut login = self.logins.check_token(proof, &self.users());
        if login.is_none()
            && let Ok(_place) = self.logins.admit(client)
        {
            self.catch_up().await;
            login = self.logins.check_token(proof, &self.users());
        }
        Ok(self.counted(login))
    }

    /// Checks a password against the latest users. While authentication is off, no password is right.
    pub(super) async fn log_in(&self, client: Remote, name: &str, password: &str) -> Result<Option<Login>, Denial> {
        // A password that the node remembers needs no place, so any number of clients may log in with it at once.
        let is_known = self.logins.recall_password(name, password, &self.users()).is_some();
        let _place = if is_known { None } else { Some(self.logins.admit(client)?) };
        self.catch_up().await;
        if !self.is_enabled() {
            return Ok(None);
        }
        Ok(self.counted(self.logins.check_password(client, name, password, &self.users()).await?))
    }

    /// A user may have been added through another node a moment ago.
    pub(super) async fn catch_up(&self) {
        let _: Result<_, _> = self.keyspace.linearize(Instant::now() + CATCH_UP).await;
    }

    fn counted(&self, login: Option<Login>) -> Option<Login> {
        self.failures.fetch_add(login.is_none().into(), Ordering::Relaxed);
        login
    }

    /// The users and the caller's name, if the caller is limited to some keys.
    pub(super) fn limited<'a>(&self, caller: &'a Caller) -> Result<Option<(Arc<Users>, &'a str)>, Denial> {
        let users = self.users.borrow();
        let name = match &caller.proof {
            _ if !users.enabled => return Ok(None),
            Proof::None => return Err(Denial::Anonymous),
            Proof::Login(login) if login.is_current(&users) => &*login.name,
            Proof::Invalid | Proof::Login(_) => return Err(Denial::Unproven),
            Proof::Certificate(name) if users.users.contains_key(name) => name,
            Proof::Certificate(name) => {
                return Err(Denial::Forbidden(format!("the certificate's common name {name:?} is not a user")));
            }
        };
        Ok((!users.is_root(name)).then(|| (users.clone(), name)))
    }

    /// Allows a call.
    pub(super) fn allow(&self, caller: &Caller, level: Level) -> Result<(), Denial> {
        match (level, self.limited(caller)) {
            (Level::Anyone, _) => Ok(()),
            (Level::Root, Ok(Some((_, name)))) => {
                Err(Denial::Forbidden(format!("this call needs the role `root`, which {name:?} does not have")))
            }
            (Level::User | Level::Root, limited) => limited.map(drop),
        }
    }

    /// Allows the use of some keys. `keys` runs only if the caller is limited.
    pub(super) fn allow_keys(
        &self,
        caller: &Caller,
        access: Access,
        space: Space,
        keys: impl FnOnce() -> Keys,
    ) -> Result<(), Denial> {
        self.limited(caller)?
            .map_or(Ok(()), |(users, name)| permitted(&users, name, Permission { access, space, keys: keys() }))
    }

    /// Allows a read of the log keyspace.
    pub(super) fn allow_read(&self, caller: &Caller, keys: &Keys) -> Result<(), Denial> {
        self.allow_keys(caller, Access::Read, Space::Kv, || keys.clone())
    }

    /// Allows a write. A condition needs the right to read. The use of a lease needs the right to write all its keys.
    pub(super) async fn allow_write(
        &self,
        caller: &Caller,
        operation: &Operation,
        timeout: Duration,
    ) -> Result<(), Denial> {
        let Some((users, name)) = self.limited(caller)? else { return Ok(()) };
        let mut needs = Needs::default();
        let access =
            |condition: &Condition| if *condition == Condition::Always { Access::Write } else { Access::ReadWrite };
        match operation {
            Operation::Put(put, condition) => needs.put(put, access(condition)),
            Operation::Delete(key, condition) => needs.keys.push((access(condition), Keys::One(key.clone()))),
            Operation::DeletePrefix(prefix) => needs.keys.push((Access::Write, Keys::Prefix(prefix.clone()))),
            Operation::Txn(txn) => needs.txn(txn),
            Operation::Grant { .. } => {}
            Operation::Revoke(lease) => needs.leases.extend([lease]),
            Operation::Compact(_) => return self.allow(caller, Level::Root),
        }
        for (access, keys) in needs.keys {
            permitted(&users, name, Permission { access, space: Space::Kv, keys })?;
        }
        Box::pin(self.allow_leases(caller, Access::Write, needs.leases.into_iter().collect(), timeout)).await
    }

    /// Allows the use of all keys of some leases.
    pub(super) async fn allow_leases(
        &self,
        caller: &Caller,
        access: Access,
        leases: Vec<LeaseId>,
        timeout: Duration,
    ) -> Result<(), Denial> {
        let Some((users, name)) = self.limited(caller)?.filter(|_| !leases.is_empty()) else { return Ok(()) };
        let name = name.to_owned();
        let check = move |reader: &Reader| {
            for lease in leases {
                let allows = |key| users.allows(&name, &Permission { access, space: Space::Kv, keys: Keys::One(key) });
                if !reader.leased(lease, None, usize::MAX)?.into_iter().flatten().all(allows) {
                    return Ok(Err(Denial::Forbidden(format!(
                        "{name:?} may not {access} all keys of the lease {lease}"
                    ))));
                }
            }
            Ok(Ok(()))
        };
        self.keyspace.read(None, Freshness::LINEARIZABLE, timeout, check).await?.data
    }

    /// Changes users or roles, and logs that. The caller must have been allowed to.
    pub(super) async fn change(
        &self,
        caller: &Caller,
        changes: Vec<UserChange>,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let what = changes.iter().map(UserChange::to_string).collect::<Vec<_>>().join(", and to ");
        caller.audit(format!("{what:.1000}"), self.keyspace.change_users(changes, timeout)).await
    }
}

fn permitted(users: &Users, name: &str, wanted: Permission) -> Result<(), Denial> {
    let denial = || Denial::Forbidden(format!("{name:?} may not {:.300}", wanted.to_json().to_string()));
    users.allows(name, &wanted).then_some(()).ok_or_else(denial)
}

/// The keys and leases that a write uses in any branch.
#[derive(Default)]
struct Needs {
    keys: Vec<(Access, Keys)>,
    leases: BTreeSet<LeaseId>,
}

impl Needs {
    fn put(&mut self, put: &Put, access: Access) {
        self.keys.push((access, Keys::One(put.key.clone())));
        if let Lifetime::Lease(lease) = put.lifetime {
            self.leases.insert(lease);
        }
    }

    fn txn(&mut self, txn: &Txn) {
        self.keys.extend(txn.compares.iter().map(|compare| (Access::Read, compare.keys.clone())));
        for step in txn.then.iter().chain(&txn.otherwise) {
            match step {
                Step::Put(put) => self.put(put, Access::Write),
                Step::Delete(keys) => self.keys.push((Access::Write, keys.clone())),
                Step::Read(query) => self.keys.push((Access::Read, query.keys.clone())),
                Step::Txn(nested) => self.txn(nested),
            }
        }
    }
}
