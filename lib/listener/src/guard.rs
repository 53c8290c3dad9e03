//! Keeps strangers and web pages away from a server.
//!
//! A server that needs no credentials serves only the [allowed networks](crate::AllowedNetworks). But a browser in
//! those networks sends requests on behalf of any page that it shows:
//!
//! - A page on `http://evil.example` posts a form to `http://127.0.0.1:8050/kv/key` (CSRF). The browser identifies the
//!   page's site in `Origin` or `Sec-Fetch-Site`, so the server rejects such writes, as Go's
//!   `http.CrossOriginProtection` does.
//! - The owner of `evil.example` makes that name resolve to the server (DNS rebinding). The browser then treats the page
//!   and the server as one site, so the page can read as well. The server therefore checks the host name:
//!
//! | server | accepts IP addresses, `localhost`, its own names, and |
//! |---|---|
//! | on loopback | the names in `--allowed-hosts` |
//! | otherwise, with a secret | every name, because a page would need a certificate for its own |
//! | otherwise, with `--allowed-hosts` | the names in that flag |
//! | otherwise, if it needs no credentials | the names that nobody can register in the public DNS |
//! | otherwise | every name |
//!
//! The host name does not matter in a request that no page can make: one in cleartext HTTP/2, or with the header
//! `Sec-Muster-Client`. Browsers do not let a page set a header that begins with `Sec-`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use actix_web::http::header::{HOST, HeaderMap, HeaderName, ORIGIN};
use actix_web::http::{Method, Version};
use actix_web::{HttpRequest, HttpResponse};
use muster_api::{ErrorBody, ErrorCode, ErrorDetail, Outcome};
use muster_common::rate_limit::LogRateLimit;

use crate::{PROFILE_EXPIRED, Peer, RemoteAddr, SiteConfig, Tls, cors};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_MUSTER_CLIENT: HeaderName = HeaderName::from_static(muster_api::header::CLIENT);
/// The top-level domains that exist only inside a network. Kubernetes names its services `NAME.NAMESPACE.svc`.
const PRIVATE_DOMAINS: [&str; 4] = ["localhost", "local", "internal", "svc"];
/// How often a connection from outside the allowed networks checks that the server still needs a login.
const LOGIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

static REFUSED_SOURCES: LogRateLimit = LogRateLimit::new();
static REFUSED_HOSTS: LogRateLimit = LogRateLimit::new();

/// Checks requests before they reach the routes.
#[derive(Debug, Clone)]
pub(crate) struct RequestGuard {
    /// The host names that requests may always use.
    names: Vec<String>,
    is_on_loopback: bool,
    /// Whether the port serves only health checks and metrics.
    is_for_metrics: bool,
}

impl RequestGuard {
    /// Creates the guard for a server that listens on `address`.
    pub(crate) fn new(address: SocketAddr, site: &SiteConfig) -> Self {
        let is_on_loopback = address.ip().to_canonical().is_loopback();
        let mut names = [&site.host_names[..], &site.allowed_hosts, &["localhost".to_owned()]].concat();
        if !is_on_loopback && site.allowed_hosts.is_empty() {
            names.push(rustix::system::uname().nodename().to_string_lossy().into_owned());
            names.extend(site.tls.iter().flat_map(Tls::names).cloned());
        }
        Self { names, is_on_loopback, is_for_metrics: false }
    }

    /// Creates the guard for `--metrics-http`.
    pub(crate) fn for_metrics() -> Self {
        Self { names: Vec::new(), is_on_loopback: false, is_for_metrics: true }
    }

