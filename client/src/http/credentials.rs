//! How a client proves who it is, and which servers it trusts.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_common::text;
use muster_common::tls::{self, ANY_SERVER, CA_PREFIX, Issuer, Reloading, Source};
use reqwest::header::HeaderValue;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::error::Error;
use crate::api::kv::Consistency;

/// The credentials of a client. By default it is anonymous and trusts the system's CAs.
///
/// Certificates and keys are in PEM format, and come from files or from memory:
///
/// ```no_run
/// # use muster_client::{Credentials, Source};
/// # fn example(certificate: String, key: String) {
/// let credentials = Credentials::default()
///     .with_ca(Source::file("/etc/muster/ca.pem"))
///     .with_identity(Source::memory(certificate), Source::memory(key));
/// # }
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Credentials {
    /// The CA certificates that verify servers, instead of the system's CAs.
    pub ca: Option<Source>,
    /// This client's certificate and its private key. Without a [`Login`], the certificate's common name is the user.
    pub identity: Option<(Source, Source)>,
    /// The user's password or token, which is sent only to nodes.
    pub login: Option<Login>,
    /// The cluster's secret, which only Muster's own programs have. If it is set, all connections use TLS.
    pub issuer: Option<Arc<dyn Issuer>>,
    /// The directory that these credentials come from.
    pub(super) profile: Option<PathBuf>,
}

/// A client's certificate and key, which are reloaded when their files change.
pub(super) type CertificateFiles = Arc<Reloading<CertifiedKey>>;

/// The credentials of a user.
#[derive(Clone)]
#[non_exhaustive]
pub enum Login {
    /// The name and the password.
    Password(String, String),
    /// A token from [`Client::login`](super::Client::login).
    Token(String),
}

impl Credentials {
    /// Returns the credentials in a directory written by `muster user profile`. If it has a file `consistency`, that sets
    /// the default of [`Builder::consistency`](super::Builder::consistency).
    pub fn from_profile(directory: impl AsRef<Path>) -> Self {
        let file = |name| Source::File(directory.as_ref().join(name));
        let this = Self { profile: Some(directory.as_ref().to_owned()), ..Self::default() };
        this.with_ca(file("ca.pem")).with_identity(file("cert.pem"), file("key.pem"))
    }

    pub(super) fn read_consistency_of_profile(&self) -> Result<Option<Consistency>, Error> {
        let Some(path) = self.profile.as_ref().map(|profile| profile.join("consistency")) else { return Ok(None) };
        let invalid = |why: &dyn fmt::Display| Error::Invalid(format!("cannot use {}: {why}", path.display()));
        match text::read_file(&path, text::MAX_SETTINGS_BYTES) {
            Ok(text) => text.trim().parse().map(Some).map_err(|why| invalid(&why)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(invalid(&error)),
        }
    }

    /// Sets the CA certificates that verify servers, instead of the system's CAs.
    #[must_use]
    pub fn with_ca(self, certificates: Source) -> Self {
        Self { ca: Some(certificates), ..self }
    }

    /// Sets this client's certificate and its private key.
    #[must_use]
    pub fn with_identity(self, certificate: Source, key: Source) -> Self {
        Self { identity: Some((certificate, key)), ..self }
    }

    /// Sets the user's password or token.
    #[must_use]
    pub fn with_login(self, login: Login) -> Self {
        Self { login: Some(login), ..self }
    }

    /// Builds the TLS configuration.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a file cannot be read, a certificate or key is malformed, or the two do not match.
    pub fn tls(&self) -> Result<ClientConfig, Error> {
        self.load_tls().map(|(config, _)| config)
    }

    /// Like [`Self::tls`], but also returns the certificate that follows its files.
    pub(super) fn load_tls(&self) -> Result<(ClientConfig, Option<CertificateFiles>), Error> {
        let cas = self.ca.clone().map(|source| {
            Reloading::new(source.paths(), move || tls::load_ca_certificates(&source).map(Arc::unwrap_or_clone))
        });
        let verifier = ServerVerifier {
            cas: cas.transpose().map_err(Error::from_file_error)?,
            issuer: self.issuer.clone(),
            algorithms: tls::crypto_provider().signature_verification_algorithms,
        };
        let builder = ClientConfig::builder_with_provider(tls::crypto_provider()).with_safe_default_protocol_versions();
        #[expect(clippy::expect_used, reason = "the provider is fixed, so this does not depend on any input")]
        let builder = builder.expect("the provider supports the default TLS versions");
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let given = self.identity.clone().map(|(cert, key)| {
            Reloading::new([cert.paths(), key.paths()].concat(), move || tls::load_certified_key(&cert, &key))
        });
        let given = given.transpose().map_err(Error::from_file_error)?.map(Arc::new);
        let identity = match (given.clone(), self.issuer.clone()) {
            (Some(given), _) => Identity::Given(given),
            (None, Some(issuer)) => Identity::Issued(issuer),
            (None, None) => return Ok((builder.with_no_client_auth(), None)),
        };
        let mut config = builder.with_client_cert_resolver(Arc::new(identity));
        // Disable TLS session resumption, because a resumed session would keep using the old client certificate after
        // its files were replaced.
        config.resumption = Resumption::disabled();
        Ok((config, given))
    }

    /// Returns the scheme for the addresses of nodes. It is `https` if a CA, a client certificate or the cluster's secret
    /// is set, and otherwise the scheme of `first`, the first configured address.
    pub fn scheme(&self, first: Option<&str>) -> &'static str {
        let is_https = first.and_then(|url| url.split_once("://")).is_some_and(|it| it.0.eq_ignore_ascii_case("https"));
        if is_https || self.requires_tls() { "https" } else { "http" }
    }

