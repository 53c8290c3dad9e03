//! An etcd API client for the source or the target of an import, which reconnects, logs in again and retries as needed.

use std::time::Duration;

use futures_util::future::join_all;
use muster_client::{Credentials, Login};
use muster_etcd_wire::messages::{AuthenticateRequest, AuthenticateResponse};
use muster_etcd_wire::{Client, Code, Message, Method, Stream};
use tokio::time::{Instant, sleep, timeout};

use crate::failure::{Failure, Status};
use crate::socket;

/// The timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call is retried. A store that has never responded gets only one attempt per address.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of concurrent calls to one store.
pub(super) const MAX_CONCURRENT_CALLS: usize = 128;
/// The maximum number of operations per transaction, which is the default limit of both etcd and Muster.
pub(super) const MAX_OPERATIONS: usize = 128;

/// A reconnecting etcd API client, for either etcd or Muster.
#[derive(Clone)]
pub(super) struct RetryingClient {
    name: &'static str,
    /// The store's addresses. The first address is in use, and the list is rotated after a failure.
    urls: Vec<String>,
    credentials: Credentials,
    connection: Option<Client>,
    has_responded: bool,
}

impl RetryingClient {
    pub(super) fn for_etcd(urls: Vec<String>, credentials: Credentials) -> Self {
        Self { name: "etcd", urls, credentials, connection: None, has_responded: false }
    }

    pub(super) fn for_muster(urls: Vec<String>, credentials: Credentials) -> Self {
        Self { name: "Muster", ..Self::for_etcd(urls, credentials) }
    }

    /// Makes an idempotent call, with retries.
    pub(super) async fn call<R: Message>(&mut self, method: Method, request: &impl Message) -> Result<R, Failure> {
        self.with_retries(async |client| client.call_unary(method, request).await).await
    }

    /// Runs `call` for each item, concurrently and with retries. Returns the results in the order of the items.
    pub(super) async fn call_each_with_retries<I: Copy, T>(
        &mut self,
        items: &[I],
        call: impl AsyncFn(&Client, I) -> Result<T, muster_etcd_wire::Status>,
    ) -> Result<Vec<T>, Failure> {
        let mut results = Vec::new();
        for items in items.chunks(MAX_CONCURRENT_CALLS) {
            let call_all = async |client: &Client| {
                join_all(items.iter().map(|item| call(client, *item))).await.into_iter().collect()
            };
            results.append(&mut self.with_retries(call_all).await?);
        }
        Ok(results)
    }

    /// Begins a watch.
    pub(super) async fn open_watch(&mut self, request: &impl Message) -> Result<Stream, Failure> {
        self.with_retries(async |client| {
            let mut stream = client.start_bidi_stream(Method::Watch).await?;
            stream.send(request);
            Ok(stream)
        })
        .await
    }

    /// Drops the connection and pauses briefly. The next call connects to the next address.
    pub(super) async fn switch_to_next_address(&mut self) {
        self.connection = None;
        self.urls.rotate_left(1);
        sleep(RECONNECT_DELAY).await;
    }

    pub(super) async fn with_retries<T>(
        &mut self,
        call: impl AsyncFn(&Client) -> Result<T, muster_etcd_wire::Status>,
    ) -> Result<T, Failure> {
        let until = Instant::now() + RETRY_TIMEOUT;
        let mut untried = self.urls.len();
        loop {
            let attempt = async { call(&self.connect().await?).await };
            let error = match timeout(ATTEMPT_TIMEOUT, attempt).await.unwrap_or(Err(muster_etcd_wire::Status::TIMEOUT))
            {
                Ok(result) => {
                    self.has_responded = true;
                    return Ok(result);
                }
                Err(error) => error,
            };
            untried = untried.saturating_sub(1);
            let is_transient = error.code == Code::Unavailable
                || [muster_etcd_wire::Status::INVALID_TOKEN, muster_etcd_wire::Status::OVERLOADED].contains(&error);
            if !is_transient || Instant::now() >= until || (untried == 0 && !self.has_responded) {
                let status = if is_transient { Status::Unavailable } else { Status::Failed };
                let hint = if is_transient && !self.has_responded {
                    "; check the address, its scheme and the certificates"
                } else {
                    ""
                };
                return Err(Failure::new(
                    status,
                    format!("{} at {}: {}{hint}", self.name, self.urls[0], error.message),
                ));
            }
            self.switch_to_next_address().await;
        }
    }

    async fn connect(&mut self) -> Result<Client, muster_etcd_wire::Status> {
        if let Some(client) = &self.connection {
            return Ok(client.clone());
        }
        let url = &self.urls[0];
        let unavailable = |why: String| muster_etcd_wire::Status::new(Code::Unavailable, why);
        let socket = timeout(CONNECT_TIMEOUT, socket::connect(url, &self.credentials, "h2")).await;
        let socket = socket
            .map_err(|_| unavailable("connection timed out".to_owned()))?
            .map_err(|error| unavailable(error.to_string()))?;
        let address = crate::survey::strip_scheme(url).trim_end_matches('/');
        let mut client = Client::new(socket, &format!("{}://{address}", self.credentials.scheme(Some(url)))).await?;
        let token = match self.credentials.login.clone() {
            Some(Login::Password(name, password)) => {
                match client
                    .call_unary::<AuthenticateResponse>(Method::Authenticate, &AuthenticateRequest { name, password })
                    .await
                {
                    Err(error) if error == muster_etcd_wire::Status::AUTH_DISABLED => None,
                    response => Some(response?.token),
                }
            }
            Some(Login::Token(token)) => Some(token),
            Some(_) => {
                return Err(muster_etcd_wire::Status::new(Code::Unauthenticated, "log in with a password or a token"));
            }
            None => None,
        };
        if let Some(token) = token {
            client.metadata.insert("token", token.try_into().map_err(|_| muster_etcd_wire::Status::INVALID_TOKEN)?);
        }
        Ok(self.connection.insert(client).clone())
    }
}
