//! The service `Auth`. It shows only the permissions for the log keyspace.

use std::time::Duration;

use bytes::Bytes;
use muster_api::users::{Access, ROOT, Space};
use muster_etcd_wire::messages::{
    AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, Done, Empty, NameRequest, PermissionType,
    RoleGetResponse, RoleRequest, RolesResponse, UsersResponse, {self as pb},
};
use muster_etcd_wire::{Method, Status};

use super::Call;
use super::range::keys;
use crate::api::gate::Level;
use crate::api::login;
use crate::model::Keys;
use crate::model::keys::Span;
use crate::model::users::{Permission, Secrets, UserChange};

/// A token lives for an hour, which leaves room for clocks that differ. After that it lives while it is used.
const TOKEN_TTL: Duration = Duration::from_secs(3_600);

/// `AuthStatus`.
pub(super) async fn status(call: &Call, _: Empty) -> Result<AuthStatusResponse, Status> {
    call.app.gate.catch_up().await;
    let users = call.app.gate.users();
    Ok(AuthStatusResponse { header: call.now(), enabled: users.enabled, auth_revision: users.changes + 1 })
}

/// `Authenticate`.
pub(super) async fn authenticate(call: &Call, request: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
    let gate = &call.app.gate;
    let login = gate.log_in(call.caller.address, &request.name, &request.password).await?;
    if !gate.is_enabled() {
        return Err(Status::AUTH_DISABLED);
    }
    let login = login.ok_or(Status::WRONG_PASSWORD)?;
    Ok(AuthenticateResponse { header: call.now(), token: call.app.gate.logins.token(&login, TOKEN_TTL, true) })
}

/// `UserGet`. Users may ask about themselves.
pub(super) async fn user(call: &Call, request: NameRequest) -> Result<RolesResponse, Status> {
    call.app.gate.catch_up().await;
    let is_own = call.caller.name() == Some(&request.name);
    call.app.gate.allow_call(&call.caller, if is_own { Level::User } else { Level::Root }, "UserGet")?;
    let roles = call.app.gate.users().users.get(&request.name).ok_or(Status::NO_USER)?.roles.iter().cloned().collect();
    Ok(RolesResponse { header: call.now(), roles })
}

/// `UserList`.
pub(super) async fn users(call: &Call, _: Empty) -> Result<UsersResponse, Status> {
    call.app.gate.catch_up().await;
    call.app.gate.allow(&call.caller, Level::Root)?;
    Ok(UsersResponse { header: call.now(), users: call.app.gate.users().users.keys().cloned().collect() })
}

/// `RoleGet`. Users may ask about their roles.
pub(super) async fn role(call: &Call, RoleRequest { role }: RoleRequest) -> Result<RoleGetResponse, Status> {
    call.app.gate.catch_up().await;
    let users = call.app.gate.users();
    let is_own =
        call.caller.name().and_then(|name| users.users.get(name)).is_some_and(|user| user.roles.contains(&role));
    call.app.gate.allow_call(&call.caller, if is_own { Level::User } else { Level::Root }, "RoleGet")?;
    let permissions = users.roles.get(&role).ok_or(Status::NO_ROLE)?.iter().filter(|given| given.space == Space::Kv);
    let everything = Permission { access: Access::ReadWrite, space: Space::Kv, keys: Keys::ALL };
    let perm = if role == ROOT { vec![message(&everything)] } else { permissions.map(message).collect() };
    Ok(RoleGetResponse { header: call.now(), perm })
}

/// `RoleList`.
pub(super) async fn roles(call: &Call, _: Empty) -> Result<RolesResponse, Status> {
    call.app.gate.catch_up().await;
    call.app.gate.allow(&call.caller, Level::Root)?;
    Ok(RolesResponse { header: call.now(), roles: call.app.gate.users().roles.keys().cloned().collect() })
}

