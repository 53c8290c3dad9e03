//! Raw requests, for proxies.

use std::io;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use reqwest::Method;
use reqwest::header::{HeaderName, HeaderValue};
use tokio::time::Instant;

use crate::api::Outcome;
use crate::http::client::Client;
use crate::http::error::Error;
use crate::http::transport::Request;

/// The names and values of HTTP headers.
pub type Headers = Vec<(String, Vec<u8>)>;

/// The response to [`Client::forward`].
#[non_exhaustive]
pub struct RawResponse {
    /// The HTTP status.
    pub status: u16,
    /// All headers, with their names in lower case.
    pub headers: Headers,
    /// The response body as a stream. For a watch, the stream never ends.
    pub body: BoxStream<'static, io::Result<Bytes>>,
}

impl std::fmt::Debug for RawResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RawResponse").field("status", &self.status).finish_non_exhaustive()
    }
}

impl Client {
    /// Sends any HTTP request to one node with this client's credentials, and returns its response whatever the status.
    /// `target` is the path with the query. If the connection to a node fails, the request goes to the next one, unless it is
    /// a write that may have been applied.
    ///
    /// The node takes the request for this client's own, and so does not protect it against DNS rebinding. A proxy that
    /// browsers can reach must check the host name and the origin itself.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a malformed method, target or header, or for endpoints of unrelated clusters, and [`Error::NoResponse`] if no node
    /// can be reached, or a node does not begin its response within the client's timeout.
    pub async fn forward(
        &self,
        method: &str,
        target: &str,
        headers: Headers,
        body: Bytes,
    ) -> Result<RawResponse, Error> {
        let invalid = |what: &str| Error::Invalid(format!("invalid request {what}"));
        if !target.starts_with('/') {
            return Err(invalid("path"));
        }
        let method: Method = method.parse().map_err(|_| invalid("method"))?;
        let mut request = Request { is_write: !method.is_safe(), method, body, ..Request::get(target.to_owned()) };
        request.cluster = self.cluster_id();
        request.streams_response = true;
        request.ignores_attempt_timeout = true;
        for (name, value) in headers {
            let name = HeaderName::try_from(name).map_err(|_| invalid("header"))?;
            request.headers.append(name, HeaderValue::try_from(value).map_err(|_| invalid("header"))?);
        }
        let (started, mut attempts) = (Instant::now(), 1);
        let response = loop {
            match self.send_once(&request).await {
                // A node that has used up the timeout may only be slow, and the others would repeat its work.
                Err(Error::NoResponse { outcome: Outcome::NotApplied, .. })
                    if attempts < self.endpoints().len() && started.elapsed() < self.shared.settings.timeout =>
                {
                    attempts += 1;
                }
                response => break response?,
            }
        };
        // A proxy may make no other calls, and must still learn of new nodes before the known ones are gone.
        self.refresh_members_when_due(&response.endpoint.as_str().into());
        let rest = stream::try_unfold(response.body_stream, async |rest| {
            let Some(mut response) = rest else { return Ok(None) };
            let chunk = response.chunk().await.map_err(io::Error::other)?;
            Ok(chunk.map(|chunk| (chunk, Some(response))))
        });
        Ok(RawResponse {
            status: response.status.as_u16(),
            headers: response
                .headers
                .iter()
                .map(|(name, value)| (name.to_string(), value.as_bytes().to_vec()))
                .collect(),
            body: stream::iter([Ok(response.body)]).chain(rest).boxed(),
        })
    }
}
