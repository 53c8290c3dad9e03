//! Certificates, keys and tokens from files or from memory. A file that changes takes effect without a restart.

use std::error::Error;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use crate::text;

/// The limit for a PEM file, and for any file that is checked for changes. A bundle of all public CAs has about 220 KiB.
const MAX_PEM_BYTES: u64 = 4 << 20;
/// How often the files are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a check of the files may take before it counts as hanging.
const HANG_TIMEOUT: Duration = Duration::from_secs(5);

/// A DNS name that every server with a cluster secret puts in its certificate. Muster's clients accept this name
/// whatever address they connected to, so that proxies and port mappings work. That is safe because no public CA signs
/// a name under `.invalid`.
pub const ANY_SERVER: &str = "server.muster.invalid";

/// If a CA is derived from a cluster secret, its common name starts with this prefix.
pub const CA_PREFIX: &str = "Muster authority ";

/// Issues client certificates on demand.
pub trait Issuer: fmt::Debug + Send + Sync {
    /// Returns the CA certificates that the client trusts.
    fn trusted_cas(&self) -> Vec<CertificateDer<'static>>;

    /// Returns the client certificate for a new connection.
    fn issue_client_certificate(&self) -> Option<CertifiedKey>;
}

/// Appends the likely cause and fix to a TLS error. It matches on the error's text, because HTTP libraries hide the
/// error's type.
pub fn append_tls_error_hint(error: &str) -> String {
    const ADVICE: [(&str, &str); 12] = [
        ("InvalidContentType", "the server does not use TLS; use http://"),
        (
            "UnknownIssuer",
            "the certificate was signed by an unknown CA; replace a profile from before a rotation of the secret, or \
             check --secret, --profile or --ca on a client, and --tls-client-ca or --registry-ca on a server",
        ),
        ("BadSignature", "the certificate was signed by a different CA with the same name; check the CA file"),
        ("CaUsedAsEndEntity", "this is a CA certificate; use a certificate signed by that CA instead"),
        ("UnsupportedCertVersion", "X.509 v1 is unsupported; reissue it with an extension such as extendedKeyUsage"),
        ("UnsupportedSignatureAlgorithm", "reissue the certificate with SHA-256 and an RSA, P-256 or P-384 CA key"),
        ("not valid for name", "connect with a name that the certificate lists, or add this name to the certificate"),
        ("not valid yet", "check the clocks of both machines"),
        ("certificate expired", "renew it, or check the clock of this machine"),
        ("CertificateExpired", "the peer rejected our certificate as expired; renew it, or check the clocks"),
        (
            "UnknownCA",
            "the peer does not trust our certificate's CA; if it belongs to this cluster, check the secret or CA",
        ),
        ("failed to parse private key", "use an RSA, P-256, P-384 or Ed25519 key; P-521 is not supported"),
    ];
    match ADVICE.iter().find(|(sign, _)| error.contains(sign)) {
        Some((_, advice)) => format!("{error} ({advice})"),
        None => error.to_owned(),
    }
}

/// The error for a certificate, key or token file that cannot be used. The message names the file and the reason.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot use {origin}: {source}")]
pub struct FileError {
    /// The path of the file, or a description of the value in memory.
    origin: String,
    source: Arc<dyn Error + Send + Sync>,
}

/// Why a [`Reloading`] value may not match its files. The previous value stays in use.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReloadError {
    /// A file is missing or invalid.
    #[error(transparent)]
    Invalid(FileError),
    /// A read of the named files does not return, as on an unreachable network file system.
    #[error("timed out reading {0}: blocked for more than {HANG_TIMEOUT:?}")]
    Hanging(String),
}

/// Where a certificate, a private key or a token comes from.
#[derive(Clone)]
#[non_exhaustive]
pub enum Source {
    /// A file. If it changes, new connections use the new content.
    File(PathBuf),
    /// The content itself, for example from an environment variable or a secrets manager.
    Memory(Vec<u8>),
}

