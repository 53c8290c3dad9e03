//! Certificates, keys and tokens from files. A file that changes takes effect without a restart.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::Duration;
use std::{fmt, thread};

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// How often the files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A name in the certificate of every server that uses a cluster secret. No public CA signs such a name, so Muster's
/// clients accept it for any address, even one that a proxy or a published port has changed.
pub const ANY_SERVER: &str = "server.muster.invalid";

/// The prefix of the name of a CA that is derived from a cluster secret.
pub const CA_PREFIX: &str = "Muster authority ";

/// Issues client certificates on demand.
pub trait Issuer: fmt::Debug + Send + Sync {
    /// Returns the CA certificates that the client trusts.
    fn authorities(&self) -> Vec<CertificateDer<'static>>;

    /// Returns the client certificate for a new connection.
    fn identity(&self) -> Option<CertifiedKey>;
}

/// Appends the likely cause and fix to a TLS error. It matches on the error's text, because HTTP libraries hide the
/// error's type.
pub fn with_advice(error: &str) -> String {
    const ADVICE: [(&str, &str); 12] = [
        ("InvalidContentType", "the server does not use TLS; use http://"),
        (
            "UnknownIssuer",
            "the certificate was signed by an unknown CA; check --secret, --profile or --ca on a client, and \
             --tls-client-ca or --registry-ca on a server",
        ),
        ("BadSignature", "the certificate was signed by a different CA with the same name; check the CA file"),
        ("CaUsedAsEndEntity", "this is a CA certificate; use a certificate signed by that CA instead"),
        ("UnsupportedCertVersion", "X.509 v1 is unsupported; reissue it with an extension such as extendedKeyUsage"),
        ("UnsupportedSignatureAlgorithm", "reissue the certificate with SHA-256 and an RSA, P-256 or P-384 CA key"),
        ("not valid for name", "connect with a name that the certificate lists, or add this name to it"),
        ("not valid yet", "check the clocks of both machines"),
        ("certificate expired", "renew it, or check the clock of this machine"),
        ("CertificateExpired", "the peer rejected our certificate as expired; renew it, or check the clocks"),
        ("UnknownCA", "the peer does not trust our certificate's CA; use the same secret or CA on both sides"),
        ("failed to parse private key", "use an RSA, P-256, P-384 or Ed25519 key; P-521 is not supported"),
    ];
    match ADVICE.iter().find(|(sign, _)| error.contains(sign)) {
        Some((_, advice)) => format!("{error} ({advice})"),
        None => error.to_owned(),
    }
}

/// The error for a certificate, key or token file that cannot be used. The message names the file and the reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FileError(pub String);

/// A value that is loaded from files and reloaded when they change. If the new files are invalid, the old value stays
/// in use.
///
/// Each value has a background thread that checks its files, so a file that hangs does not block callers or other
/// values.
pub struct Reloading<T> {
    paths: Vec<PathBuf>,
    value: Arc<RwLock<Arc<T>>>,
}

impl<T: Send + Sync + 'static> Reloading<T> {
    /// Loads the value with `make`, which reads the files at `paths`, and starts watching those files.
    ///
    /// # Errors
    /// If the initial load fails.
    pub fn new(
        paths: Vec<PathBuf>,
        make: impl Fn() -> Result<T, FileError> + Send + Sync + 'static,
    ) -> Result<Self, FileError> {
        let first_contents = read_regular_files(&paths);
        let this = Self { paths: paths.clone(), value: Arc::new(RwLock::new(Arc::new(make()?))) };
        if !paths.is_empty() {
            let value = Arc::downgrade(&this.value);
            let thread = thread::Builder::new().name("reload".to_owned());
            if let Err(error) = thread.spawn(move || reload_on_change(&paths, first_contents, make, &value)) {
                log::warn!("a change of {this:?} takes effect only after a restart: {error}");
            }
        }
        Ok(this)
    }
}

