//! Certificates, keys and tokens from files. A file that changes takes effect without a restart.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

/// The files are read at most once a second, and only when their content is needed.
const CHECK: Duration = Duration::from_secs(1);

/// A file cannot be used. The text names it and says why.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FileError(pub String);

/// A value that is made from files, and made again when they change. If the new files cannot be used, the old value stays.
pub struct Renewing<T> {
    paths: Vec<PathBuf>,
    make: Box<dyn Fn() -> Result<T, FileError> + Send + Sync>,
    current: Mutex<Current<T>>,
}

struct Current<T> {
    value: Arc<T>,
    contents: Vec<Option<Vec<u8>>>,
    checked: Instant,
}

impl<T> Renewing<T> {
    /// `make` reads the files at `paths`.
    ///
    /// # Errors
    /// When it fails the first time.
    pub fn new(
        paths: Vec<PathBuf>,
        make: impl Fn() -> Result<T, FileError> + Send + Sync + 'static,
    ) -> Result<Self, FileError> {
        let current = Current { contents: contents(&paths), value: Arc::new(make()?), checked: Instant::now() };
        Ok(Self { paths, make: Box::new(make), current: Mutex::new(current) })
    }

    /// The value. May block on the disk.
    pub fn current(&self) -> Arc<T> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.checked.elapsed() >= CHECK {
            current.checked = Instant::now();
            let before = std::mem::replace(&mut current.contents, contents(&self.paths));
            if before != current.contents {
                match (self.make)() {
                    Ok(value) => {
                        log::info!("{self:?} changed, and the new content is in use");
                        current.value = Arc::new(value);
                    }
                    Err(error) => log::warn!("{error}; the earlier content stays in use"),
                }
            }
        }
        current.value.clone()
    }
}

impl<T> fmt::Debug for Renewing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" or "))
    }
}

fn contents(paths: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    paths.iter().map(|path| std::fs::read(path).ok()).collect()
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
        error @ rustls::Error::InvalidCertificate(_) => FileError::of(cert, error),
        error => FileError::of(key, error),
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
