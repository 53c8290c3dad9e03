//! A plain HTTP client without retries or redirects.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use muster_api::{ErrorBody, ErrorDetail, header};
use muster_client::{Credentials, Login};
use reqwest::header::{AUTHORIZATION, HeaderMap};
use reqwest::{Client, Method, RequestBuilder};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// 15 s: three times as long as a node waits for a leader, so that the server's timeout ends the request and not ours.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Sends requests over persistent connections. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Http {
    client: Client,
}

/// A request under construction.
#[derive(Debug)]
#[must_use = "nothing is sent until `send` or `ok`"]
pub struct Call {
    request: RequestBuilder,
    shown: String,
}

/// A complete response.
#[derive(Debug, Clone)]
pub struct Response {
    /// The status.
    pub status: u16,
    /// The body.
    pub body: Vec<u8>,
    headers: HeaderMap,
    shown: String,
}

/// A request without a response.
#[derive(Debug)]
pub struct Lost {
    /// Whether the request certainly never reached the server, because the connection was refused.
    pub unsent: bool,
    /// Reason, for messages.
    pub reason: String,
}

impl Default for Http {
    fn default() -> Self {
        Self::with(&Credentials::default())
    }
}

/// The settings of a client with these certificates, without a time limit.
pub fn builder(credentials: &Credentials) -> reqwest::ClientBuilder {
    let tls = credentials.tls().expect("the certificates can be read");
    Client::builder().tls_backend_preconfigured(tls).no_proxy().redirect(reqwest::redirect::Policy::none())
}

impl Http {
    /// A client with these certificates.
    pub fn with(credentials: &Credentials) -> Self {
        Self { client: builder(credentials).timeout(TIMEOUT).build().expect("an HTTP client") }
    }

    /// A client that sends each request as this user.
    pub fn logged_in(login: &Login) -> Self {
        let header = (AUTHORIZATION, login.authorization().parse().expect("a header"));
        let builder = builder(&Credentials::default()).default_headers(HeaderMap::from_iter([header]));
        Self { client: builder.timeout(TIMEOUT).build().expect("an HTTP client") }
    }

    /// `GET`.
    pub fn get(&self, url: impl AsRef<str>) -> Call {
        self.call(Method::GET, url.as_ref())
    }

    /// `HEAD`.
    pub fn head(&self, url: impl AsRef<str>) -> Call {
        self.call(Method::HEAD, url.as_ref())
    }

    /// `DELETE`.
    pub fn delete(&self, url: impl AsRef<str>) -> Call {
        self.call(Method::DELETE, url.as_ref())
    }

    /// `PUT` with a body.
    pub fn put(&self, url: impl AsRef<str>, body: impl Into<Vec<u8>>) -> Call {
        self.call(Method::PUT, url.as_ref()).map(|request| request.body(body.into()))
    }

    /// `POST` with a JSON body.
    pub fn post(&self, url: impl AsRef<str>, body: &Value) -> Call {
        self.call(Method::POST, url.as_ref()).map(|request| request.json(body))
    }

    /// Any method, without a body.
    pub fn call(&self, method: Method, url: &str) -> Call {
        Call { request: self.client.request(method.clone(), url), shown: format!("{method} {url}") }
    }
}

impl Call {
    fn map(self, change: impl FnOnce(RequestBuilder) -> RequestBuilder) -> Self {
        Self { request: change(self.request), shown: self.shown }
    }

    /// Adds a header.
    pub fn header(self, name: &str, value: impl AsRef<str>) -> Self {
        self.map(|request| request.header(name, value.as_ref()))
    }

    /// Adds a query parameter.
    pub fn query(self, name: &str, value: impl ToString) -> Self {
        let shown = format!("{} {name}={}", self.shown, value.to_string());
        Self { request: self.request.query(&[(name, value.to_string())]), shown }
    }

    /// Sets the timeout.
    pub fn within(self, limit: Duration) -> Self {
        self.map(|request| request.timeout(limit))
    }