    /// Whether nodes are never contacted in plain text, whatever their addresses say.
    pub(crate) fn requires_tls(&self) -> bool {
        self.issuer.is_some() || self.ca.is_some() || self.identity.is_some()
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

    pub(crate) fn to_header_value(&self) -> Result<HeaderValue, Error> {
        let invalid = |_| {
            Error::Invalid("invalid token: it contains characters that are not allowed in an HTTP header".to_owned())
        };
        let mut header = HeaderValue::try_from(self.authorization()).map_err(invalid)?;
        header.set_sensitive(true);
        Ok(header)
    }
}

/// Prints only the type name, so that passwords and tokens never appear in logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Login")
    }
}

/// The client's certificate and key.
#[derive(Debug)]
enum Identity {
    Given(CertificateFiles),
    Issued(Arc<dyn Issuer>),
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        match self {
            Self::Given(identity) => Some(identity.current()),
            Self::Issued(issuer) => issuer.issue_client_certificate().map(Arc::new),
        }
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn build_webpki_verifier(roots: Arc<RootCertStore>) -> Result<Arc<WebPkiServerVerifier>, rustls::Error> {
    let none = |_| rustls::Error::General("no CA is trusted; specify one with --ca".to_owned());
    WebPkiServerVerifier::builder_with_provider(roots, tls::crypto_provider()).build().map_err(none)
}

/// Selects the CAs in `all` that were derived from a cluster secret. Only these CAs are trusted to sign the name
/// [`ANY_SERVER`], because a corporate CA might issue a certificate with that name to any of its users.
fn cas_from_cluster_secret(all: &RootCertStore) -> Arc<RootCertStore> {
    let roots = all.roots.iter().filter(|root| String::from_utf8_lossy(&root.subject).contains(CA_PREFIX));
    Arc::new(roots.cloned().collect())
}

/// The verifier for the system's CAs. It is created lazily, because loading the CAs takes several milliseconds.
static SYSTEM_VERIFIER: LazyLock<Result<Arc<WebPkiServerVerifier>, rustls::Error>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    build_webpki_verifier(Arc::new(roots))
});

/// The standard rustls verification, with CAs that can be reloaded.
#[derive(Debug)]
struct ServerVerifier {
    /// The trusted CAs, or `None` to use the system's CAs.
    cas: Option<Reloading<RootCertStore>>,
    issuer: Option<Arc<dyn Issuer>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify_name = |roots, name: &ServerName<'_>| {
            build_webpki_verifier(roots)?.verify_server_cert(certificate, chain, name, ocsp, now)
        };
        let verify = |roots: Arc<RootCertStore>| {
            verify_name(roots.clone(), name).or_else(|error| {
                let Ok(any) = ServerName::try_from(ANY_SERVER) else { return Err(error) };
                verify_name(cas_from_cluster_secret(&roots), &any).map_err(|_| error)
            })
        };
        let by_cas = || match &self.cas {
            Some(given) => verify(given.current()),
            None => SYSTEM_VERIFIER.clone()?.verify_server_cert(certificate, chain, name, ocsp, now),
        };
        let Some(issuer) = &self.issuer else { return by_cas() };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(issuer.trusted_cas());
        match verify(Arc::new(roots)) {
            Err(_) if self.cas.is_some() => by_cas(),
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
