//! Health checks of the application's own service, for deciding when to pause its [`Registration`](super::Registration).

use std::fmt;
use std::str::FromStr;

use reqwest::Url;
use reqwest::redirect::Policy;
use tokio::net::TcpStream;

use super::credentials::Credentials;
use super::error::Error;

/// A check reads this much of a body, so that the service sees an ordinary client instead of a reset connection.
const MAX_BODY_BYTES: usize = 64 << 10;

/// A health check of a URL, as in `muster register --check`.
///
/// - `http://` and `https://` pass if a GET returns a status from 200 to 299. The system's CAs verify the certificate.
/// - `tcp://HOST:PORT` passes if the port accepts a connection.
///
/// Each run opens a new connection. It uses no proxy, follows no redirect, and sends none of the cluster's credentials.
#[derive(Clone)]
pub struct UrlCheck {
    url: Url,
    /// `None` for TCP.
    http: Option<reqwest::Client>,
}

impl UrlCheck {
    /// Runs the check once. It has no timeout of its own, so drop the future to give up.
    ///
    /// # Errors
    /// The reason for the failure, for a log.
    pub async fn run(&self) -> Result<(), String> {
        let Some(http) = &self.http else {
            return TcpStream::connect(self.url.authority()).await.map(drop).map_err(|error| error.to_string());
        };
        let mut response = http.get(self.url.clone()).send().await.map_err(describe_failure)?;
        let mut received = 0;
        while received < MAX_BODY_BYTES
            && let Some(chunk) = response.chunk().await.map_err(describe_failure)?
        {
            received += chunk.len();
        }
        if response.status().is_success() { Ok(()) } else { Err(format!("status {}", response.status())) }
    }
}

/// Returns the innermost cause, such as "connection refused".
fn describe_failure(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |cause| cause.source());
    causes.last().unwrap_or(&error).to_string()
}

impl FromStr for UrlCheck {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || Error::Invalid("expected http://HOST/PATH, https://HOST/PATH or tcp://HOST:PORT".to_owned());
        let url = Url::parse(text).map_err(|_| invalid())?;
        match url.scheme() {
            "http" | "https" => {
                let builder = reqwest::Client::builder()
                    .no_proxy()
                    .redirect(Policy::none())
                    .pool_max_idle_per_host(0)
                    .user_agent("muster-check")
                    .tls_backend_preconfigured(Credentials::default().tls()?);
                let http = builder.build().map_err(|error| Error::Invalid(describe_failure(error)))?;
                Ok(Self { url, http: Some(http) })
            }
            "tcp" => {
                let (host, port) = url.host_str().zip(url.port()).ok_or_else(invalid)?;
                let has_only_address = url.as_str().trim_end_matches('/') == format!("tcp://{host}:{port}");
                if has_only_address { Ok(Self { url, http: None }) } else { Err(invalid()) }
            }
            _ => Err(invalid()),
        }
    }
}

/// Leaves out the user, the password and the query, which may be secret.
impl fmt::Display for UrlCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.url.authority().rsplit('@').next().unwrap_or_default();
        write!(f, "{}://{address}{}", self.url.scheme(), self.url.path())
    }
}

impl fmt::Debug for UrlCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UrlCheck({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_urls_are_accepted_and_secrets_are_not_shown() {
        let shown = |text: &str| text.parse::<UrlCheck>().ok().map(|check| check.to_string());
        assert_eq!(shown("https://ann:secret@web:8443/up?token=secret").unwrap(), "https://web:8443/up");
        assert_eq!(shown("tcp://[::1]:80").unwrap(), "tcp://[::1]:80");
        for invalid in ["", "web:80", "127.0.0.1:80", "/up", "http://", "tcp://web", "tcp://web:80/up", "udp://web:53"]
        {
            assert_eq!(shown(invalid), None, "{invalid}");
        }
    }
}