    /// Sends the request. Tests mostly examine one node's copy, so a read of `/kv` is local unless it has a `consistency`.
    pub async fn send(self) -> Result<Response, Lost> {
        let lost = |error: reqwest::Error| Lost { unsent: error.is_connect(), reason: error_chain(&error) };
        let (client, request) = self.request.build_split();
        let response = client.execute(keep_read_local(request.map_err(lost)?)).await.map_err(lost)?;
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        let body =
            response.bytes().await.map_err(|error| Lost { unsent: false, reason: error_chain(&error) })?.to_vec();
        Ok(Response { status, body, headers, shown: self.shown })
    }

    /// Sends the request and asserts the status.
    ///
    /// # Panics
    /// When the status differs or there is no response.
    pub async fn expect(self, status: u16) -> Response {
        let shown = self.shown.clone();
        match self.send().await {
            Ok(response) if response.status == status => response,
            Ok(response) => panic!("{shown}: expected {status}, got {} {}", response.status, response.text()),
            Err(lost) => panic!("{shown}: expected {status}, got no answer: {}", lost.reason),
        }
    }

    /// Sends the request and expects status 200 or 201.
    ///
    /// # Panics
    /// When the status differs or there is no response.
    pub async fn ok(self) -> Response {
        let shown = self.shown.clone();
        match self.send().await {
            Ok(response) if response.is_ok() => response,
            Ok(response) => panic!("{shown}: expected success, got {} {}", response.status, response.text()),
            Err(lost) => panic!("{shown}: expected success, got no answer: {}", lost.reason),
        }
    }
}

fn keep_read_local(mut request: reqwest::Request) -> reqwest::Request {
    let (url, method) = (request.url(), request.method());
    let reads_keys = matches!(url.path().split('/').nth(1), Some("kv" | "history")) && method.is_safe();
    if reads_keys && url.query_pairs().all(|(name, _)| name != "consistency") {
        request.url_mut().query_pairs_mut().append_pair("consistency", "local");
    }
    request
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

impl Response {
    /// Whether the status is 2xx.
    pub fn is_ok(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// A header as text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// A required header.
    ///
    /// # Panics
    /// When the header is missing.
    pub fn needs(&self, name: &str) -> &str {
        self.header(name).unwrap_or_else(|| panic!("{}: no header {name} in {:?}", self.shown, self.headers))
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as a type of the API; `None` when the body does not parse or the status is not a success.
    pub fn parsed<T: DeserializeOwned>(&self) -> Option<T> {
        self.is_ok().then(|| serde_json::from_slice(&self.body).ok()).flatten()
    }

    /// The body as a type of the API or as any JSON.
    ///
    /// # Panics
    /// When the body does not parse.
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|error| panic!("{}: unexpected body ({error}): {}", self.shown, self.text()))
    }

    /// Whether no route has seen the request, because a node that was paused found only a part of it.
    pub fn is_unread(&self) -> bool {
        self.status == 408 && self.body.is_empty()
    }

    /// The error in the body.
    ///
    /// # Panics
    /// When the body contains no error.
    pub fn error(&self) -> ErrorDetail {
        self.json::<ErrorBody>().error
    }

    /// `revision` in the response to a write, or `Muster-Revision` in the response to a read.
    ///
    /// # Panics
    /// When both are missing.
    pub fn revision(&self) -> u64 {
        let of_body = serde_json::from_slice::<Value>(&self.body).ok().and_then(|body| body["revision"].as_u64());
        of_body.unwrap_or_else(|| self.needs(header::REVISION).parse().expect("a revision is a number"))
    }
}

/// Sends raw bytes on a new connection, for requests that no HTTP library would send. Returns everything received until
/// the server closes the connection or stays silent for a second.
///
/// # Panics
/// When the connection fails.
pub fn raw(to: SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(to).expect("connect");
    stream.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
    // The server may refuse the request and close the connection before it has read everything.
    let _ = stream.write_all(request);
    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(read) = stream.read(&mut buffer) {
        if read == 0 {
            break;
        }
        response.extend_from_slice(&buffer[..read]);
    }
    String::from_utf8_lossy(&response).into_owned()
}
