//! Protects against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! A browser sends requests on behalf of any page that it shows, even to servers on the user's own machine:
//!
//! - A page on `http://evil.example` posts a form to `http://127.0.0.1:8050/kv/key`. The browser identifies the page's
//!   site in `Origin` or `Sec-Fetch-Site`, so the server rejects such writes.
//! - The owner of `evil.example` makes that name resolve to 127.0.0.1 (DNS rebinding). The browser then treats the page
//!   and the server as one site, so the page can read as well. A server on loopback therefore rejects host names that
//!   are not its own. A server in a container cannot tell that its port is published on loopback, so it needs
//!   `--allowed-hosts`.
//!
//! Clients other than browsers send neither header. The first rule is the same as in Go's `http.CrossOriginProtection`.

use std::net::{IpAddr, SocketAddr};

use actix_web::http::Method;
use actix_web::http::header::{HOST, HeaderMap, HeaderName, ORIGIN};
use actix_web::{HttpRequest, HttpResponse};
use muster_api::{ErrorBody, ErrorCode, ErrorDetail, Outcome};

use crate::{SiteConfig, Tls, cors};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Checks requests before they reach the routes.
#[derive(Debug, Clone)]
pub(crate) struct RequestGuard {
    /// The server's host names, or `None` if it accepts every name.
    names: Option<Vec<String>>,
    /// The other sites whose pages may use the server.
    origins: Vec<String>,
    /// Whether the port serves only health checks and metrics.
    is_for_metrics: bool,
}

impl RequestGuard {
    /// Creates the guard for a server that listens on `address`.
    pub(crate) fn new(address: SocketAddr, site: &SiteConfig) -> Self {
        let names = || [&site.host_names[..], &site.allowed_hosts, &["localhost".to_owned()]].concat();
        let checks_names = address.ip().to_canonical().is_loopback() || !site.allowed_hosts.is_empty();
        Self { names: checks_names.then(names), origins: site.allowed_origins.clone(), is_for_metrics: false }
    }

    /// Creates the guard for `--metrics-http`.
    pub(crate) fn for_metrics() -> Self {
        Self { names: None, origins: Vec::new(), is_for_metrics: true }
    }

    /// Returns an error response if the request must be rejected: for missing TLS or credentials, an unknown host name,
    /// a cross-site write, or a path that the metrics port does not serve.
    pub(crate) fn rejection_response(&self, request: &HttpRequest, site: &SiteConfig) -> Option<HttpResponse> {
        let missing = if is_health_check(request.path()) { None } else { missing_credential_message(request, site) };
        let (mut head, code, message) = match missing {
            Some(reason) => (HttpResponse::Unauthorized(), ErrorCode::Unauthenticated, reason.to_owned()),
            None if self.is_for_metrics && !is_public_path(request.path()) => (
                HttpResponse::NotFound(),
                ErrorCode::NotFound,
                "this port serves only /livez, /readyz and /metrics".to_owned(),
            ),
            None => {
                let reason = self.denial_reason(request.method(), request.headers())?;
                (HttpResponse::Forbidden(), ErrorCode::Forbidden, reason)
            }
        };
        let outcome = (!is_read_method(request.method())).then_some(Outcome::NotApplied);
        Some(head.json(ErrorBody { error: ErrorDetail::new(code, message, outcome) }))
    }

    /// Returns the reason if the request uses an unknown host name or is a cross-site write.
    fn denial_reason(&self, method: &Method, headers: &HeaderMap) -> Option<String> {
        let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
        let host = text(HOST).unwrap_or_default();
        if let Some(names) = &self.names
            && !is_accepted_host(host, names)
        {
            let host: String = host.chars().take(100).collect();
            return Some(format!(
                "host name `{host}` is not allowed; use localhost or an IP address, or add it to --allowed-hosts"
            ));
        }
        let is_foreign = match (text(SEC_FETCH_SITE), text(ORIGIN)) {
            _ if is_read_method(method) || cors::allowed_origin(headers, &self.origins).is_some() => false,
            (Some(site), _) => !matches!(site, "same-origin" | "none"),
            // Browsers omit `Sec-Fetch-Site` unless the URL uses HTTPS or localhost.
            (None, Some(origin)) => {
                !origin.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host))
            }
            (None, None) => false,
        };
        is_foreign.then(|| "cross-origin writes are not allowed; nothing was done (see --allowed-origins)".to_owned())
    }
}

/// Parses a value of `--allowed-hosts`.
///
/// # Errors
/// When the text is not a plain host name.
pub fn parse_host_name(text: &str) -> Result<String, &'static str> {
    let is_name = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    if is_name { Ok(text.to_owned()) } else { Err("expected a host name, without a scheme, a port or wildcards") }
}

