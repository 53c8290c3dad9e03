//! The audit log: administrative operations, denied calls and failed logins.
//!
//! ```text
//! audit: the user "root" at 10.0.0.7 asked to add the role "web": done
//! ```
//!
//! - Every line has the fields `event = "audit"`, `client` and `outcome`, and `user` if the client is authenticated.
//! - No line contains a password, a token or the value of a key.
//! - Lines that a client without permissions can cause are rate limited.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use muster_api::Key;
use muster_api::users::{Access, KeyspaceKind};
use muster_common::rate_limit::{LogRateLimit, Suppressed};
use muster_listener::RemoteAddr;
use muster_store::model::Keys;
use muster_store::model::auth::users::UserChange;
use parking_lot::Mutex;
use uuid::Uuid;

use super::gate::{Caller, Denial};

static FAILED_LOGINS: LogRateLimit = LogRateLimit::new();
/// The limits for denied calls, by user. One client that retries in a loop would otherwise hide the denials of all others.
static DENIALS: Mutex<BTreeMap<Option<String>, LogRateLimit>> = Mutex::new(BTreeMap::new());
/// More names than a cluster can have users. When [`DENIALS`] has this many, all limits start over.
const MAX_DENIED_USERS: usize = 32_768;

/// An administrative operation that a client requests through either API.
#[derive(Debug)]
pub(super) enum Action<'a> {
    ArchiveSnapshot,
    Backup,
    /// Changes users or roles. The log fields `action` and `subject` describe only the first change.
    ChangeUsers(&'a [UserChange]),
    Compact(u64),
    FinalizeUpgrade,
    StartCheck,
    ForgetArchive,
    ResumeArchiving,
    ForgetRingData(Uuid),
    KeepVersions {
        prefix: &'a Key,
        versions: u32,
    },
    PurgeVersions(&'a Key),
    /// An operator releases a lock whose keys it may not write.
    FreeLock {
        name: &'a Key,
        token: u64,
    },
    /// Pauses automatic compaction while `muster revert` restores the keys under this prefix to an earlier revision.
    PauseRetention(&'a Key),
    RaiseRevision(u64),
    RemoveMember(Uuid),
    SetConfig {
        name: &'a str,
        value: &'a str,
    },
    /// Transfers the leadership to this voter, or to any voter.
    TransferLeadership(Option<Uuid>),
}

/// The keys of a request, as the log shows them. The default is for a request without keys.
#[derive(Default)]
pub(super) struct LoggedKeys {
    pub(super) keyspace: Option<&'static str>,
    pub(super) key: Option<String>,
    /// The text that follows the name of the call.
    pub(super) suffix: String,
}

impl LoggedKeys {
    pub(super) fn new(target: Option<&(Access, KeyspaceKind, Keys)>) -> Self {
        let Some((_, space, keys)) = target else { return Self::default() };
        let start = Key::from(keys.start().clone());
        let kind = if matches!(keys, Keys::One(_)) { "key" } else { "keys from" };
        let keyspace = match space {
            KeyspaceKind::Kv => "kv",
            KeyspaceKind::Ring => "ring",
        };
        let suffix = format!(", {kind} {:.200}", format!("{start:?}"));
        Self { keyspace: Some(keyspace), key: Some(format!("{:.200}", start.to_string())), suffix }
    }
}

impl Action<'_> {
    /// Returns the values of the audit log fields `action` and `subject`.
    fn name_and_subject(&self) -> (&'static str, Option<String>) {
        match self {
            Self::ArchiveSnapshot => ("archive_snapshot", None),
            Self::ForgetArchive => ("forget_archive", None),
            Self::ResumeArchiving => ("resume_archiving", None),
            Self::Backup => ("backup", None),
            Self::ChangeUsers(changes) => match changes.first() {
                Some(change) => user_change_name_and_subject(change),
                None => ("change_users", None),
            },
            Self::Compact(revision) => ("compact", Some(revision.to_string())),
            Self::StartCheck => ("start_check", None),
            Self::FinalizeUpgrade => ("finalize_upgrade", None),
            Self::ForgetRingData(id) => ("forget_ring_data", Some(id.to_string())),
            Self::KeepVersions { prefix, .. } => ("keep_versions", Some(prefix.to_string())),
            Self::PurgeVersions(key) => ("purge_versions", Some(key.to_string())),
            Self::FreeLock { name, .. } => ("free_lock", Some(name.to_string())),
            Self::PauseRetention(prefix) => ("pause_retention", Some(prefix.to_string())),
            Self::RaiseRevision(revision) => ("raise_revision", Some(revision.to_string())),
            Self::RemoveMember(id) => ("remove_member", Some(id.to_string())),
            Self::SetConfig { name, .. } => ("set_config", Some(name.to_string())),
            Self::TransferLeadership(to) => ("transfer_leadership", to.map(String::from)),
        }
    }
}

impl Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ArchiveSnapshot => write!(f, "take a snapshot for the archive"),
            Self::ForgetArchive => write!(f, "forget the archive"),
            Self::ResumeArchiving => write!(f, "write to the archive of the previous cluster"),
            Self::Backup => write!(f, "start a backup"),
            Self::ChangeUsers(changes) => {
                f.write_str(&changes.iter().map(UserChange::to_string).collect::<Vec<_>>().join(", and to "))
            }
            Self::Compact(revision) => write!(f, "compact the history before revision {revision}"),
            Self::StartCheck => write!(f, "start a check of all data"),
            Self::FinalizeUpgrade => write!(f, "finalize the upgrade"),
            Self::ForgetRingData(id) => write!(f, "forget the ring data of {id}"),
            Self::KeepVersions { prefix, versions } => write!(f, "keep {versions} versions under {prefix:?}"),
            Self::PurgeVersions(key) => write!(f, "purge the kept versions of {key:?}"),
            Self::FreeLock { name, token } => write!(f, "free the lock {name:?} with the token {token}"),
            Self::PauseRetention(prefix) => write!(f, "keep the history for a revert of {prefix:?}"),
            Self::RaiseRevision(revision) => write!(f, "raise the revision to {revision}"),
            Self::RemoveMember(id) => write!(f, "remove the member {id}"),
            Self::SetConfig { name, value } => write!(f, "set {name:.64} to {value:?}"),
            Self::TransferLeadership(Some(to)) => write!(f, "transfer the leadership to {to}"),
            Self::TransferLeadership(None) => write!(f, "transfer the leadership to any voter"),
        }
    }
}

