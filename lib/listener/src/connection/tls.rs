//! Accepts a connection: the TLS handshake and the client's certificate.
//!
//! ```text
//! first byte 0x16 ──> TLS handshake ──┐
//! any other ──────────────────────────┴──> `PRI`: HTTP/2, else HTTP/1.1
//! ```
//!
//! A client without TLS or without a required certificate may still connect. It can use health checks, and gets a clear
//! error for everything else.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::Args;
use muster_common::rate_limit::LogRateLimit;
use muster_common::tls::{self, CA_PREFIX, FileError, Reloading};
use muster_secret::{CertificateAuthority, SecretFile, Secrets};
use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use x509_cert::Certificate;
use x509_cert::der::Decode;

use super::profiles::{AcceptExpiredProfiles, PROFILE_EXPIRED, ProfileTracker, ProfilesInUse, TrackedConnection};
use crate::SiteConfig;
use crate::{Peer, SecurityError};

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;
/// How often a server renews the certificate that it signs for itself with the cluster secret.
const CERTIFICATE_RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The number of local addresses for which a certificate is cached.
const MAX_ADDRESSES: usize = 64;
/// How often the server checks that the CA of a client's certificate has not been rotated out.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const NEEDS_TLS_AND_CREDENTIALS: &str = "this server needs TLS and credentials; use --secret or --profile, `muster dashboard` \
    for a browser, or https:// in other clients";

static FAILED_HANDSHAKES: LogRateLimit = LogRateLimit::new();
static EXPIRED_PROFILES: LogRateLimit = LogRateLimit::new();

/// The TLS flags.
#[derive(Args, Debug, Clone, Default, PartialEq, Eq)]
#[group(skip)]
pub struct TlsFlags {
    /// File with the cluster's secret, from `muster secret new`
    ///
    /// With a secret, all traffic is encrypted and every client needs credentials. Changes to the file take effect
    /// without a restart. None by default, which leaves the server open.
    #[arg(long, env = "MUSTER_SECRET", value_name = "FILE")]
    pub secret: Option<PathBuf>,

    /// Extra host name or address for the certificate that --secret generates
    ///
    /// Repeat the flag for several names. By default, the certificate covers the server's own names and addresses.
    #[arg(long, env = "MUSTER_TLS_NAME", value_name = "NAME", value_delimiter = ',', value_parser = parse_server_name)]
    pub tls_name: Vec<String>,

    /// The server's certificate chain, in PEM
    ///
    /// Clients must then use TLS, except for health checks. Changes to the file take effect without a restart. None by
    /// default.
    #[arg(long, env = "MUSTER_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,

    /// The private key for --tls-cert, in PEM
    ///
    /// None by default.
    #[arg(long, env = "MUSTER_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// Require client certificates signed by a CA in this PEM file
    ///
    /// None by default.
    #[arg(long, env = "MUSTER_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
}

/// A server's TLS configuration. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Tls {
    setup: Arc<Reloading<CertificateFiles>>,
    secret: Option<SecretFile>,
    profiles: Option<Arc<ProfileTracker>>,
    /// The names for the certificates that the server signs with the secret.
    names: Arc<[String]>,
    needs_certificate: bool,
    clock: Arc<Clock>,
    /// The address by which clients reach the server through NAT.
    external_address: Arc<Mutex<watch::Receiver<Option<IpAddr>>>>,
}

/// The wall clock used to sign certificates and to validate client certificates.
struct Clock(Mutex<Box<dyn Fn() -> SystemTime + Send>>);

/// The content of the certificate files.
struct CertificateFiles {
    /// The certificate and key from `--tls-cert` and `--tls-key`, or `None` if the server signs its own certificates
    /// with the cluster secret.
    identity: Option<Arc<CertifiedKey>>,
    client_cas: RootCertStore,
    /// The cached TLS configurations, by the local IP address that clients connect to, and the external one.
    configs: Mutex<HashMap<Vec<IpAddr>, CachedConfig>>,
}

struct CachedConfig {
    config: Arc<ServerConfig>,
    created_at: SystemTime,
    secrets: Option<Arc<Secrets>>,
}

/// A connection, with or without TLS.
pub(crate) type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

fn parse_server_name(text: &str) -> Result<String, &'static str> {
    if text.parse::<IpAddr>().is_ok() { Ok(text.to_owned()) } else { crate::parse_host_name(text) }
}