impl Source {
    /// Returns the source for the file at `path`.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self::File(path.into())
    }

    /// Returns the source for `content`, which has the same format as a file.
    pub fn memory(content: impl Into<Vec<u8>>) -> Self {
        Self::Memory(content.into())
    }

    /// Returns the paths to watch for changes. The list is empty for content in memory.
    pub fn paths(&self) -> Vec<PathBuf> {
        match self {
            Self::File(path) => vec![path.clone()],
            Self::Memory(_) => Vec::new(),
        }
    }

    /// Returns the current content, as PEM in UTF-8.
    ///
    /// # Errors
    /// When the file cannot be read, or is not text.
    pub fn read(&self) -> Result<Vec<u8>, FileError> {
        let text = match self {
            Self::File(path) => text::read_file(path, MAX_PEM_BYTES),
            Self::Memory(content) => text::read(&content[..], MAX_PEM_BYTES),
        };
        let text = text.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => self.file_error(format!("{error}, or convert DER or PKCS #12 to PEM")),
            _ => self.file_error(error),
        })?;
        if text.contains(r"-----\n") {
            return Err(self.file_error(r"its line breaks are written as `\n`; replace them with real ones"));
        }
        // The PEM parser silently skips a section that does not begin its line. That happens if the text is indented, or
        // if `cat` has joined files that have a byte order mark or no final newline.
        let mut pem = String::with_capacity(text.len());
        for line in text.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ").lines() {
            pem.extend([line.trim(), "\n"]);
        }
        Ok(pem.into_bytes())
    }

    fn file_error(&self, why: impl Into<Box<dyn Error + Send + Sync>>) -> FileError {
        FileError::new(self.to_string().as_ref(), why)
    }
}

/// Displays the path or the size, but never the content, which may be a private key.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Memory(content) => write!(f, "the value in memory ({} bytes)", content.len()),
        }
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A value that is loaded from files and reloaded when they change. If the new files are invalid, the old value stays
/// in use.
///
/// Each value has a background thread that checks its files, so a file that hangs does not block callers or other
/// values.
pub struct Reloading<T> {
    paths: Vec<PathBuf>,
    state: Arc<RwLock<ReloadState<T>>>,
}

/// The state that a [`Reloading`] shares with its background thread. The lock is never held during I/O.
struct ReloadState<T> {
    value: Arc<T>,
    /// Why the latest change of the files was rejected.
    error: Option<FileError>,
    /// When the thread began its current check of the files, or `None` between checks.
    checking_since: Option<Instant>,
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
        let state = ReloadState { value: Arc::new(make()?), error: None, checking_since: None };
        let this = Self { paths: paths.clone(), state: Arc::new(RwLock::new(state)) };
        if !paths.is_empty() {
            let state = Arc::downgrade(&this.state);
            let thread = thread::Builder::new().name("reload".to_owned());
            if let Err(error) = thread.spawn(move || reload_on_change(&paths, first_contents, make, &state)) {
                let path = format_paths(&this.paths);
                let message =
                    format!("cannot watch {this:?} for changes, so they take effect only after a restart: {error}");
                log::warn!(
                    event = "reload_failed", path:%, error:%;
                    "{}", crate::warnings::keep(&path, muster_api::health::Code::RELOAD_FAILED.warning(message, ""))
                );
            }
        }
        Ok(this)
    }
}

impl<T> Reloading<T> {
    /// Returns the value. Never touches the disk.
    pub fn current(&self) -> Arc<T> {
        self.state.read().unwrap_or_else(PoisonError::into_inner).value.clone()
    }

    /// Returns the error that currently prevents a reload of the files, if any. Never touches the disk.
    pub fn reload_error(&self) -> Option<ReloadError> {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        if state.checking_since.is_some_and(|since| since.elapsed() > HANG_TIMEOUT) {
            return Some(ReloadError::Hanging(format_paths(&self.paths)));
        }
        state.error.clone().map(ReloadError::Invalid)
    }
}

impl<T> fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_paths(&self.paths))
    }
}

/// Reloads the value whenever its files change, until the [`Reloading`] is dropped.
fn reload_on_change<T>(
    paths: &[PathBuf],
    mut known: Vec<Option<Vec<u8>>>,
    make: impl Fn() -> Result<T, FileError>,
    state: &Weak<RwLock<ReloadState<T>>>,
) {
    loop {
        thread::sleep(CHECK_INTERVAL);
        let Some(state) = state.upgrade() else { return };
        let lock = || state.write().unwrap_or_else(PoisonError::into_inner);
        lock().checking_since = Some(Instant::now());
        let current = read_regular_files(paths);
        if current != known {
            known = current;
            let loaded = match paths.iter().find(|path| !path.is_file()) {
                Some(path) => Err(FileError::new(path, "file not found, or not a regular file")),
                None => make(),
            };
            lock().error = loaded.as_ref().err().cloned();
            match loaded {
                Ok(new) => {
                    lock().value = Arc::new(new);
                    log::info!(event = "reloaded", path:% = format_paths(paths); "reloaded {}", format_paths(paths));
                }
                Err(error) => log::warn!(
                    event = "reload_failed", path:% = format_paths(paths), error:%;
                    "reload failed: {error}; still using the previous content"
                ),
            }
        }
        lock().checking_since = None;
    }
}

