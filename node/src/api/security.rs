//! How this node is secured. With a secret, it also turns authentication on.

use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};

use muster_api::cluster::Security;
use muster_api::users::ROOT;
use muster_listener::Tls;
use tokio::sync::watch;

use super::AppState;
use crate::members::member_list::NodeMetadata;
use crate::model::Author;
use crate::model::users::{Secrets, UserChange, Users};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until the server has stopped. The gate refuses clients until this has taken effect.
pub(super) async fn keep_users_required(app: Weak<AppState>) {
    while let Some(app) = app.upgrade().filter(|app| app.gate.has_secret()) {
        if app.keyspace.leader().is_some() {
            require_users(&app).await;
        }
        drop(app);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Tells joining nodes through gossip whether the cluster has users. Runs until the node has stopped.
pub(super) async fn announce_users(mut users: watch::Receiver<Arc<Users>>, metadata: watch::Sender<NodeMetadata>) {
    users.mark_changed();
    while users.changed().await.is_ok() {
        let has_users = users.borrow().enabled;
        metadata.send_if_modified(|metadata| std::mem::replace(&mut metadata.has_users, has_users) != has_users);
    }
}

/// Turns authentication on if the secret demands that. A new user `root` has no password.
pub(super) async fn require_users(app: &AppState) {
    if !app.gate.awaits_users() {
        return;
    }
    let root = || ROOT.to_owned();
    let mut changes = vec![UserChange::GrantRole(root(), root()), UserChange::Enable(true)];
    if !app.gate.users().users.contains_key(ROOT) {
        changes.insert(0, UserChange::AddUser(root(), Secrets::new(None)));
    }
    // Another node may have come first. Otherwise the next turn tries again.
    if app.keyspace.change_users(changes, &Author::Node, TIMEOUT).await.is_ok() {
        log::info!("audit: every request needs a user from now on, because this node has --secret");
    }
}

/// The part of `/cluster/status`.
pub(super) fn status(app: &AppState) -> Security {
    let tls = app.gate.tls.as_ref();
    let keys = app.admin.gossip.keys();
    let expiry = tls.and_then(Tls::expiry).and_then(|expiry| expiry.duration_since(UNIX_EPOCH).ok());
    Security {
        authenticates: app.gate.is_enabled() || app.gate.awaits_users() || tls.is_some_and(Tls::needs_certificate),
        encrypts_clients: tls.is_some_and(Tls::is_required),
        encrypts_peers: !keys.takes_plain(),
        secrets: keys.entries().iter().filter(|_| app.gate.has_secret()).map(|key| key.name().to_string()).collect(),
        certificate_seconds_left: expiry
            .map(|expiry| expiry.as_secs() as i64 - app.keyspace.clock().now().as_secs() as i64),
    }
}