impl TlsFlags {
    /// Loads the files, or returns `None` if the server has no TLS. `names` are the server's host names from other
    /// flags.
    ///
    /// # Errors
    /// When the flags are incomplete, or a file is missing or cannot be used.
    pub fn load_tls(&self, names: &[String]) -> Result<Option<Tls>, SecurityError> {
        if *self == Self::default() {
            return Ok(None);
        }
        for (flag, path) in [("--tls-key", &self.tls_key), ("--secret", &self.secret)] {
            path.iter().for_each(|path| crate::warn_unless_private(flag, path));
        }
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let mut names = [names, &self.tls_name, &[&host, "localhost", "127.0.0.1", "::1"].map(String::from)].concat();
        names.retain(|name| parse_server_name(name).is_ok());
        let paths = [&self.tls_cert, &self.tls_key, &self.tls_client_ca].into_iter().flatten().cloned();
        let flags = self.clone();
        let secret = self.secret.as_deref().map(SecretFile::open).transpose()?;
        // Check the flag combination here, because clap's `requires` does not see flags from the configuration file.
        if !matches!((&self.tls_cert, &self.tls_key, &secret), (Some(_), Some(_), _) | (None, None, Some(_))) {
            return Err(SecurityError::IncompleteTlsFlags);
        }
        let tls = Tls {
            profiles: secret.clone().map(|secret| Arc::new(ProfileTracker::new(secret))),
            secret,
            setup: Arc::new(Reloading::new(paths.collect(), move || flags.read_certificate_files())?),
            names: names.into(),
            needs_certificate: self.tls_client_ca.is_some(),
            clock: Arc::default(),
            external_address: Arc::new(Mutex::new(watch::channel(None).1)),
        };
        if tls.certificate_expiry().is_some_and(|expiry| expiry < SystemTime::now()) {
            log::warn!(
                event = "certificate_expired";
                "the certificate of --tls-cert has expired, so clients will refuse it; replace its file"
            );
        }
        Ok(Some(tls))
    }

    fn read_certificate_files(&self) -> Result<CertificateFiles, FileError> {
        let identity = match (&self.tls_cert, &self.tls_key) {
            (Some(cert), Some(key)) => {
                Some(Arc::new(tls::load_certified_key(&tls::Source::file(cert), &tls::Source::file(key))?))
            }
            _ => None,
        };
        let given =
            self.tls_client_ca.as_ref().map(|path| tls::load_ca_certificates(&tls::Source::file(path))).transpose()?;
        let client_cas = given.map_or_else(RootCertStore::empty, Arc::unwrap_or_clone);
        Ok(CertificateFiles { identity, client_cas, configs: Mutex::default() })
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self(Mutex::new(Box::new(SystemTime::now)))
    }
}

impl Clock {
    fn now(&self) -> SystemTime {
        self.0.lock()()
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        self.now().duration_since(SystemTime::UNIX_EPOCH).ok().map(UnixTime::since_unix_epoch)
    }
}

impl std::fmt::Debug for Clock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Clock").finish_non_exhaustive()
    }
}

impl Tls {
    /// Replaces the system clock with `now` for signing and validating certificates, in all clones of this value.
    pub fn set_clock(&self, now: impl Fn() -> SystemTime + Send + 'static) {
        *self.clock.0.lock() = Box::new(now);
    }

    /// Adds the current value of `address` to the certificates that the server signs, in all clones of this value.
    pub fn set_external_address(&self, address: watch::Receiver<Option<IpAddr>>) {
        *self.external_address.lock() = address;
    }

    /// The cluster's secret, if the server has it.
    pub fn secret(&self) -> Option<&SecretFile> {
        self.secret.as_ref()
    }

    /// Returns who uses which profile, or `None` unless a rotation of the secret is between its first two steps.
    pub fn profiles_in_use(&self) -> Option<ProfilesInUse> {
        self.profiles.as_ref()?.profiles_in_use()
    }

    /// Counts a connection for [`Self::profiles_in_use`] until the result is dropped.
    pub(crate) fn track_connection(&self, peer: &Peer) -> Option<TrackedConnection> {
        self.profiles.as_ref()?.track(peer)
    }

    /// The current time on the clock that validates certificates.
    pub(crate) fn unix_time(&self) -> Duration {
        self.clock.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }

    /// The host names and addresses of the server.
    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether the secret requires credentials from every client.
    pub fn is_secret_enforced(&self) -> bool {
        self.secret.as_ref().is_some_and(|secret| secret.current().is_enforced())
    }

    /// Whether clients must use TLS. This is false while a cluster without security is migrating to `--secret`, and
    /// still accepts plaintext.
    pub fn is_required(&self) -> bool {
        self.needs_certificate || self.is_secret_enforced() || self.setup.current().identity.is_some()
    }