/// All calls that change users or roles.
pub(super) async fn change(call: &Call, method: Method, request: Bytes) -> Result<Done, Status> {
    let codec = call.codec;
    let change = match method {
        Method::UserAdd => {
            let request: pb::UserAddRequest = codec.decode(request)?;
            let has_password = !request.options.is_some_and(|options| options.no_password);
            if request.name.is_empty() {
                return Err(Status::EMPTY_USER);
            }
            let secrets = match has_password {
                true => secrets(call, request.password, &request.hashed_password).await?,
                false => Secrets::new(None),
            };
            UserChange::AddUser(request.name, secrets)
        }
        Method::UserChangePassword => {
            let request: pb::UserChangePasswordRequest = codec.decode(request)?;
            UserChange::SetPassword(request.name, secrets(call, request.password, &request.hashed_password).await?)
        }
        Method::UserDelete => UserChange::DeleteUser(codec.decode::<NameRequest>(request)?.name),
        Method::UserGrantRole => {
            let pb::UserGrantRoleRequest { user, role } = codec.decode(request)?;
            UserChange::GrantRole(user, role)
        }
        Method::UserRevokeRole => {
            let pb::UserRevokeRoleRequest { name, role } = codec.decode(request)?;
            UserChange::RevokeRole(name, role)
        }
        Method::RoleAdd => match codec.decode::<NameRequest>(request)?.name {
            name if name.is_empty() => return Err(Status::EMPTY_ROLE),
            name => UserChange::AddRole(name),
        },
        Method::RoleDelete => UserChange::DeleteRole(codec.decode::<RoleRequest>(request)?.role),
        Method::RoleGrantPermission => {
            let pb::RoleGrantPermissionRequest { name, perm } = codec.decode(request)?;
            UserChange::Allow(name, permission(&perm.ok_or(Status::NO_PERMISSION_GIVEN)?)?)
        }
        Method::RoleRevokePermission => {
            let pb::RoleRevokePermissionRequest { role, key, range_end } = codec.decode(request)?;
            UserChange::Disallow(role, Space::Kv, permission(&pb::Permission { kind: 0, key, range_end })?.keys)
        }
        _ => UserChange::Enable(method == Method::AuthEnable),
    };
    call.app.gate.change(&call.caller, vec![change], call.timeout).await?;
    Ok(call.done())
}

/// Without a password or a hash, the user needs a certificate.
async fn secrets(call: &Call, password: String, hash: &str) -> Result<Secrets, Status> {
    Ok(Secrets::new(match (password.is_empty(), hash.is_empty()) {
        (_, false) => Some(login::given_hash(hash)?),
        (false, true) => Some(call.app.gate.logins.hash(password).await?),
        (true, true) => None,
    }))
}

/// Checks a permission.
pub(crate) fn permission(given: &pb::Permission) -> Result<Permission, Status> {
    let access = match given.kind {
        PermissionType::READ => Access::Read,
        PermissionType::WRITE => Access::Write,
        PermissionType::READWRITE => Access::ReadWrite,
        _ => return Err(Status::INVALID_AUTH_CHANGE),
    };
    // etcdctl up to 3.5 sends an empty key for the empty prefix.
    let key = if given.key.is_empty() && !given.range_end.is_empty() { &Bytes::from_static(&[0]) } else { &given.key };
    Ok(Permission {
        access,
        space: Space::Kv,
        keys: keys(key, &given.range_end).map_err(|_| Status::INVALID_AUTH_CHANGE)?,
    })
}

fn message(permission: &Permission) -> pb::Permission {
    let kind = match permission.access {
        Access::Read => PermissionType::READ,
        Access::Write => PermissionType::WRITE,
        Access::ReadWrite => PermissionType::READWRITE,
    };
    let Span { start: key, end } = Span::of(&permission.keys);
    let range_end =
        if let Keys::One(_) = permission.keys { Bytes::new() } else { end.unwrap_or(Bytes::from_static(&[0])) };
    pb::Permission { kind, key, range_end }
}
