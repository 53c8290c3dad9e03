//! One side of an import. It reconnects, logs in again, and repeats calls.

use std::time::Duration;

use futures_util::future::join_all;
use muster_client::http::{Credentials, Login};
use muster_etcd_wire::messages::{AuthenticateRequest, AuthenticateResponse};
use muster_etcd_wire::{Client, Code, Message, Method, Stream};
use tokio::time::{Instant, sleep, timeout};

use crate::failure::{Failure, Status};
use crate::socket;

/// A call may take 30 s, and is repeated for a minute. A store that has never answered gets one attempt for each address.
const ATTEMPT: Duration = Duration::from_secs(30);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);
/// Calls that are under way at a time.
pub(super) const MAX_CALLS: usize = 128;
/// Operations in a transaction: the default limit of both stores.
pub(super) const MAX_OPERATIONS: usize = 128;

/// etcd or Muster.
#[derive(Clone)]
pub(super) struct Store {
    name: &'static str,
    /// The connection goes to the first URL.
    urls: Vec<String>,
    credentials: Credentials,
    connection: Option<Client>,
    has_answered: bool,
}

impl Store {
    pub(super) fn etcd(urls: Vec<String>, credentials: Credentials) -> Self {
        Self { name: "etcd", urls, credentials, connection: None, has_answered: false }
    }

    pub(super) fn muster(urls: Vec<String>, credentials: Credentials) -> Self {
        Self { name: "Muster", ..Self::etcd(urls, credentials) }
    }

    /// Makes a call that may be repeated.
    pub(super) async fn call<R: Message>(&mut self, method: Method, request: &impl Message) -> Result<R, Failure> {
        self.attempt(async |client| client.call(method, request).await).await
    }

    /// Makes a call for each item, many at a time. Returns the results in the order of the items.
    pub(super) async fn attempt_each<I: Copy, T>(
        &mut self,
        items: &[I],
        call: impl AsyncFn(&Client, I) -> Result<T, muster_etcd_wire::Status>,
    ) -> Result<Vec<T>, Failure> {
        let mut results = Vec::new();
        for items in items.chunks(MAX_CALLS) {
            let call_all = async |client: &Client| {
                join_all(items.iter().map(|item| call(client, *item))).await.into_iter().collect()
            };
            results.append(&mut self.attempt(call_all).await?);
        }
        Ok(results)
    }

    /// Begins a watch.
    pub(super) async fn watch(&mut self, request: &impl Message) -> Result<Stream, Failure> {
        self.attempt(async |client| {
            let mut stream = client.open(Method::Watch).await?;
            stream.send(request);
            Ok(stream)
        })
        .await
    }

    /// Makes the next call use another address.
    pub(super) async fn reconnect(&mut self) {
        self.connection = None;
        self.urls.rotate_left(1);
        sleep(PAUSE).await;
    }

    pub(super) async fn attempt<T>(
        &mut self,
        call: impl AsyncFn(&Client) -> Result<T, muster_etcd_wire::Status>,
    ) -> Result<T, Failure> {
        let until = Instant::now() + RETRY_TIMEOUT;
        let mut untried = self.urls.len();
        loop {
            let attempt = async { call(&self.connect().await?).await };
            let error = match timeout(ATTEMPT, attempt).await.unwrap_or(Err(muster_etcd_wire::Status::TIMEOUT)) {
                Ok(result) => {
                    self.has_answered = true;
                    return Ok(result);
                }
                Err(error) => error,
            };
            untried = untried.saturating_sub(1);
            let may_pass = error.code == Code::Unavailable
                || [muster_etcd_wire::Status::INVALID_TOKEN, muster_etcd_wire::Status::OVERLOADED].contains(&error);
            if !may_pass || Instant::now() >= until || (untried == 0 && !self.has_answered) {
                let status = if may_pass { Status::NoNode } else { Status::Failed };
                let hint = if may_pass && !self.has_answered {
                    "; check the address, its scheme and the certificates"
                } else {
                    ""
                };
                return Err(Failure::new(
                    status,
                    format!("{} at {}: {}{hint}", self.name, self.urls[0], error.message),
                ));
            }
            self.reconnect().await;
        }
    }

    async fn connect(&mut self) -> Result<Client, muster_etcd_wire::Status> {
        if let Some(client) = &self.connection {
            return Ok(client.clone());
        }
        let url = &self.urls[0];
        let unavailable = |why: String| muster_etcd_wire::Status::new(Code::Unavailable, why);
        let socket = timeout(CONNECT, socket::open(url, &self.credentials, "h2")).await;
        let socket = socket
            .map_err(|_| unavailable("no connection in time".to_owned()))?
            .map_err(|error| unavailable(error.to_string()))?;
        let address = crate::survey::host_and_port(url).trim_end_matches('/');
        let mut client = Client::new(socket, &format!("{}://{address}", self.credentials.scheme(Some(url)))).await?;
        let token = match self.credentials.login.clone() {
            Some(Login::Password(name, password)) => {
                match client
                    .call::<AuthenticateResponse>(Method::Authenticate, &AuthenticateRequest { name, password })
                    .await
                {
                    Err(error) if error == muster_etcd_wire::Status::AUTH_DISABLED => None,
                    response => Some(response?.token),
                }
            }
            Some(Login::Token(token)) => Some(token),
            None => None,
        };
        if let Some(token) = token {
            client.metadata.insert("token", token.try_into().map_err(|_| muster_etcd_wire::Status::INVALID_TOKEN)?);
        }
        Ok(self.connection.insert(client).clone())
    }
}
