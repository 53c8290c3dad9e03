//! How a client proves who it is, and which servers it trusts.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_common::tls::{self, ANY_SERVER, CA_PREFIX, FileError, Issuer, Renewing};
use reqwest::header::HeaderValue;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::error::Error;

/// The credentials of a client. By default it has none, and trusts the authorities of the system.
///
/// The files are in PEM format. New connections use their present content.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    /// The authorities that may sign the certificates of servers, in place of the system's.
    pub ca: Option<PathBuf>,
    /// This client's certificate and its private key. Without a [`Login`], the certificate's common name is the user.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// The user. Only nodes get it.
    pub login: Option<Login>,
    /// The file with the token that registries ask for. Only registries get it.
    pub registry_token: Option<PathBuf>,
    /// The cluster's secret, which only Muster's own programs have. With it, all addresses use TLS.
    pub issuer: Option<Arc<dyn Issuer>>,
}

/// The credentials of a user.
#[derive(Clone)]
pub enum Login {
    /// The name and the password.
    Password(String, String),
    /// A token from [`Client::login`](super::Client::login).
    Token(String),
}

impl Credentials {
    /// The credentials in a folder from `muster user profile`.
    pub fn of_profile(directory: impl AsRef<Path>) -> Self {
        let file = |name| directory.as_ref().join(name);
        Self { ca: Some(file("ca.pem")), identity: Some((file("cert.pem"), file("key.pem"))), ..Self::default() }
    }

    /// The settings of TLS.
    ///
    /// # Errors
    /// When a file cannot be used.
    pub fn tls(&self) -> Result<ClientConfig, FileError> {
        let authorities = self
            .ca
            .clone()
            .map(|path| Renewing::new(vec![path.clone()], move || tls::authorities(&path).map(Arc::unwrap_or_clone)));
        let verifier = Verifier {
            authorities: authorities.transpose()?,
            issuer: self.issuer.clone(),
            algorithms: tls::provider().signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| FileError(error.to_string()))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let identity = match (self.identity.clone(), self.issuer.clone()) {
            (Some((cert, key)), _) => {
                Identity::Files(Renewing::new(vec![cert.clone(), key.clone()], move || tls::identity(&cert, &key))?)
            }
            (None, Some(issuer)) => Identity::Issued(issuer),
            (None, None) => return Ok(builder.with_no_client_auth()),
        };
        let mut config = builder.with_client_cert_resolver(Arc::new(identity));
        // A resumed session would keep a certificate whose files were replaced.
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// The scheme of addresses without one. It is that of the `first` address if that has one.
    pub fn scheme(&self, first: Option<&str>) -> &'static str {
        match first.and_then(|url| url.split_once("://")) {
            _ if self.issuer.is_some() => "https",
            Some((scheme, _)) if scheme.eq_ignore_ascii_case("https") => "https",
            None if self.ca.is_some() || self.identity.is_some() => "https",
            _ => "http",
        }
    }
}

impl Login {
    /// The value of the header `Authorization`.
    pub fn authorization(&self) -> String {
        match self {
            Self::Password(name, password) => format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))),
            Self::Token(token) => format!("Bearer {token}"),
        }
    }

    pub(super) fn header(&self) -> Result<HeaderValue, Error> {
        let invalid = |_| Error::Invalid("the token has characters that no token has".to_owned());
        let mut header = HeaderValue::try_from(self.authorization()).map_err(invalid)?;
        header.set_sensitive(true);
        Ok(header)
    }
}

/// Shows no secret.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Login")
    }
}

/// The client's certificate and key.
#[derive(Debug)]
enum Identity {
    Files(Renewing<CertifiedKey>),
    Issued(Arc<dyn Issuer>),
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        match self {
            Self::Files(files) => Some(files.current()),
            Self::Issued(issuer) => issuer.identity().map(Arc::new),
        }
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn verifier(roots: Arc<RootCertStore>) -> Result<Arc<WebPkiServerVerifier>, rustls::Error> {
    let none = |_| rustls::Error::General("no authority is trusted; name one with --ca".to_owned());
    WebPkiServerVerifier::builder_with_provider(roots, tls::provider()).build().map_err(none)
}

/// The authorities that may sign [`ANY_SERVER`]. A company's authority might sign that name for any of its users.
fn of_secrets(all: &RootCertStore) -> Arc<RootCertStore> {
    let roots = all.roots.iter().filter(|root| String::from_utf8_lossy(&root.subject).contains(CA_PREFIX));
    Arc::new(roots.cloned().collect())
}

/// The system's authorities. They are read for the first connection that needs them, because that takes milliseconds.
static SYSTEM: LazyLock<Result<Arc<WebPkiServerVerifier>, rustls::Error>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    verifier(Arc::new(roots))
});

/// The usual verification of rustls, with authorities that may change.
#[derive(Debug)]
struct Verifier {
    /// `None`: those of the system.
    authorities: Option<Renewing<RootCertStore>>,
    issuer: Option<Arc<dyn Issuer>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify_name =
            |roots, name: &ServerName<'_>| verifier(roots)?.verify_server_cert(certificate, chain, name, ocsp, now);
        let verify = |roots: Arc<RootCertStore>| {
            verify_name(roots.clone(), name).or_else(|error| {
                let Ok(any) = ServerName::try_from(ANY_SERVER) else { return Err(error) };
                verify_name(of_secrets(&roots), &any).map_err(|_| error)
            })
        };
        let by_authorities = || match &self.authorities {
            Some(given) => verify(given.current()),
            None => SYSTEM.clone()?.verify_server_cert(certificate, chain, name, ocsp, now),
        };
        let Some(issuer) = &self.issuer else { return by_authorities() };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(issuer.authorities());
        match verify(Arc::new(roots)) {
            Err(_) if self.authorities.is_some() => by_authorities(),
            by_secret => by_secret,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