/// Returns an error message if the request lacks a credential that the server requires.
fn missing_credential_message(request: &HttpRequest, site: &SiteConfig) -> Option<&'static str> {
    let missing = crate::request_peer(request).and_then(|peer| peer.missing_credential);
    missing.or_else(|| missing_cluster_certificate_message(request, site))
}

/// Returns an error message if the request lacks a certificate derived from the cluster secret. The check applies only
/// to a service without its own users, such as the registry. There, a client with any such certificate may read, but a
/// write needs the certificate of the user `root`.
fn missing_cluster_certificate_message(request: &HttpRequest, site: &SiteConfig) -> Option<&'static str> {
    if site.has_users || is_public_path(request.path()) || !site.tls.as_ref().is_some_and(Tls::is_secret_enforced) {
        return None;
    }
    let peer = crate::request_peer(request).unwrap_or_default();
    if is_read_method(request.method()) {
        peer.name.is_none().then_some("this call needs a client certificate; pass --profile or --secret")
    } else {
        (!peer.is_root()).then_some("this call needs the cluster's secret; pass its file with --secret")
    }
}

/// Whether a path may be open to clients without credentials.
pub(crate) fn is_public_path(path: &str) -> bool {
    is_health_check(path) || path == "/metrics"
}

/// Whether a path is a health check, which orchestrators request without credentials.
fn is_health_check(path: &str) -> bool {
    matches!(path, "/livez" | "/readyz" | "/health") || path.starts_with("/livez/") || path.starts_with("/readyz/")
}

fn is_read_method(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

/// Whether the `Host` header is an IP address or one of `names`. IP addresses are always accepted, because a DNS
/// rebinding attack needs a host name.
fn is_accepted_host(host: &str, names: &[String]) -> bool {
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.split_once(':').map_or(host, |(name, _)| name),
    };
    let is_known = || names.iter().any(|known| known.eq_ignore_ascii_case(name.strip_suffix('.').unwrap_or(name)));
    // HTTP/1.0 clients may omit `Host`, but browsers never do.
    host.is_empty() || name.parse::<IpAddr>().is_ok() || is_known()
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::HeaderValue;

    use super::*;

    fn refuses(listens: &str, method: Method, given: &[(HeaderName, &'static str)]) -> bool {
        let guard = RequestGuard::new(
            listens.parse().unwrap(),
            &SiteConfig { host_names: vec!["Node.example".to_owned()], ..SiteConfig::default() },
        );
        let mut headers = HeaderMap::new();
        for (name, value) in given {
            headers.insert(name.clone(), HeaderValue::from_static(value));
        }
        guard.denial_reason(&method, &headers).is_some()
    }

    #[test]
    fn a_server_on_loopback_answers_to_its_own_names_only() {
        for own in [
            "",
            "localhost",
            "LOCALHOST:8050",
            "localhost.:8050",
            "127.0.0.9:1",
            "[::1]:8050",
            "10.0.0.1",
            "node.example:1",
        ] {
            assert!(!refuses("127.0.0.1:8050", Method::GET, &[(HOST, own)]), "{own}");
        }
        for foreign in ["evil.example:8050", "localhost.evil.example", "127.0.0.1.evil.example", "evil", "[evil]"] {
            for on_loopback in ["127.0.0.1:8050", "127.0.1.1:8050", "[::1]:8050", "[::ffff:127.0.0.1]:8050"] {
                assert!(refuses(on_loopback, Method::GET, &[(HOST, foreign)]), "{foreign}");
            }
            assert!(!refuses("0.0.0.0:8050", Method::GET, &[(HOST, foreign)]), "a proxy may send {foreign}");
        }
    }

    #[test]
    fn only_pages_of_the_same_site_change_anything() {
        let host = (HOST, "h:8050");
        let cases: &[(&[(HeaderName, &'static str)], bool)] = &[
            (&[], false),
            (&[(ORIGIN, "http://h:8050")], false),
            (&[(ORIGIN, "http://H:8050")], false),
            (&[(ORIGIN, "http://h:3000")], true),
            (&[(ORIGIN, "http://evil.example")], true),
            (&[(ORIGIN, "null")], true),
            (&[(SEC_FETCH_SITE, "none")], false),
            (&[(SEC_FETCH_SITE, "cross-site")], true),
            (&[(SEC_FETCH_SITE, "same-site"), (ORIGIN, "http://h:3000")], true),
            // Behind a proxy that changes the host.
            (&[(SEC_FETCH_SITE, "same-origin"), (ORIGIN, "https://muster.example")], false),
        ];
        for (headers, refused) in cases {
            let headers: Vec<_> = headers.iter().cloned().chain([host.clone()]).collect();
            for method in [Method::PUT, Method::POST, Method::DELETE, Method::PATCH] {
                assert_eq!(refuses("0.0.0.0:8050", method, &headers), *refused, "{headers:?}");
            }
            assert!(!refuses("0.0.0.0:8050", Method::GET, &headers), "a link from elsewhere: {headers:?}");
        }
    }
}
