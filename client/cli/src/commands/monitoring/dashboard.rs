//! `muster dashboard`
//!
//! The proxy adds this command's credentials to every request, so only the user's own browser tab may use it:
//!
//! - The printed address has a random token, which the first request exchanges for a cookie. Other users of the machine
//!   do not know the token, and browsers do not send the cookie with requests from other sites.
//! - Browsers send cookies to all ports of a host, so the address has a random name under `localhost`, and a request
//!   must come from the same origin.
//! - That name resolves to both loopback addresses, so the proxy holds its port on both. Otherwise another user could
//!   listen there, and receive the token.
//! - The listener refuses foreign host names, which defeats DNS rebinding.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{COOKIE, LOCATION, SET_COOKIE};
use actix_web::web::{self, Bytes, PayloadConfig, ServiceConfig};
use actix_web::{HttpRequest, HttpResponse};
use clap::Args;
use futures_util::future::try_join_all;
use muster_client::Client;
use muster_listener::{Limits, SiteConfig};
use rustix::io::Errno;
use subtle::ConstantTimeEq;
use uuid::Uuid;

use crate::child::TerminationSignals;
use crate::failure::{Failure, Status};
use crate::output;

const LIMITS: Limits = Limits {
    workers: Some(1),
    connections_per_worker: 128,
    calls: 1 << 16,
    buffer_bytes: 128 << 20,
    reserved_files: 256,
    header_timeout: Duration::from_secs(5),
    keep_alive: Duration::from_secs(60),
    response_timeout: Duration::from_secs(75),
    max_pending_bytes: 2 * MAX_BODY as u64,
    stall_timeout: Duration::from_secs(30),
    linger: Duration::from_secs(1),
    shutdown_seconds: 0,
};
/// The maximum size of a request body: the largest value that a node can be configured to accept.
const MAX_BODY: usize = 16 << 20;
/// The headers that are not forwarded: hop-by-hop headers, and the browser's own credentials and origin.
const LOCAL_HEADERS: [&str; 9] = [
    "authorization",
    "connection",
    "content-length",
    "cookie",
    "host",
    "origin",
    "sec-fetch-site",
    "transfer-encoding",
    "www-authenticate",
];

/// Serve the dashboard on localhost, with this command's credentials
///
/// This opens the dashboard of a secured cluster without importing a certificate into the browser. It prints an address
/// with a token, and runs until Ctrl-C.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster dashboard --secret secret
  muster dashboard --profile ops --endpoint https://n1:8050")]
pub(crate) struct Dashboard {
    /// Where to listen. Port 0 picks a free port. The traffic is not encrypted, so keep this on loopback
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:0")]
    listen: SocketAddr,
}

struct Proxy {
    client: Client,
    token: String,
    /// The name of the token cookie. It includes the port, because browsers share cookies between the ports of a host.
    cookie_name: String,
}

impl Dashboard {
    pub(crate) async fn run(self, client: Client) -> Result<(), Failure> {
        // Report wrong credentials or addresses now, rather than in the browser.
        client.admin().members().await?;
        let mut signals = TerminationSignals::install_handlers()?;
        let listeners = bind_with_loopback(self.listen)
            .map_err(|error| Failure::new(Status::Failed, format!("failed to listen on {}: {error}", self.listen)))?;
        let address = listeners[0].local_addr()?;
        let token = Uuid::new_v4().simple().to_string();
        let host = format!("{}.localhost", &Uuid::new_v4().simple().to_string()[..12]);
        let url = format!("http://{host}:{}/?token={token}", address.port());
        let proxy = Arc::new(Proxy { client, token, cookie_name: format!("muster-{}", address.port()) });
        let routes = move |routes: &mut ServiceConfig| {
            let proxy = proxy.clone();
            routes.app_data(PayloadConfig::new(MAX_BODY)).default_service(web::to(move |request, body| {
                let proxy = proxy.clone();
                async move { proxy.handle_request(request, body).await }
            }));
        };
        let serve = |listener| {
            // The proxy's token is the login.
            let needs_login = Some(Arc::new(|| true) as _);
            let site = SiteConfig { host_names: vec![host.clone()], needs_login, ..SiteConfig::default() };
            muster_listener::serve(listener, LIMITS, site, routes.clone()).map(|(server, _)| server)
        };
        let servers = listeners.into_iter().map(serve).collect::<Result<Vec<_>, _>>()?;
        output::print_line(&url)?;
        output::print_to_stderr(&format!(
            "Open this address in a browser. If it cannot find the host, use {address} instead. Ctrl-C stops the \
             dashboard."
        ));
        tokio::select! {
            ended = try_join_all(servers) => Ok(ended.map(drop)?),
            _ = signals.recv() => Ok(()),
        }
    }
}

