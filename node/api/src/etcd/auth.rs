//! etcd's `Auth` service. It exposes only the permissions for the Raft-replicated keyspace, not those for the ring.

use std::time::Duration;

use bytes::Bytes;
use muster_api::users::{Access, KeyspaceKind, OPERATOR, ROOT};
use muster_etcd_wire::messages::{
    AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, Done, Empty, NameRequest, PermissionType,
    RoleGetResponse, RoleRequest, RolesResponse, UsersResponse, {self as pb},
};
use muster_etcd_wire::{Method, Status};
use muster_server::service::etcd::parse_permission;
use muster_store::model::Keys;
use muster_store::model::auth::roles::Permission;
use muster_store::model::auth::users::{Secrets, UserChange};
use muster_store::model::kv::keys::Span;
use tokio::time::Instant;

use super::Call;
use super::error::to_status;
use crate::gate::PrivilegeLevel;
use crate::{denials, login};

/// The minimum lifetime of an auth token. After this time, the token stays valid as long as the client keeps using it.
/// An hour leaves room for clock skew between nodes.
const TOKEN_TTL: Duration = Duration::from_secs(3_600);

/// Handles `AuthStatus`.
pub(super) async fn handle_auth_status(call: &Call, _: Empty) -> Result<AuthStatusResponse, Status> {
    call.app.gate.wait_briefly_for_user_changes().await;
    let users = call.app.gate.users();
    Ok(AuthStatusResponse { header: call.current_header(), enabled: users.enabled, auth_revision: users.changes + 1 })
}

/// Handles `Authenticate`.
pub(super) async fn authenticate(call: &Call, request: AuthenticateRequest) -> Result<AuthenticateResponse, Status> {
    let gate = &call.app.gate;
    let login = denials::log_in(&call.app, call.caller.address, &request.name, &request.password, call.timeout).await?;
    if !gate.is_auth_enabled() {
        return Err(Status::AUTH_DISABLED);
    }
    let login = login.ok_or(Status::WRONG_PASSWORD)?;
    Ok(AuthenticateResponse {
        header: call.current_header(),
        token: call.app.gate.authenticator.issue_token(&login, TOKEN_TTL, true),
    })
}

/// Handles `UserGet`. An ordinary user may query only their own account.
pub(super) async fn get_user(call: &Call, request: NameRequest) -> Result<RolesResponse, Status> {
    call.app.keyspace.ensure_linearizable(Instant::now() + call.timeout).await.map_err(to_status)?;
    let is_own = call.caller.name() == Some(&request.name);
    call.app.gate.check_privilege_and_audit(
        &call.caller,
        if is_own { PrivilegeLevel::User } else { PrivilegeLevel::Operator },
    )?;
    let roles = call.app.gate.users().users.get(&request.name).ok_or(Status::NO_USER)?.roles.iter().cloned().collect();
    Ok(RolesResponse { header: call.current_header(), roles })
}

/// Handles `UserList`.
pub(super) async fn list_users(call: &Call, _: Empty) -> Result<UsersResponse, Status> {
    call.app.gate.wait_briefly_for_user_changes().await;
    call.app.gate.check_privilege(&call.caller, PrivilegeLevel::Operator)?;
    Ok(UsersResponse { header: call.current_header(), users: call.app.gate.users().users.keys().cloned().collect() })
}

/// Handles `RoleGet`. An ordinary user may query only the roles that they have.
pub(super) async fn get_role(call: &Call, RoleRequest { role }: RoleRequest) -> Result<RoleGetResponse, Status> {
    call.app.keyspace.ensure_linearizable(Instant::now() + call.timeout).await.map_err(to_status)?;
    let users = call.app.gate.users();
    let is_own =
        call.caller.name().and_then(|name| users.users.get(name)).is_some_and(|user| user.roles.contains(&role));
    call.app.gate.check_privilege_and_audit(
        &call.caller,
        if is_own { PrivilegeLevel::User } else { PrivilegeLevel::Operator },
    )?;
    if role == OPERATOR && users.has_operator() {
        return Ok(RoleGetResponse { header: call.current_header(), perm: Vec::new() });
    }
    let permissions = users
        .roles
        .get(&role)
        .ok_or(Status::NO_ROLE)?
        .permissions()
        .iter()
        .filter(|given| given.space == KeyspaceKind::Kv);
    let everything = Permission { access: Access::ReadWrite, space: KeyspaceKind::Kv, keys: Keys::ALL };
    let perm = if role == ROOT {
        vec![permission_to_proto(&everything)]
    } else {
        permissions.map(permission_to_proto).collect()
    };
    Ok(RoleGetResponse { header: call.current_header(), perm })
}