impl<T> Reloading<T> {
    /// Returns the value. Never touches the disk.
    pub fn current(&self) -> Arc<T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_paths(&self.paths))
    }
}

/// Reloads the value whenever its files change, until it is dropped.
fn reload_on_change<T>(
    paths: &[PathBuf],
    mut known: Vec<Option<Vec<u8>>>,
    make: impl Fn() -> Result<T, FileError>,
    value: &Weak<RwLock<Arc<T>>>,
) {
    loop {
        thread::sleep(CHECK_INTERVAL);
        let Some(value) = value.upgrade() else { return };
        let current = read_regular_files(paths);
        if current == known {
            continue;
        }
        known = current;
        if let Some(path) = paths.iter().find(|path| !path.is_file()) {
            log::warn!("{} is missing or not a regular file; the earlier content stays in use", path.display());
            continue;
        }
        match make() {
            Ok(new) => {
                *value.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
                log::info!("{} changed, and the new content is in use", format_paths(paths));
            }
            Err(error) => log::warn!("{error}; the earlier content stays in use"),
        }
    }
}

/// Returns the content of each of `paths`, or `None` for a path that is not a readable regular file. Pipes are skipped,
/// because they can be read only once and may block.
fn read_regular_files(paths: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    paths.iter().map(|path| if path.is_file() { std::fs::read(path).ok() } else { None }).collect()
}

fn format_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" or ")
}

/// Returns the rustls crypto provider.
#[expect(deprecated, reason = "the other provider adds post-quantum key exchange, but takes minutes to compile")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads a certificate with its chain, and its private key. Both are in PEM.
///
/// # Errors
/// When a file cannot be read, or the two do not belong together.
pub fn identity(cert: &Path, key: &Path) -> Result<CertifiedKey, FileError> {
    let chain = read_certificates(cert)?;
    let private = PrivateKeyDer::from_pem_slice(&read_file(key)?)
        .map_err(|_| FileError::of(key, "it contains no unencrypted private key in PEM format"))?;
    CertifiedKey::from_der(chain, private, &provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => FileError::of(key, format!("it is not the key of {}", cert.display())),
        error @ rustls::Error::InvalidCertificate(_) => FileError::of(cert, with_advice(&error.to_string())),
        error => FileError::of(key, with_advice(&error.to_string())),
    })
}

/// Reads CA certificates in PEM format.
///
/// # Errors
/// When the file cannot be read or contains no certificate.
pub fn ca_certificates(path: &Path) -> Result<Arc<RootCertStore>, FileError> {
    let mut roots = RootCertStore::empty();
    read_certificates(path)?
        .into_iter()
        .try_for_each(|one| roots.add(one))
        .map_err(|error| FileError::of(path, error))?;
    Ok(Arc::new(roots))
}

/// Reads the token of a registry: one word of at least 16 visible ASCII characters.
///
/// # Errors
/// When the file cannot be read or does not contain a valid token.
pub fn token(path: &Path) -> Result<String, FileError> {
    match read_file(path)?.trim_ascii() {
        word if word.len() >= 16 && word.iter().all(u8::is_ascii_graphic) => Ok(String::from_utf8_lossy(word).into()),
        _ => {
            Err(FileError::of(path, "a token is one word of at least 16 characters; `openssl rand -hex 16` makes one"))
        }
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    match CertificateDer::pem_slice_iter(&read_file(path)?).collect::<Result<Vec<_>, _>>() {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(FileError::of(path, "it contains no certificate in PEM format")),
    }
}

fn read_file(path: &Path) -> Result<Vec<u8>, FileError> {
    std::fs::read(path).map_err(|error| FileError::of(path, error))
}

impl FileError {
    /// Creates an error that says why the file at `path` cannot be used.
    pub fn of(path: &Path, why: impl fmt::Display) -> Self {
        Self(format!("cannot use {}: {why}", path.display()))
    }
}
