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

/// Every server with a secret has this name in its certificate. No public authority signs such a name. So Muster's
/// clients accept it for any address, which a proxy or a published port may have changed.
pub const ANY_SERVER: &str = "server.muster.invalid";

/// The name of a secret's authority begins with this.
pub const CA_PREFIX: &str = "Muster authority ";

/// Makes the certificates of a client on demand.
pub trait Issuer: fmt::Debug + Send + Sync {
    /// The authorities that the client trusts.
    fn authorities(&self) -> Vec<CertificateDer<'static>>;

    /// A certificate for a new connection.
    fn identity(&self) -> Option<CertifiedKey>;
}

/// Adds the cause and the cure to an error of TLS. It takes the text, because HTTP libraries hide the error's type.
pub fn explained(error: &str) -> String {
    const ADVICE: [(&str, &str); 12] = [
        ("InvalidContentType", "the server has no TLS; use http://"),
        (
            "UnknownIssuer",
            "its authority is not trusted here; use the cluster's secret or a present profile, or name the authority: clients have --ca, and servers have --tls-client-ca and --registry-ca",
        ),
        ("BadSignature", "another authority of the same name has signed it; use the file of the right authority"),
        ("CaUsedAsEndEntity", "it is the certificate of an authority; use a certificate that the authority has signed"),
        ("UnsupportedCertVersion", "it has X.509 version 1; sign it again with an extension, such as extendedKeyUsage"),
        ("UnsupportedSignatureAlgorithm", "sign it again with SHA-256, by an authority with RSA, P-256 or P-384"),
        ("not valid for name", "use one of its names, or add this name to it"),
        ("not valid yet", "check the clocks of both machines"),
        ("certificate expired", "renew it, or check the clock of this machine"),
        ("CertificateExpired", "the other side finds this side's certificate expired; renew it, or check the clocks"),
        ("UnknownCA", "the other side does not trust this side's authority; give both the same secret or authority"),
        ("failed to parse private key", "Muster takes RSA, P-256, P-384 and Ed25519, but not P-521; make another key"),
    ];
    match ADVICE.iter().find(|(sign, _)| error.contains(sign)) {
        Some((_, advice)) => format!("{error} ({advice})"),
        None => error.to_owned(),
    }
}

/// A file cannot be used. The text names it and says why.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FileError(pub String);

/// A value that is made from files, and made again when they change. If the new files cannot be used, the old value stays.
///
/// Each value has a background thread that checks its files, so a file that hangs blocks no user and no other value.
pub struct Renewing<T> {
    paths: Vec<PathBuf>,
    value: Arc<RwLock<Arc<T>>>,
}

impl<T: Send + Sync + 'static> Renewing<T> {
    /// `make` reads the files at `paths`.
    ///
    /// # Errors
    /// When it fails the first time.
    pub fn new(
        paths: Vec<PathBuf>,
        make: impl Fn() -> Result<T, FileError> + Send + Sync + 'static,
    ) -> Result<Self, FileError> {
        let first_contents = contents(&paths);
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

impl<T> Renewing<T> {
    /// Returns the value. Never touches the disk.
    pub fn current(&self) -> Arc<T> {
        self.value.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl<T> fmt::Debug for Renewing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&names(&self.paths))
    }
}

/// Makes the value again whenever its files change, until it is dropped.
fn reload_on_change<T>(
    paths: &[PathBuf],
    mut known: Vec<Option<Vec<u8>>>,
    make: impl Fn() -> Result<T, FileError>,
    value: &Weak<RwLock<Arc<T>>>,
) {
    loop {
        thread::sleep(CHECK_INTERVAL);
        let Some(value) = value.upgrade() else { return };
        let current = contents(paths);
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
                log::info!("{} changed, and the new content is in use", names(paths));
            }
            Err(error) => log::warn!("{error}; the earlier content stays in use"),
        }
    }
}

/// Reads only regular files, because a pipe can be read only once and may block.
fn contents(paths: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    paths.iter().map(|path| if path.is_file() { std::fs::read(path).ok() } else { None }).collect()
}

fn names(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" or ")
}

/// The cryptography for TLS.
#[expect(deprecated, reason = "the other provider adds post-quantum key exchange, but takes minutes to compile")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads a certificate with its chain, and its private key. Both are in PEM.
///
/// # Errors
/// When a file cannot be read, or the two do not belong together.
pub fn identity(cert: &Path, key: &Path) -> Result<CertifiedKey, FileError> {
    let chain = certificates(cert)?;
    let private = PrivateKeyDer::from_pem_slice(&read(key)?)
        .map_err(|_| FileError::of(key, "it holds no private key in PEM format without a passphrase"))?;
    CertifiedKey::from_der(chain, private, &provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => FileError::of(key, format!("it is not the key of {}", cert.display())),
        error @ rustls::Error::InvalidCertificate(_) => FileError::of(cert, explained(&error.to_string())),
        error => FileError::of(key, explained(&error.to_string())),
    })
}

/// Reads the certificates of authorities, in PEM.
///
/// # Errors
/// When the file cannot be read or has none.
pub fn authorities(path: &Path) -> Result<Arc<RootCertStore>, FileError> {
    let mut roots = RootCertStore::empty();
    certificates(path)?.into_iter().try_for_each(|one| roots.add(one)).map_err(|error| FileError::of(path, error))?;
    Ok(Arc::new(roots))
}

/// Reads the token of a registry: one word of at least 16 visible ASCII characters.
///
/// # Errors
/// When the file cannot be read or has anything else.
pub fn token(path: &Path) -> Result<String, FileError> {
    match read(path)?.trim_ascii() {
        word if word.len() >= 16 && word.iter().all(u8::is_ascii_graphic) => Ok(String::from_utf8_lossy(word).into()),
        _ => {
            Err(FileError::of(path, "a token is one word of at least 16 characters; `openssl rand -hex 16` makes one"))
        }
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let all = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>();
    all.ok().filter(|all| !all.is_empty()).ok_or_else(|| FileError::of(path, "it holds no certificate in PEM format"))
}

fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    std::fs::read(path).map_err(|error| FileError::of(path, error))
}

impl FileError {
    /// The file at `path` cannot be used.
    pub fn of(path: &Path, why: impl fmt::Display) -> Self {
        Self(format!("cannot use {}: {why}", path.display()))
    }
}
