//! `/users` and `/login`.

use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::key::MAX_STORED_KEY;
use muster_api::quantity::Span;
use muster_api::users::{
    Change, PasswordChange, ROOT, Scope, Token, TokenRequest, {self as json},
};
use muster_api::{ErrorCode, Key};
use muster_store::model::Keys;
use muster_store::model::auth::roles::Permission;
use muster_store::model::auth::users::{Secrets, UserChange, fingerprint};
use serde::Serialize;

use crate::AppState;
use crate::gate::PrivilegeLevel;
use crate::http::error::ApiError;
#[cfg(test)]
use crate::http::openapi::{params, responses::*};
use crate::http::query::{self, Query};
use crate::http::{body, caller, response};
use crate::{denials, security};

const DEFAULT_TTL: Duration = Duration::from_secs(12 * 3_600);
const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3_600);
/// The body size limit for `POST /users`. It is enough for a permission with two maximum-length keys, however they are
/// escaped.
const MAX_CHANGE_BYTES: usize = 13 * MAX_STORED_KEY;

/// The response to `POST /users`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UsersChanged {
    /// Whether requests need a user.
    enabled: bool,
}

/// List users and roles.
///
/// Without the role `root` or `operator`, the response contains only the caller and the caller's roles.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/users", tag = "users", operation_id = "users",
    responses(
        (status = 200, body = muster_api::users::Users, description = "The users and roles."),
        BadRequest, Overloaded,
    ),
))]
pub(super) async fn list_users_and_roles(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::require_empty(request)?;
    security::enable_auth_if_required(app).await;
    app.gate.wait_briefly_for_user_changes().await;
    let caller = caller(request);
    let all = app.gate.users();
    let only = caller.unprivileged_name(&all)?;
    let users = all.users.iter().filter(|(name, _)| only.is_none_or(|only| only == *name));
    let is_shown = |role: &String| only.is_none() || users.clone().any(|(_, user)| user.roles.contains(role));
    let roles = all.roles.iter().filter(|(name, _)| is_shown(name));
    Ok(response::ok_json(&json::Users {
        enabled: all.enabled,
        roles: roles
            .map(|(name, given)| {
                (name.clone(), given.permissions().iter().map(Permission::to_api_permission).collect())
            })
            .collect(),
        users: users
            .map(|(name, user)| {
                let generation = format!("{:016x}", fingerprint(&user.secrets.signer));
                (
                    name.clone(),
                    json::User { roles: user.roles.clone(), has_password: user.secrets.hash.is_some(), generation },
                )
            })
            .collect(),
    }))
}

/// Change a user or a role.
#[cfg_attr(test, utoipa::path(
    post, path = "/users", tag = "users", operation_id = "changeUsers",
    params(params::Timeout),
    request_body = Change,
    responses(
        (status = 200, body = UsersChanged, description = "Changed."),
        BadRequest, NotFound, Conflict, Unavailable, Timeout,
    ),
))]
pub(super) async fn change_users_or_roles(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let timeout = Query::parse_timeout_only(request)?;
    let caller = caller(request);
    let (change, _share) = body::read_json(app, request, payload, MAX_CHANGE_BYTES).await?;
    security::enable_auth_if_required(app).await;
    app.gate.wait_briefly_for_user_changes().await;
    app.gate.check_privilege(&caller, PrivilegeLevel::Root)?;
    let secrets = async |password: Option<String>| match password {
        Some(password) => {
            app.gate.authenticator.hash_password(caller.address, password).await.map(|hash| Secrets::new(Some(hash)))
        }
        None => Ok(Secrets::new(None)),
    };
    let changes = match change {
        Change::AddUser { user, .. } if user.contains(':') => {
            return Err(ApiError::bad_request(
                "a user name cannot contain a colon, which is the separator in `Authorization: Basic`",
            ));
        }
        Change::AddUser { user, password } if app.gate.users().users.is_empty() && !app.gate.has_secret() => {
            if user != ROOT {
                return Err(ApiError::new(
                    ErrorCode::Conflict,
                    "the first user must be `root`, because adding it enables authentication",
                ));
            }
            if password.is_none() && caller.name() != Some(ROOT) {
                let why = "to create `root` without a password, send this request with a client certificate for `root`";
                return Err(ApiError::new(ErrorCode::Conflict, why));
            }
            vec![
                UserChange::AddUser(user.clone(), secrets(password).await?),
                UserChange::GrantRole(user, ROOT.to_owned()),
                UserChange::Enable(true),
            ]
        }
        Change::AddUser { user, password } => vec![UserChange::AddUser(user, secrets(password).await?)],
        Change::DeleteUser { user } => vec![UserChange::DeleteUser(user)],
        Change::SetPassword { user, password } => vec![UserChange::SetPassword(user, secrets(Some(password)).await?)],
        Change::LogOut { user } => vec![UserChange::LogOut(user, Secrets::new(None))],
        Change::GrantRole { user, role } => vec![app.gate.users().change_to_grant(user, role)],
        Change::RevokeRole { user, role } => vec![UserChange::RevokeRole(user, role)],
        Change::AddRole { role } => vec![UserChange::AddRole(role)],
        Change::DeleteRole { role } => vec![UserChange::DeleteRole(role)],
        Change::Allow { role, permission: json::Permission { access, keys: scope, keyspace } } => {
            vec![UserChange::Allow(role, Permission { access, space: keyspace, keys: scope_to_keys(scope)? })]
        }
        Change::Disallow { role, keys: scope, keyspace } => {
            vec![UserChange::Disallow(role, keyspace, scope_to_keys(scope)?)]
        }
        Change::Enable(enabled) => vec![UserChange::Enable(enabled)],
    };
    security::change_users(app, &caller, changes, timeout).await?;
    Ok(response::ok_json(&UsersChanged { enabled: app.gate.is_auth_enabled() }))
}