    /// Returns an error response if the request must be rejected: for missing TLS or credentials, its source address, an
    /// unknown host name, a cross-site write, or a path that the metrics port does not serve.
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
                let reason = source_refusal(site, request.peer_addr(), request.path())
                    .or_else(|| self.host_refusal(request, site))
                    .or_else(|| cross_site_refusal(request.method(), request.headers(), &site.allowed_origins))?;
                (HttpResponse::Forbidden(), ErrorCode::Forbidden, reason)
            }
        };
        let outcome = (!is_read_method(request.method())).then_some(Outcome::NotApplied);
        Some(head.json(ErrorBody { error: ErrorDetail::new(code, message, outcome) }))
    }

    /// Logs and returns the reason if the request may come from a page that has rebound its host name.
    fn host_refusal(&self, request: &HttpRequest, site: &SiteConfig) -> Option<String> {
        if request.headers().contains_key(SEC_MUSTER_CLIENT) {
            return None;
        }
        let host = request.headers().get(HOST).map(|host| String::from_utf8_lossy(host.as_bytes()))?;
        let is_cleartext_http2 =
            || request.version() == Version::HTTP_2 && crate::request_peer(request).is_some_and(|peer| !peer.has_tls);
        if self.accepts_host(&host, site) || is_public_path(request.path()) || is_cleartext_http2() {
            return None;
        }
        let host = host.chars().take(100).collect::<String>().escape_debug().to_string();
        let reason = format!("host name `{host}` is not allowed; use an IP address, or add it to --allowed-hosts");
        if let Some(suppressed) = REFUSED_HOSTS.try_acquire() {
            log::warn!(event = "host_refused", suppressed; "refused a request: {reason}{suppressed}");
        }
        Some(reason)
    }

    /// Whether the `Host` header is one of those in the module's table.
    fn accepts_host(&self, host: &str, site: &SiteConfig) -> bool {
        let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((address, _)) => address,
            None => host.split_once(':').map_or(host, |(name, _)| name),
        };
        let relative = name.strip_suffix('.').unwrap_or(name);
        // DNS rebinding needs a name. HTTP/1.0 clients may omit it, but browsers never do.
        if host.is_empty()
            || name.parse::<IpAddr>().is_ok()
            || self.names.iter().any(|known| known.eq_ignore_ascii_case(relative))
        {
            return true;
        }
        let is_private = match relative.rsplit_once('.') {
            Some((_, domain)) => PRIVATE_DOMAINS.iter().any(|private| private.eq_ignore_ascii_case(domain)),
            // With a final dot, a single label is a top-level domain.
            None => name == relative,
        };
        match (self.is_on_loopback, site.allowed_hosts.is_empty()) {
            (true, _) => false,
            (false, false) => site.tls.as_ref().is_some_and(Tls::is_secret_enforced),
            (false, true) => is_private || site.needs_credentials(),
        }
    }
}

/// Logs and returns the reason if the server needs no credentials, and the client is outside the allowed networks.
pub(crate) fn source_refusal(site: &SiteConfig, client: RemoteAddr, path: &str) -> Option<String> {
    if is_in_allowed_networks(site, client) || is_public_path(path) || site.needs_credentials() {
        return None;
    }
    let client = client.map_or_else(|| "an unknown address".to_owned(), |it| it.ip().to_canonical().to_string());
    let reason = format!(
        "{client} is outside the networks that this server serves without credentials; secure the server with \
         --secret, or add the address to its --allowed-networks"
    );
    if let Some(suppressed) = REFUSED_SOURCES.try_acquire() {
        log::warn!(event = "address_refused", client, suppressed; "refused a request: {reason}{suppressed}");
    }
    Some(reason)
}

/// Waits until a connection must end, because it was served for the sake of a login that the server no longer needs.
/// Anyone may open a stream of etcd's watches, and could otherwise keep it until authentication is turned off.
pub(crate) async fn wait_until_source_is_disallowed(site: &SiteConfig, peer: &Peer) {
    if is_in_allowed_networks(site, peer.address) || site.tls.as_ref().is_some_and(Tls::needs_credentials) {
        return std::future::pending().await;
    }
    let mut was_served = false;
    loop {
        match site.needs_credentials() {
            true => was_served = true,
            false if was_served => return,
            false => {}
        }
        Box::pin(tokio::time::sleep(LOGIN_CHECK_INTERVAL)).await;
    }
}

fn is_in_allowed_networks(site: &SiteConfig, client: RemoteAddr) -> bool {
    client.is_some_and(|client| site.allowed_networks.contains(client.ip()))
}

