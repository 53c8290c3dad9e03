//! Users, roles and tokens.

use std::time::Duration;

use reqwest::Method;

use super::cluster::Admin;
#[cfg(doc)]
use crate::api::ErrorCode;
use crate::api::users::{Change, Identity, PasswordChange, Token, TokenRequest, Users};
use crate::http::client::Client;
use crate::http::credentials::Login;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::Request;

impl Admin<'_> {
    /// Returns the users and roles. Without the role `root` or `operator`, it returns only this client's user and that user's roles.
    ///
    /// # Errors
    /// Only the [common errors](Error#common-errors).
    pub async fn users(self) -> Result<Users, Error> {
        self.client.get_json("/users").await
    }

    /// Changes a user or a role. It needs the role `root`, and is not repeated after an unknown outcome.
    ///
    /// # Errors
    /// - [`ErrorCode::NotFound`] if the user, the role or the permission to remove does not exist.
    /// - [`ErrorCode::BadRequest`] for an invalid name or password, or an empty range of keys.
    /// - [`ErrorCode::Conflict`] if the user or role already exists, or the change would leave the cluster without a
    ///   `root` user.
    /// - [`ErrorCode::UpgradePending`] for a grant of the built-in role `operator` before the upgrade to 6.0 is finalized.
    /// - [`ErrorCode::Forbidden`] without the role `root`, and the [common errors](Error#common-errors).
    pub async fn change_users(self, change: &Change) -> Result<(), Error> {
        self.client.post_admin_request("/users".to_owned(), change).await
    }
}

impl Client {
    /// Makes this client and its clones use another token from now on, also for their locks, leases and watches. Call it
    /// before the old token expires: they then continue without a gap, and otherwise fail with
    /// [`ErrorCode::Unauthenticated`].
    ///
    /// # Errors
    /// [`Error::Invalid`] if the token has characters that no token has.
    pub fn set_token(&self, token: impl Into<String>) -> Result<(), Error> {
        self.shared.transport.set_login(&Login::Token(token.into()))
    }

    /// Returns this client's user, and what that user may do.
    ///
    /// # Errors
    /// [`ErrorCode::NotFound`] from a node of release 5.0, and the [common errors](Error#common-errors).
    pub async fn identity(&self) -> Result<Identity, Error> {
        self.get_json("/whoami").await
    }

    /// Changes the password of this client's own user. That revokes all of the user's profiles and tokens, so build a
    /// new client afterwards. The call is not repeated after an unknown outcome.
    ///
    /// # Errors
    /// - [`ErrorCode::Forbidden`] if `current` is wrong.
    /// - [`ErrorCode::BadRequest`] unless `new` has 1 to 72 bytes.
    /// - [`ErrorCode::Conflict`] if authentication is disabled.
    /// - [`ErrorCode::UpgradePending`] before the upgrade to 6.0 is finalized, and the [common errors](Error#common-errors).
    pub async fn change_password(&self, current: impl Into<String>, new: impl Into<String>) -> Result<(), Error> {
        self.post_admin_request("/password".to_owned(), &PasswordChange::new(current.into(), new.into())).await
    }

    /// Exchanges this client's password for a token that is valid for `ttl`; `None`: for 12 hours.
    ///
    /// # Errors
    /// - [`ErrorCode::BadRequest`] unless `ttl` is between one second and 365 days.
    /// - [`ErrorCode::Forbidden`] if this client has no password.
    /// - [`ErrorCode::Conflict`] if authentication is disabled.
    /// - The [common errors](Error#common-errors).
    pub async fn login(&self, ttl: Option<Duration>) -> Result<Token, Error> {
        let request = Request::new_json_write(Method::POST, "/login".to_owned(), &TokenRequest::new(ttl))?;
        self.send_with_retries(&Request { is_write: false, is_idempotent: true, ..request }, Destination::Any, None)
            .await?
            .into_json()
    }
}