    /// Whether all clients must present a certificate.
    pub fn requires_client_certificate(&self) -> bool {
        self.needs_certificate
    }

    /// Whether a secret or `--tls-client-ca` keeps out clients without credentials.
    pub fn needs_credentials(&self) -> bool {
        self.needs_certificate || self.is_secret_enforced()
    }

    /// Returns the earliest expiry in the `--tls-cert` chain, or `None` if the server renews its own certificate.
    pub fn certificate_expiry(&self) -> Option<SystemTime> {
        let identity = self.setup.current().identity.clone()?;
        let chain = identity.cert.iter().filter_map(|der| Certificate::from_der(der).ok());
        chain.map(|one| SystemTime::UNIX_EPOCH + one.tbs_certificate().validity().not_after.to_unix_duration()).min()
    }

    /// Returns why the certificate files cannot be reloaded, if they cannot.
    pub fn reload_error(&self) -> Option<tls::ReloadError> {
        self.setup.reload_error()
    }

    fn has_secret_ca_named(&self, name: &str) -> bool {
        self.secret.iter().any(|secret| secret.current().certificate_authorities().iter().any(|ca| ca.name() == name))
    }

    /// Returns the configuration for clients that connect to this local address.
    fn server_config_for(&self, address: IpAddr) -> io::Result<Arc<ServerConfig>> {
        let now = self.clock.now();
        let setup = self.setup.current();
        let secrets = self.secret.as_ref().map(SecretFile::current);
        let addresses = Vec::from_iter([Some(address), *self.external_address.lock().borrow()].into_iter().flatten());
        let mut configs = setup.configs.lock();
        if let Some(cached) = configs.get(&addresses)
            && now.duration_since(cached.created_at).is_ok_and(|age| age < CERTIFICATE_RENEWAL_INTERVAL)
            && cached.secrets.as_ref().map(Arc::as_ptr) == secrets.as_ref().map(Arc::as_ptr)
        {
            return Ok(cached.config.clone());
        }
        if configs.len() == MAX_ADDRESSES {
            configs.clear();
        }
        let config =
            Arc::new(self.build_server_config(&setup, secrets.as_deref(), &addresses).map_err(io::Error::other)?);
        configs.insert(addresses, CachedConfig { config: config.clone(), created_at: now, secrets });
        Ok(config)
    }

    fn build_server_config(
        &self,
        setup: &CertificateFiles,
        secrets: Option<&Secrets>,
        addresses: &[IpAddr],
    ) -> Result<ServerConfig, Box<dyn std::error::Error + Send + Sync>> {
        let identity = match &setup.identity {
            Some(identity) => identity.clone(),
            None => {
                let names = Vec::from_iter(self.names.iter().cloned().chain(addresses.iter().map(IpAddr::to_string)));
                let ca = secrets.ok_or("no TLS certificate or cluster secret configured")?.signing_ca();
                Arc::new(ca.issue_server_certificate(&names, self.clock.now())?.into_identity()?)
            }
        };
        let mut client_cas = setup.client_cas.clone();
        client_cas.add_parsable_certificates(
            secrets.iter().flat_map(|all| all.certificate_authorities()).map(CertificateAuthority::der),
        );
        let clients = match client_cas {
            none if none.is_empty() => WebPkiClientVerifier::no_client_auth(),
            some => WebPkiClientVerifier::builder_with_provider(some.into(), tls::crypto_provider())
                .allow_unauthenticated()
                .build()?,
        };
        let mut config = ServerConfig::builder_with_details(tls::crypto_provider(), self.clock.clone())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(AcceptExpiredProfiles(clients)))
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
        // Prefer HTTP/2, because a proxy that offers both protocols may forward gRPC calls, which need it.
        config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        Ok(config)
    }
}