/// Returns the reason if the request is a write from a page of another site than the server and `origins`.
fn cross_site_refusal(method: &Method, headers: &HeaderMap, origins: &[String]) -> Option<String> {
    if is_read_method(method) || cors::allowed_origin(headers, origins).is_some() {
        return None;
    }
    let text = |name: HeaderName| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let is_foreign = match (text(SEC_FETCH_SITE), text(ORIGIN)) {
        (Some(site), _) => !matches!(site, "same-origin" | "none"),
        // Browsers omit `Sec-Fetch-Site` unless the URL uses HTTPS or localhost.
        (None, Some(origin)) => {
            let host = text(HOST).unwrap_or_default();
            !origin.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host))
        }
        (None, None) => false,
    };
    is_foreign.then(|| "cross-origin writes are not allowed; nothing was done (see --allowed-origins)".to_owned())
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
    if site.tls.as_ref().is_some_and(|tls| peer.has_expired_profile(|| tls.unix_time())) {
        Some(PROFILE_EXPIRED)
    } else if is_read_method(request.method()) {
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
    matches!(path, "/livez" | "/readyz" | "/health")
        || path.starts_with("/livez/")
        || path.starts_with("/readyz/")
        || path.starts_with("/grpc.health.v1.Health/")
}

fn is_read_method(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use actix_web::http::header::HeaderValue;
    use muster_secret::Secrets;

    use super::*;
    use crate::TlsFlags;

    #[test]
    fn a_server_accepts_the_host_names_of_its_kind() {
        let open = SiteConfig { host_names: vec!["Node.example".to_owned()], ..SiteConfig::default() };
        let with_login = SiteConfig { needs_login: Some(Arc::new(|| true)), ..open.clone() };
        let with_flag = SiteConfig { allowed_hosts: vec!["db.example".to_owned()], ..with_login.clone() };
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&secret, Secrets::generate(false).unwrap().to_text()).unwrap();
        let tls = TlsFlags { secret: Some(secret.path().to_owned()), ..TlsFlags::default() }.load_tls(&[]).unwrap();
        let with_secret = SiteConfig { tls, ..with_flag.clone() };
        let own = " localhost LOCALHOST:8050 localhost.:8050 127.0.0.9:1 [::1]:8050 10.0.0.1 node.example:1";
        let private =
            "n1 registry:8080 a.localhost nas.LOCAL db.shop.svc db.shop.svc.cluster.local. host.docker.internal:1";
        let public =
            "evil.example:8050 localhost.evil.example 127.0.0.1.evil.example db.shop evil. a.xlocal a.local.example";
        // Whether the private and the public names are accepted.
        for (address, site, expected) in [
            ("0.0.0.0:1", &open, [true, false]),
            ("10.0.0.1:1", &open, [true, false]),
            ("0.0.0.0:1", &with_login, [true, true]),
            ("0.0.0.0:1", &with_flag, [false, false]),
            ("0.0.0.0:1", &with_secret, [true, true]),
            ("127.0.0.1:1", &with_secret, [false, false]),
            ("127.0.1.1:1", &open, [false, false]),
            ("[::1]:1", &with_login, [false, false]),
            ("[::ffff:127.0.0.1]:1", &open, [false, false]),
        ] {
            let guard = RequestGuard::new(address.parse().unwrap(), site);
            for (hosts, expected) in [(own, true), (private, expected[0]), (public, expected[1])] {
                for host in hosts.split(' ') {
                    assert_eq!(guard.accepts_host(host, site), expected, "{host} at {address}");
                }
            }
        }
        assert!(RequestGuard::new(([0; 4], 1).into(), &with_flag).accepts_host("db.example:1", &with_flag));
    }

    fn is_cross_site(method: &Method, given: &[(HeaderName, &'static str)]) -> bool {
        let mut headers = HeaderMap::new();
        for (name, value) in given {
            headers.insert(name.clone(), HeaderValue::from_static(value));
        }
        cross_site_refusal(method, &headers, &[]).is_some()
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
                assert_eq!(is_cross_site(&method, &headers), *refused, "{headers:?}");
            }
            assert!(!is_cross_site(&Method::GET, &headers), "a link from elsewhere: {headers:?}");
        }
    }
}