/// Returns the content of each of `paths`, or `None` for a path that is not a readable regular file. Pipes are skipped,
/// because they can be read only once and may block.
fn read_regular_files(paths: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    let read = |path: &Path| text::read_bytes(File::open(path)?, MAX_PEM_BYTES);
    paths.iter().map(|path| if path.is_file() { read(path).ok() } else { None }).collect()
}

fn format_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(" or ")
}

/// Returns the rustls crypto provider.
#[expect(deprecated, reason = "the other provider adds post-quantum key exchange, but takes minutes to compile")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads a certificate with its chain, and its private key. Both are in PEM.
///
/// # Errors
/// When a file cannot be read, or the key does not match the certificate.
pub fn load_certified_key(cert: &Source, key: &Source) -> Result<CertifiedKey, FileError> {
    let chain = read_certificates(cert)?;
    let private = PrivateKeyDer::from_pem_slice(&key.read()?)
        .map_err(|_| key.file_error("no unencrypted private key found in PEM format"))?;
    CertifiedKey::from_der(chain, private, &crypto_provider()).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            key.file_error(format!("the private key does not match the certificate {cert}"))
        }
        error @ rustls::Error::InvalidCertificate(_) => cert.file_error(append_tls_error_hint(&error.to_string())),
        error => key.file_error(append_tls_error_hint(&error.to_string())),
    })
}

/// Reads CA certificates in PEM format.
///
/// # Errors
/// When the file cannot be read or contains no certificate.
pub fn load_ca_certificates(source: &Source) -> Result<Arc<RootCertStore>, FileError> {
    let mut roots = RootCertStore::empty();
    read_certificates(source)?
        .into_iter()
        .try_for_each(|one| roots.add(one))
        .map_err(|error| source.file_error(error))?;
    Ok(Arc::new(roots))
}

fn read_certificates(source: &Source) -> Result<Vec<CertificateDer<'static>>, FileError> {
    match CertificateDer::pem_slice_iter(&source.read()?).collect::<Result<Vec<_>, _>>() {
        Ok(all) if !all.is_empty() => Ok(all),
        _ => Err(source.file_error("no PEM certificate found")),
    }
}

impl FileError {
    /// Creates an error that says why the file at `path` cannot be used.
    pub fn new(path: &Path, why: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let mut origin = path.display().to_string();
        // Each line of a secret file has this between the key and its checksum.
        if origin.contains("= # ") {
            "a path that looks like the contents of a secret file".clone_into(&mut origin);
        }
        Self { origin, source: Arc::from(why.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
    const SECOND: &str = "-----BEGIN CERTIFICATE-----\nBAUG\n-----END CERTIFICATE-----\n";

    #[test]
    fn no_certificate_of_a_bundle_is_skipped() {
        let marked = format!("\u{feff}{FIRST}{SECOND}");
        for bundle in [
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.into_bytes(),
            format!("{FIRST}\u{feff}{SECOND}").into(),
            format!("{}{SECOND}", FIRST.trim_end()).into(),
            format!("{FIRST}{SECOND}").replace('\n', " \r\n  ").into(),
        ] {
            let all = read_certificates(&Source::memory(bundle)).unwrap();
            assert_eq!(Vec::from_iter(all.iter().map(|der| der.to_vec())), [[1, 2, 3], [4, 5, 6]]);
        }
    }

    #[test]
    fn what_is_not_pem_is_refused_with_the_cause() {
        for (source, expected) in [
            (Source::memory(FIRST.replace('\n', "\\n")), "line breaks are written as"),
            (Source::memory(*b"\x30\x82\x01\x0a"), "DER"),
            (Source::file("/dev/zero"), "larger than 4MiB"),
        ] {
            let error = read_certificates(&source).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_check_that_does_not_return_is_reported() {
        // Without paths there is no thread, so the test takes its place.
        let file = Reloading::new(Vec::new(), || Ok("old")).unwrap();
        file.state.write().unwrap().checking_since = Some(Instant::now());
        assert!(file.reload_error().is_none());
        file.state.write().unwrap().checking_since = Instant::now().checked_sub(2 * HANG_TIMEOUT);
        assert!(matches!(file.reload_error(), Some(ReloadError::Hanging(_))));
        assert_eq!(*file.current(), "old");
    }
}