/// Performs the TLS handshake if the client starts one.
pub(crate) async fn accept_with_optional_tls(site: &SiteConfig, stream: TcpStream) -> io::Result<(Socket, Peer)> {
    let mut peer = Peer::new(stream.peer_addr().ok());
    let Some(tls) = &site.tls else { return Ok((Either::Left(stream), peer)) };
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE] {
        peer.missing_credential = tls.is_required().then_some(match tls.secret {
            Some(_) => NEEDS_TLS_AND_CREDENTIALS,
            None => "this server needs TLS; use https://",
        });
        return Ok((Either::Left(stream), peer));
    }
    let client = stream.peer_addr()?;
    let mut config = tls.server_config_for(stream.local_addr()?.ip().to_canonical())?;
    if site.reason_to_refuse_http2().is_some() {
        // Clients that speak both protocols then choose HTTP/1.1.
        Arc::make_mut(&mut config).alpn_protocols.reverse();
    }
    let stream = TlsAcceptor::from(config).accept(stream).await.inspect_err(|error| {
        if error.kind() == io::ErrorKind::InvalidData
            && let Some(suppressed) = FAILED_HANDSHAKES.try_acquire()
        {
            log::warn!(
                event = "tls_handshake_failed", client:%, error:%, suppressed;
                "TLS handshake with the client at {} failed: {}{suppressed}",
                client.ip(),
                tls::append_tls_error_hint(&error.to_string())
            );
        }
    })?;
    peer.has_tls = true;
    match stream.get_ref().1.peer_certificates().and_then(<[_]>::first) {
        Some(certificate) => peer.set_identity_from_certificate(certificate),
        None => peer.missing_credential = tls.needs_certificate.then_some("this server needs a client certificate"),
    }
    if peer.has_expired_profile(|| tls.unix_time()) {
        let user = peer.name.take().unwrap_or_default();
        peer.missing_credential = Some(PROFILE_EXPIRED);
        if let Some(suppressed) = EXPIRED_PROFILES.try_acquire() {
            log::warn!(
                event = "profile_expired", user, client:%, suppressed;
                "the user {user:?} at {} connected with an expired profile{suppressed}",
                client.ip()
            );
        }
    }
    Ok((Either::Right(Box::new(stream)), peer))
}

/// Waits until the connection is no longer allowed: either a secret rotation has removed the CA that signed the
/// client's certificate, or the connection is plaintext and TLS has become mandatory.
pub(crate) async fn wait_until_connection_is_disallowed(
    tls: Option<&Tls>,
    peer: &Peer,
    mut reloads: watch::Receiver<()>,
) {
    let issuer = peer.issuer.as_deref().filter(|issuer| issuer.starts_with(CA_PREFIX));
    let is_served_plain = !peer.has_tls && peer.missing_credential.is_none();
    if let Some(tls) = tls.filter(|tls| tls.secret.is_some() && (issuer.is_some() || is_served_plain)) {
        while reloads.changed().await.is_ok() {
            if issuer.map_or_else(|| tls.is_required(), |issuer| !tls.has_secret_ca_named(issuer)) {
                return;
            }
        }
    }
    std::future::pending().await
}

/// Returns a channel that signals each reload of the secret or the certificates, so that the connections of this thread
/// share one timer. A clone of the receiver also reports the reloads from before it was made, because a reload may
/// overlap with a handshake.
pub(crate) fn spawn_reload_watcher(tls: Option<&Tls>) -> watch::Receiver<()> {
    let (reloaded, reloads) = watch::channel(());
    if let Some(Tls { secret: Some(secret), setup, .. }) = tls.cloned() {
        let mut known = (secret.current(), setup.current());
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(REVOCATION_CHECK_INTERVAL).await;
                let current = (secret.current(), setup.current());
                if !Arc::ptr_eq(&known.0, &current.0) || !Arc::ptr_eq(&known.1, &current.1) {
                    known = current;
                    reloaded.send_replace(());
                }
            }
        });
    }
    reloads
}

/// Returns the underlying TCP stream.
pub(crate) fn underlying_tcp_stream(socket: &Socket) -> &TcpStream {
    match socket {
        Either::Left(stream) => stream,
        Either::Right(stream) => stream.get_ref().0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_daily_and_after_a_clock_reset() {
        let secret = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&secret, Secrets::generate(false).unwrap().to_text()).unwrap();
        let tls =
            TlsFlags { secret: Some(secret.path().to_owned()), ..TlsFlags::default() }.load_tls(&[]).unwrap().unwrap();
        let address = IpAddr::from([127, 0, 0, 1]);
        let is_renewed = |created_at: SystemTime| {
            let old = tls.server_config_for(address).unwrap();
            tls.setup.current().configs.lock().get_mut(&vec![address]).unwrap().created_at = created_at;
            !Arc::ptr_eq(&old, &tls.server_config_for(address).unwrap())
        };
        assert!(!is_renewed(SystemTime::now() - CERTIFICATE_RENEWAL_INTERVAL / 2));
        assert!(is_renewed(SystemTime::now() - CERTIFICATE_RENEWAL_INTERVAL));
        assert!(is_renewed(SystemTime::now() + CERTIFICATE_RENEWAL_INTERVAL));
    }
}