/// Listens on `address`, and then on the same port of each loopback address that this machine has.
fn bind_with_loopback(address: SocketAddr) -> io::Result<Vec<TcpListener>> {
    let mut attempts = if address.port() == 0 { 20 } else { 1 };
    'attempts: loop {
        attempts -= 1;
        let mut listeners = vec![TcpListener::bind(address)?];
        let port = listeners[0].local_addr()?.port();
        #[expect(deprecated, reason = "only setting this option after the bind is a mistake")]
        let is_dual_stack = address.is_ipv6() && !listeners[0].only_v6()?;
        let is_covered = |ip: IpAddr| match address.ip() {
            own if own.is_unspecified() => own.is_ipv6() == ip.is_ipv6() || is_dual_stack,
            own => own == ip,
        };
        for ip in [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].into_iter().filter(|ip| !is_covered(*ip)) {
            match TcpListener::bind((ip, port)) {
                Ok(listener) => listeners.push(listener),
                Err(error) if error.kind() == ErrorKind::AddrInUse && attempts > 0 => continue 'attempts,
                Err(error) if error.kind() == ErrorKind::AddrInUse => {
                    return Err(io::Error::other(format!("another program listens on this port of {ip}")));
                }
                // The machine lacks this address, so nobody else can listen on it either.
                Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {}
                Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {}
                Err(error) => return Err(error),
            }
        }
        return Ok(listeners);
    }
}

impl Proxy {
    async fn handle_request(&self, request: HttpRequest, body: Bytes) -> HttpResponse {
        if request.query_string().strip_prefix("token=").is_some_and(|given| self.is_valid_token(given)) {
            let cookie = format!("{}={}; Path=/; HttpOnly; SameSite=Strict", self.cookie_name, self.token);
            return HttpResponse::SeeOther()
                .insert_header((SET_COOKIE, cookie))
                .insert_header((LOCATION, "/"))
                .finish();
        }
        if !self.is_authorized(&request) {
            return HttpResponse::Forbidden().body("Open the address that `muster dashboard` has printed.\n");
        }
        let headers = request.headers().iter().filter(|(name, _)| !LOCAL_HEADERS.contains(&name.as_str()));
        let headers = headers.map(|(name, value)| (name.to_string(), value.as_bytes().to_vec())).collect();
        let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
        let forwarded = match self.client.forward(request.method().as_str(), target, headers, body).await {
            Ok(forwarded) => forwarded,
            Err(error) => return HttpResponse::BadGateway().body(format!("{error}\n")),
        };
        let mut response =
            HttpResponse::build(StatusCode::from_u16(forwarded.status).unwrap_or(StatusCode::BAD_GATEWAY));
        for (name, value) in forwarded.headers {
            if !LOCAL_HEADERS.contains(&name.as_str()) {
                response.append_header((name, value));
            }
        }
        response.streaming(forwarded.body)
    }

    fn is_authorized(&self, request: &HttpRequest) -> bool {
        let site = request.headers().get("sec-fetch-site");
        let headers = request.headers().get_all(COOKIE).filter_map(|header| header.to_str().ok());
        let mut cookies = headers.flat_map(|header| header.split(';')).filter_map(|pair| pair.trim().split_once('='));
        site.is_none_or(|site| site == "same-origin" || site == "none")
            && cookies.any(|(name, value)| name == self.cookie_name && self.is_valid_token(value))
    }

    fn is_valid_token(&self, given: &str) -> bool {
        given.as_bytes().ct_eq(self.token.as_bytes()).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_held_on_every_loopback_address() {
        let listeners = bind_with_loopback("127.0.0.2:0".parse().unwrap());
        // macOS has only one loopback address for IPv4.
        let mut listeners = listeners.or_else(|_| bind_with_loopback("127.0.0.1:0".parse().unwrap())).unwrap();
        let address = listeners[0].local_addr().unwrap();
        for host in ["127.0.0.1", "::1"] {
            assert!(TcpListener::bind((host, address.port())).is_err(), "{host}");
        }
        // Another user has got one of the addresses first.
        listeners.drain(..listeners.len() - 1);
        assert!(bind_with_loopback(address).is_err());
    }
}
