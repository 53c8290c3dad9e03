//! Confirms a denial with the leader before a client sees it.
//!
//! ```text
//! client ──> leader     grant ann the prefix a/      acknowledged
//! client ──> follower   put a/k                      the follower has not applied the grant yet
//! ```
//!
//! Clients take a denial as final, so the node catches up with the leader and checks again. If it cannot catch up, the
//! client gets an error that it retries. All waiting requests share one read index, so a flood of denials is cheap.
//!
//! Each function takes the time that the request may wait, or `None` for a local read, which never waits for a leader.

use std::time::Duration;

use muster_listener::{Peer, RemoteAddr};
use muster_store::model::ReadError;
use tokio::time::Instant;

use super::AppState;
use super::gate::{Caller, Denial, PrivilegeLevel};
use super::login::Login;

/// Runs `check`, which checks the permissions of a caller from [`identify`]. If the caller lacks one, catches up and runs
/// it again.
pub(crate) async fn confirm<T>(
    app: &AppState,
    timeout: impl FnOnce() -> Option<Duration>,
    check: impl Fn() -> Result<T, Denial>,
) -> Result<T, Denial> {
    match check() {
        Err(Denial::Forbidden(_)) if let Some(timeout) = timeout() => {
            Box::pin(catch_up(app, timeout)).await?;
            check()
        }
        result => result,
    }
}

/// Authenticates a client. If the result lacks the privilege `level`, this node has caught up first.
pub(crate) async fn identify(
    app: &AppState,
    credentials: Option<&[u8]>,
    peer: Option<&Peer>,
    level: PrivilegeLevel,
    timeout: impl Fn() -> Option<Duration>,
) -> Result<Caller, Denial> {
    let gate = &app.gate;
    // Credentials suggest that authentication has just been enabled. If this node ignored them, the request would be
    // anonymous, and would be denied when it is applied.
    if credentials.is_some_and(|credentials| !credentials.is_empty())
        && !gate.is_auth_enabled()
        && app.keyspace.leader().is_some()
        && timeout().is_some()
    {
        Box::pin(gate.wait_briefly_for_user_changes()).await;
    }
    let changes = gate.user_change_count();
    let caller = gate.authenticate_client(credentials, peer).await?;
    // The client of an expired token must learn that it has to log in again, which also works without a leader.
    if gate.check_privilege(&caller, level).is_ok() || credentials.is_some_and(|it| gate.authenticator.is_expired(it)) {
        return Ok(caller);
    }
    let Some(timeout) = timeout() else { return Ok(caller) };
    let _permit = app.load_limits.acquire_unauthenticated_wait_permit(peer).map_err(|_| Denial::Overloaded)?;
    Box::pin(catch_up(app, timeout)).await?;
    if gate.user_change_count() == changes {
        return Ok(caller);
    }
    Box::pin(gate.authenticate_client(credentials, peer)).await
}

/// Like [`AuthGate::log_in`](super::gate::AuthGate::log_in), but catches up before it calls a password wrong.
pub(crate) async fn log_in(
    app: &AppState,
    client: RemoteAddr,
    name: &str,
    password: &str,
    timeout: Duration,
) -> Result<Option<Login>, Denial> {
    let changes = app.gate.user_change_count();
    let login = app.gate.log_in(client, name, password).await?;
    if login.is_some() || !app.gate.is_auth_enabled() {
        return Ok(login);
    }
    catch_up(app, timeout).await?;
    if app.gate.user_change_count() == changes { Ok(None) } else { app.gate.log_in(client, name, password).await }
}

/// Returns the size limit for a write by `caller`, which is `limit` unless the caller may access no key at all.
pub(crate) async fn write_size_limit(
    app: &AppState,
    caller: &Caller,
    limit: usize,
    timeout: Duration,
) -> Result<usize, Denial> {
    if app.gate.request_size_limit(caller, limit) == limit {
        return Ok(limit);
    }
    Box::pin(catch_up(app, timeout)).await?;
    Ok(app.gate.request_size_limit(caller, limit))
}

async fn catch_up(app: &AppState, timeout: Duration) -> Result<(), Denial> {
    app.keyspace.ensure_linearizable(Instant::now() + timeout).await.map_err(|error| match error {
        // The original reason names members, which this client may not be allowed to see.
        ReadError::NoLeader(_) | ReadError::TooStale(_) => Denial::Read(ReadError::NotReady(
            "this node's copy of the users would deny the request, but the node cannot catch up with a leader to \
             confirm that; check your credentials, or try another node"
                .to_owned(),
        )),
        error => error.into(),
    })
}
