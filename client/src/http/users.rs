//! Users, roles and tokens.

use std::time::Duration;

use reqwest::Method;

use super::client::Client;
use super::error::Error;
use super::routes::Aim;
use super::transport::Request;
use crate::api::quantity::Span;
use crate::api::users::{Change, Token, TokenRequest, Users};

impl Client {
    /// Returns the users and roles. Without the role `root`, it returns only this client's user and that user's roles.
    pub async fn users(&self) -> Result<Users, Error> {
        self.look("/users").await
    }

    /// Changes a user or a role. It needs the role `root`, and is not repeated after an unknown outcome.
    pub async fn change_users(&self, change: &Change) -> Result<(), Error> {
        self.change("/users".to_owned(), change).await
    }

    /// Exchanges this client's password for a token that is valid for `ttl`; `None`: for 12 hours.
    pub async fn login(&self, ttl: Option<Duration>) -> Result<Token, Error> {
        let request = Request::change(Method::POST, "/login".to_owned(), &TokenRequest { ttl: ttl.map(Span) })?;
        self.call(&Request { writes: false, repeatable: true, ..request }, Aim::Any, None).await?.into_json()
    }
}