/// Change your own password.
///
/// This revokes all of your profiles and tokens. A wrong `current_password` gets 403, and counts as a failed login.
#[cfg_attr(test, utoipa::path(
    post, path = "/password", tag = "users", operation_id = "changePassword",
    params(params::Timeout),
    request_body = PasswordChange,
    responses(
        (status = 200, body = UsersChanged, description = "Changed."),
        BadRequest, Conflict, Overloaded, Unavailable, Timeout,
    ),
))]
pub(super) async fn change_own_password(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    let timeout = Query::parse_timeout_only(request)?;
    let (PasswordChange { current_password, password }, _share) =
        body::read_json(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    let caller = caller(request);
    let Some(name) = caller.name().filter(|_| app.gate.is_auth_enabled()) else {
        return Err(ApiError::new(ErrorCode::Conflict, "you have no password to change: authentication is disabled"));
    };
    // Otherwise, a stolen token or profile could be turned into a password.
    let Some(login) = denials::log_in(app, caller.address, name, &current_password, timeout).await? else {
        return Err(ApiError::new(ErrorCode::Forbidden, "the current password is wrong; nothing was changed"));
    };
    app.gate.change_own_password(&caller, &login, password, timeout).await??;
    Ok(response::ok_json(&UsersChanged { enabled: true }))
}

/// Exchange a password for a token.
///
/// The request needs `Authorization: Basic`.
#[cfg_attr(test, utoipa::path(
    post, path = "/login", tag = "users", operation_id = "login",
    request_body = TokenRequest,
    responses((status = 200, body = Token, description = "The token."), BadRequest, Conflict),
))]
pub(super) async fn handle_login(
    app: &AppState,
    request: &HttpRequest,
    payload: Payload,
) -> Result<HttpResponse, ApiError> {
    Query::parse_timeout_only(request)?;
    let (TokenRequest { ttl }, _share) = body::read_json(app, request, payload, body::MAX_SMALL_JSON_BYTES).await?;
    let ttl = ttl.unwrap_or(Span(DEFAULT_TTL));
    if !(Duration::from_secs(1)..=MAX_TTL).contains(&ttl.0) {
        return Err(ApiError::bad_request(format!("invalid `ttl` {ttl}: it must be 1s to {}", Span(MAX_TTL))));
    }
    match caller(request).password_login() {
        Some(login) => {
            Ok(response::ok_json(&Token { token: app.gate.authenticator.issue_token(login, ttl.0, false), ttl }))
        }
        // Require a password to get a token. Otherwise a stolen token could be renewed forever.
        None if app.gate.is_auth_enabled() => Err(ApiError::new(
            ErrorCode::Forbidden,
            "login requires a user name and password, not a token or certificate",
        )),
        None => Err(ApiError::new(ErrorCode::Conflict, "cannot issue a token: authentication is disabled")),
    }
}

fn scope_to_keys(scope: Scope) -> Result<Keys, ApiError> {
    let bound = |name, key| query::validate_key_bound(name, key).map(Into::into);
    Ok(match scope {
        Scope::Key(key) => Keys::One(Key::stored(key)?.into()),
        Scope::Prefix(prefix) => Keys::Prefix(bound("prefix", prefix)?),
        Scope::Range { start, end } => {
            Keys::Range { start: bound("start", start)?, end: end.map(|end| bound("end", end)).transpose()? }
        }
    })
}