fn user_change_name_and_subject(change: &UserChange) -> (&'static str, Option<String>) {
    let (name, subject) = match change {
        UserChange::Enable(true) => return ("enable_auth", None),
        UserChange::Enable(false) => return ("disable_auth", None),
        UserChange::AddUser(user, _) => ("add_user", user),
        UserChange::DeleteUser(user) => ("delete_user", user),
        UserChange::SetPassword(user, _) | UserChange::SetOwnPassword(user, _) => ("set_password", user),
        UserChange::GrantRole(user, _) | UserChange::GrantOperator(user) => ("grant_role", user),
        UserChange::RevokeRole(user, _) => ("revoke_role", user),
        UserChange::LogOut(user, _) => ("revoke_credentials", user),
        UserChange::AddRole(role) => ("add_role", role),
        UserChange::DeleteRole(role) => ("delete_role", role),
        UserChange::Allow(role, _) => ("grant_permission", role),
        UserChange::Disallow(role, ..) => ("revoke_permission", role),
    };
    (name, Some(subject.clone()))
}

impl Caller {
    /// Awaits `operation`, which carries out `action`, and logs the caller, the action and its outcome.
    pub(super) async fn audit<T, E: Display>(
        &self,
        action: Action<'_>,
        operation: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut line = AuditLine { caller: self, action, result: None };
        let result = operation.await;
        line.result = Some(result.as_ref().map(|_| ()).map_err(E::to_string));
        result
    }

