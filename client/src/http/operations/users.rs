//! Users, roles and tokens.

use std::time::Duration;

use reqwest::Method;

use crate::api::quantity::Span;
use crate::api::users::{Change, Token, TokenRequest, Users};
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::routing::routes::Destination;
use crate::http::transport::Request;

impl Client {
    /// Returns the users and roles. Without the role `root`, it returns only this client's user and that user's roles.
    pub async fn users(&self) -> Result<Users, Error> {
        self.get_json("/users").await
    }

    /// Changes a user or a role. It needs the role `root`, and is not repeated after an unknown outcome.
    pub async fn change_users(&self, change: &Change) -> Result<(), Error> {
        self.post_change("/users".to_owned(), change).await
    }

    /// Exchanges this client's password for a token that is valid for `ttl`; `None`: for 12 hours.
    pub async fn login(&self, ttl: Option<Duration>) -> Result<Token, Error> {
        let request = Request::json_write(Method::POST, "/login".to_owned(), &TokenRequest { ttl: ttl.map(Span) })?;
        self.call(&Request { writes: false, repeatable: true, ..request }, Destination::Any, None).await?.into_json()
    }
}
