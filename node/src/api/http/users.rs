//! `/users` and `/login`.

use std::time::Duration;

use actix_web::web::Payload;
use actix_web::{HttpRequest, HttpResponse};
use muster_api::quantity::Span;
use muster_api::users::{
    Change, ROOT, Scope, Token, TokenRequest, {self as json},
};
use muster_api::{ErrorCode, Key};
use serde::Serialize;

use super::error::ApiError;
#[cfg(test)]
use super::openapi::{params, responses::*};
use super::query::{self, Query};
use super::{answer, body, caller};
use crate::api::gate::Level;
use crate::api::{AppState, security};
use crate::model::Keys;
use crate::model::Rights;
use crate::model::users::{Permission, Secrets, UserChange, fingerprint};

const DEFAULT_TTL: Duration = Duration::from_secs(12 * 3_600);
const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3_600);
/// 16 KiB hold a permission with two of the longest keys, however they are escaped.
const MAX_CHANGE: usize = 16 << 10;

/// Answer to `POST /users`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct UsersChanged {
    /// Whether requests need a user.
    enabled: bool,
}

/// List users and roles.
///
/// Without the role `root`, the answer has only the asking user and that user's roles.
#[cfg_attr(test, utoipa::path(
    method(get, head), path = "/users", tag = "users", operation_id = "users",
    responses(
        (status = 200, body = muster_api::users::Users, description = "The users and roles."),
        BadRequest, Overloaded,
    ),
))]
pub(super) async fn get(app: &AppState, request: &HttpRequest) -> Result<HttpResponse, ApiError> {
    Query::none(request)?;
    security::require_users(app).await;
    app.gate.catch_up().await;
    let caller = caller(request);
    let all = app.gate.users();
    let rights = caller.rights(&all)?;
    let users = all.users.iter().filter(|(name, _)| rights == Rights::All || rights == Rights::OfUser(name));
    let is_shown = |role: &String| rights == Rights::All || users.clone().any(|(_, user)| user.roles.contains(role));
    let roles = all.roles.iter().filter(|(name, _)| is_shown(name));
    Ok(answer::ok(&json::Users {
        enabled: all.enabled,
        roles: roles.map(|(name, given)| (name.clone(), given.iter().map(Permission::to_json).collect())).collect(),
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
pub(super) async fn post(app: &AppState, request: &HttpRequest, payload: Payload) -> Result<HttpResponse, ApiError> {
    let timeout = Query::only_timeout(request)?;
    let caller = caller(request);
    let (change, _share) = body::json(app, request, payload, MAX_CHANGE).await?;
    security::require_users(app).await;
    app.gate.catch_up().await;
    app.gate.allow(&caller, Level::Root)?;
    let secrets = async |password: Option<String>| match password {
        Some(password) => app.gate.logins.hash(password).await.map(|hash| Secrets::new(Some(hash))),
        None => Ok(Secrets::new(None)),
    };
    let changes = match change {
        Change::AddUser { user, .. } if user.contains(':') => {
            return Err(ApiError::bad_request(
                "the name of a user cannot have a colon, which ends it in `Authorization: Basic`",
            ));
        }
        Change::AddUser { user, password } if app.gate.users().users.is_empty() && !app.gate.has_secret() => {
            if user != ROOT {
                return Err(ApiError::new(
                    ErrorCode::Conflict,
                    "the first user must be `root`, because requests need a user from then on",
                ));
            }
            if password.is_none() && caller.name() != Some(ROOT) {
                let why =
                    "`root` without a password needs a client certificate with that name; send this request with it";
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
        Change::LogOut { user } => {
            app.keyspace.require_3_8()?;
            vec![UserChange::LogOut(user, Secrets::new(None))]
        }
        Change::GrantRole { user, role } => vec![UserChange::GrantRole(user, role)],
        Change::RevokeRole { user, role } => vec![UserChange::RevokeRole(user, role)],
        Change::AddRole { role } => vec![UserChange::AddRole(role)],
        Change::DeleteRole { role } => vec![UserChange::DeleteRole(role)],
        Change::Allow { role, permission: json::Permission { access, keys: scope, keyspace } } => {
            vec![UserChange::Allow(role, Permission { access, space: keyspace, keys: keys(scope)? })]
        }
        Change::Disallow { role, keys: scope, keyspace } => vec![UserChange::Disallow(role, keyspace, keys(scope)?)],
        Change::Enable(enabled) => vec![UserChange::Enable(enabled)],
    };
    app.gate.change(&caller, changes, timeout).await?;
    Ok(answer::ok(&UsersChanged { enabled: app.gate.is_enabled() }))
}

/// Exchange a password for a token.
///
/// The request needs `Authorization: Basic`.
#[cfg_attr(test, utoipa::path(
    post, path = "/login", tag = "users", operation_id = "login",
    request_body = TokenRequest,
    responses((status = 200, body = Token, description = "The token."), BadRequest, Conflict),
))]
pub(super) async fn login(app: &AppState, request: &HttpRequest, payload: Payload) -> Result<HttpResponse, ApiError> {
    Query::only_timeout(request)?;
    let (TokenRequest { ttl }, _share) = body::json(app, request, payload, body::SHORT).await?;
    let ttl = ttl.unwrap_or(Span(DEFAULT_TTL));
    if !(Duration::from_secs(1)..=MAX_TTL).contains(&ttl.0) {
        return Err(ApiError::bad_request(format!("invalid `ttl` {ttl}: it must be 1s to {}", Span(MAX_TTL))));
    }
    match caller(request).with_password() {
        Some(login) => Ok(answer::ok(&Token { token: app.gate.logins.token(login, ttl.0, false), ttl })),
        // A stolen token must not be able to renew itself.
        None if app.gate.is_enabled() => {
            Err(ApiError::new(ErrorCode::Forbidden, "a login needs a name and a password"))
        }
        None => Err(ApiError::new(ErrorCode::Conflict, "this cluster needs no user, so there are no tokens")),
    }
}

fn keys(scope: Scope) -> Result<Keys, ApiError> {
    let bound = |name, key| query::bound(name, key).map(Into::into);
    Ok(match scope {
        Scope::Key(key) => Keys::One(Key::new(key)?.into()),
        Scope::Prefix(prefix) => Keys::Prefix(bound("prefix", prefix)?),
        Scope::Range { start, end } => {
            Keys::Range { start: bound("start", start)?, end: end.map(|end| bound("end", end)).transpose()? }
        }
    })
}