    /// Logs it if an open stream of `method` lacks a permission. The observer of a request logs all other denials.
    pub(super) fn audit_stream_denial(&self, method: &str, denial: &Denial) {
        if denial.is_forbidden() {
            log_denial(self.name(), self.address, method, None, denial);
        }
    }
}

/// The pending audit log entry for an [`Action`]. The entry is written on drop, so that the action is logged even if
/// the client disconnects.
struct AuditLine<'a> {
    caller: &'a Caller,
    action: Action<'a>,
    /// `None` while the operation is running.
    result: Option<Result<(), String>>,
}

impl Drop for AuditLine<'_> {
    fn drop(&mut self) {
        let (outcome, error, summary) = match &self.result {
            Some(Ok(())) => ("ok", None, "done"),
            Some(Err(error)) => ("error", Some(error), error.as_str()),
            None => ("unknown", None, "the client disconnected, and the outcome is unknown"),
        };
        let caller = self.caller;
        let (action, subject) = self.action.name_and_subject();
        // The client chooses the names in a request, so limit their length.
        let subject = subject.map(|subject| format!("{subject:.200}"));
        log::info!(
            event = "audit", user = caller.name(), client = caller.address, action, subject, outcome, error;
            "audit: {caller} asked to {:.1000}: {summary}",
            self.action.to_string()
        );
    }
}

/// Logs that `caller` has deleted `count` keys under `prefix`.
pub(super) fn log_prefix_deletion(caller: &Caller, prefix: &Key, revision: u64, count: u64) {
    log::info!(
        event = "audit", user = caller.name(), client = caller.address, action = "delete_prefix", subject:% = prefix,
        outcome = "ok", revision, count;
        "audit: {caller} deleted the prefix {prefix:?} at revision {revision}; keys: {count}"
    );
}

/// Logs a denied call. `target` has its first keys, because not every `reason` names the keys.
pub(super) fn log_denial(
    user: Option<&str>,
    client: RemoteAddr,
    method: impl Display,
    target: Option<&(Access, KeyspaceKind, Keys)>,
    reason: impl Display,
) {
    let Some(suppressed) = try_acquire_denial_line(user) else { return };
    let LoggedKeys { keyspace, key, suffix } = LoggedKeys::new(target);
    log::warn!(
        event = "audit", user, client, method:%, keyspace, key, outcome = "denied", error:% = reason, suppressed;
        "audit: {} was denied {method}{suffix}: {reason}{suppressed}",
        describe_client(user, client)
    );
}

fn try_acquire_denial_line(user: Option<&str>) -> Option<Suppressed> {
    let mut limits = DENIALS.lock();
    if limits.len() >= MAX_DENIED_USERS {
        limits.clear();
    }
    limits.entry(user.map(str::to_owned)).or_default().try_acquire()
}

/// Names a client in a log message.
pub(super) fn describe_client(user: Option<&str>, address: RemoteAddr) -> impl Display {
    fmt::from_fn(move |f| {
        match user {
            Some(name) => write!(f, "the user {name:?}")?,
            None => f.write_str("a client without a user")?,
        }
        address.map_or(Ok(()), |address| write!(f, " at {}", address.ip()))
    })
}

/// Logs a wrong password for the user `name`, or an invalid token if there is no name.
pub(super) fn log_failed_login(client: RemoteAddr, name: Option<&str>) {
    let Some(suppressed) = FAILED_LOGINS.try_acquire() else { return };
    // The login failed, so the name is unverified. Log it as `subject` instead of `user`.
    let subject = name.map(|name| format!("{name:.64}"));
    let (error, sent) = match &subject {
        Some(name) => ("wrong password", format!("a wrong password for {name:?}")),
        None => ("invalid token", "an invalid token".to_owned()),
    };
    log::warn!(
        event = "audit", client, action = "login", subject, outcome = "denied", error, suppressed;
        "audit: {} sent {sent}{suppressed}",
        describe_client(None, client)
    );
}
