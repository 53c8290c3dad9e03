//! Reports this node's security settings, and decides when authentication must or may be enabled.

use std::net::SocketAddr;
use std::sync::Weak;
use std::time::{Duration, UNIX_EPOCH};

use muster_api::cluster::{ProfileReport, ProfileUse, Security};
use muster_api::users::{OPERATOR, ROOT, Scope};
use muster_common::tasks::join_all;
use muster_doctor::views::{NodeView, current_members};
use muster_listener::{ProfilesInUse, Tls};
use muster_server::admin::AdminError;
use muster_server::admin::inspector::InspectRequest;
use muster_server::members::peer_filter::USERS_ADVICE;
use muster_store::model::Author;
use muster_store::model::auth::users::{Secrets, UserChange};

use super::AppState;
use super::gate::Caller;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Enables authentication whenever `--secret` requires it, until the server stops. Clients are rejected until that
/// change has been applied.
pub(super) async fn keep_auth_enabled(app: Weak<AppState>) {
    while let Some(app) = app.upgrade().filter(|app| app.gate.has_secret()) {
        if app.keyspace.leader().is_some() {
            enable_auth_if_required(&app).await;
        }
        let mut users = app.keyspace.subscribe_users();
        drop(app);
        tokio::time::sleep(POLL_INTERVAL).await;
        let _: Result<_, _> = users.wait_for(|users| !users.enabled).await;
    }
}

/// Enables authentication if the secret requires it, and creates the user `root` without a password if necessary.
pub(super) async fn enable_auth_if_required(app: &AppState) {
    if !app.gate.is_waiting_to_enable_auth() {
        return;
    }
    let root = || ROOT.to_owned();
    let mut changes = vec![UserChange::GrantRole(root(), root()), UserChange::Enable(true)];
    if !app.gate.users().users.contains_key(ROOT) {
        changes.insert(0, UserChange::AddUser(root(), Secrets::new(None)));
    }
    // A failure can be ignored: either another node has made the same change, or the next call retries it.
    if app.keyspace.change_users(changes, &Author::Node, TIMEOUT).await.is_ok() {
        log::info!(
            event = "audit", action = "enable_auth", outcome = "ok";
            "audit: enabled authentication because this node has --secret"
        );
    }
}

/// Changes users or roles for a caller who is authorized to do so.
pub(super) async fn change_users(
    app: &AppState,
    caller: &Caller,
    changes: Vec<UserChange>,
    timeout: Duration,
) -> Result<(), AdminError> {
    if changes.contains(&UserChange::Enable(true)) && !app.gate.is_auth_enabled() {
        check_members_trust_each_other(app).await?;
    }
    for change in &changes {
        if let UserChange::Allow(role, permission) = change
            && let Scope::Key(key) | Scope::Prefix(key) = permission.to_api_permission().keys
            && key.as_bytes().ends_with(b"*")
        {
            log::warn!(
                "{:.600}: the * is an ordinary character, not a wildcard",
                format!("granting {key:?} to the role {role:?}")
            );
        }
    }
    Ok(app.gate.change_users(caller, changes, timeout).await?)
}

/// Fails if a node would no longer trust the address of a member once authentication is enabled. That depends on each
/// node's flags, so the applier cannot decide it. A member that cannot be asked might not start again.
async fn check_members_trust_each_other(app: &AppState) -> Result<(), AdminError> {
    let check = |name: &str, security: Security| match security.untrusted_members.join(" and ") {
        none if none.is_empty() => Ok(()),
        members => Err(AdminError::Conflict(format!(
            "cannot enable authentication: a node with users and no secret trusts no network, so {name} would be cut \
             off from {members}; nothing was changed. {USERS_ADVICE}"
        ))),
    };
    check("this node", app.reporter.peer_security())?;
    let members = app.reporter.members().members;
    let is_remote = |peer: &str| peer.parse::<SocketAddr>().is_ok_and(|at| !at.ip().to_canonical().is_loopback());
    if !current_members(&members).any(|member| is_remote(&member.peer)) {
        return Ok(());
    }
    // Right after a start, the list of members lacks the voters that are down.
    let mut others = app.reporter.voter_names();
    others.extend(current_members(&members).filter(|it| it.role.is_some()).map(|it| (it.id, it.name.clone())));
    others.remove(&app.identity.node_id());
    let asked = others.into_iter().map(async |(id, name)| {
        let view = app.inspector.query_node::<NodeView>(id, InspectRequest::View {}).await;
        let status = view.map_err(|error| error.to_string()).and_then(|view| view.status).map_err(|why| {
            AdminError::Conflict(format!(
                "cannot enable authentication: failed to ask {name} which networks it allows ({why}); nothing was \
                 changed. Start or retire that node, and try again"
            ))
        });
        check(&name, status?.security)
    });
    join_all(asked).await.into_iter().collect()
}

/// Returns the `security` section of `/cluster/status`.
pub(super) fn security_status(app: &AppState) -> Security {
    let peers = app.reporter.peer_security();
    let tls = app.gate.tls.as_ref();
    let expiry = tls.and_then(Tls::certificate_expiry).and_then(|expiry| expiry.duration_since(UNIX_EPOCH).ok());
    Security {
        authenticates: app.gate.is_auth_enabled()
            || app.gate.is_waiting_to_enable_auth()
            || tls.is_some_and(Tls::requires_client_certificate),
        encrypts_clients: tls.is_some_and(Tls::is_required),
        encrypts_peers: peers.encrypts_peers,
        secrets: peers.secrets,
        untrusted_members: peers.untrusted_members,
        reload_error: peers.reload_error.or_else(|| tls?.reload_error().map(|error| error.to_string())),
        certificate_seconds_left: expiry
            .map(|expiry| expiry.as_secs() as i64 - app.keyspace.clock().now().as_secs() as i64),
        defines_operator_role: app.gate.users().roles.contains_key(OPERATOR),
        profiles: tls.and_then(Tls::profiles_in_use).map(|in_use| report_valid_profiles(app, in_use)),
    }
}

/// Leaves out the profiles that are revoked or expired, because a rotation cannot cut them off.
fn report_valid_profiles(app: &AppState, ProfilesInUse { is_complete, mut profiles }: ProfilesInUse) -> ProfileReport {
    let (users, now) = (app.gate.users(), app.keyspace.clock().now());
    profiles.retain(|profile| users.fingerprint(&profile.user) == Some(profile.generation) && now < profile.expires_at);
    let uses = profiles.into_iter().map(|profile| ProfileUse {
        user: profile.user,
        old: profile.is_old,
        open: profile.open,
        latest_age_ms: profile.latest.elapsed().as_millis() as u64,
    });
    ProfileReport { complete: is_complete, uses: uses.collect() }
}