/// Handles `RoleList`.
pub(super) async fn list_roles(call: &Call, _: Empty) -> Result<RolesResponse, Status> {
    call.app.gate.wait_briefly_for_user_changes().await;
    call.app.gate.check_privilege(&call.caller, PrivilegeLevel::Operator)?;
    Ok(RolesResponse { header: call.current_header(), roles: call.app.gate.users().roles.keys().cloned().collect() })
}

/// Handles all calls that change users or roles.
pub(super) async fn change_users_or_roles(call: &Call, method: Method, request: Bytes) -> Result<Done, Status> {
    let codec = call.codec;
    let change = match method {
        Method::UserAdd => {
            let request: pb::UserAddRequest = codec.decode(request)?;
            let has_password = !request.options.is_some_and(|options| options.no_password);
            if request.name.is_empty() {
                return Err(Status::EMPTY_USER);
            }
            let secrets = if has_password {
                build_user_secrets(call, request.password, &request.hashed_password).await?
            } else {
                Secrets::new(None)
            };
            UserChange::AddUser(request.name, secrets)
        }
        Method::UserChangePassword => {
            let request: pb::UserChangePasswordRequest = codec.decode(request)?;
            UserChange::SetPassword(
                request.name,
                build_user_secrets(call, request.password, &request.hashed_password).await?,
            )
        }
        Method::UserDelete => UserChange::DeleteUser(codec.decode::<NameRequest>(request)?.name),
        Method::UserGrantRole => {
            let pb::UserGrantRoleRequest { user, role } = codec.decode(request)?;
            call.app.gate.users().change_to_grant(user, role)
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
            UserChange::Allow(name, parse_permission(&perm.ok_or(Status::NO_PERMISSION_GIVEN)?)?)
        }
        Method::RoleRevokePermission => {
            let pb::RoleRevokePermissionRequest { role, key, range_end } = codec.decode(request)?;
            UserChange::Disallow(
                role,
                KeyspaceKind::Kv,
                parse_permission(&pb::Permission { kind: 0, key, range_end })?.keys,
            )
        }
        _ => UserChange::Enable(method == Method::AuthEnable),
    };
    crate::security::change_users(&call.app, &call.caller, vec![change], call.timeout).await.map_err(to_status)?;
    Ok(call.header_only_response())
}

/// Builds a user's stored credentials from a plain password or a precomputed hash. A user with neither can only log in
/// with a certificate.
async fn build_user_secrets(call: &Call, password: String, hash: &str) -> Result<Secrets, Status> {
    Ok(Secrets::new(match (password.is_empty(), hash.is_empty()) {
        (_, false) => Some(login::parse_password_hash(hash)?),
        (false, true) => Some(call.app.gate.authenticator.hash_password(call.caller.address, password).await?),
        (true, true) => None,
    }))
}

fn permission_to_proto(permission: &Permission) -> pb::Permission {
    let kind = match permission.access {
        Access::Read => PermissionType::READ,
        Access::Write => PermissionType::WRITE,
        Access::ReadWrite => PermissionType::READWRITE,
    };
    let Span { start: key, end } = Span::from_keys(&permission.keys);
    let range_end =
        if let Keys::One(_) = permission.keys { Bytes::new() } else { end.unwrap_or(Bytes::from_static(&[0])) };
    pb::Permission { kind, key, range_end }
}
