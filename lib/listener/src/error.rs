//! The errors that keep a server from starting with the security that it needs.

use std::path::PathBuf;

use muster_common::tls::FileError;

/// Why a server cannot start with its security flags.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecurityError {
    /// A certificate, a key, the secret, or the marker of a secured data directory cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The TLS flags do not give the server a certificate and its key.
    #[error("TLS needs both --tls-cert and --tls-key, or only --secret")]
    IncompleteTlsFlags,
    /// The server would expose a data directory that is marked as secured.
    #[error(
        "{dir} belongs to a secured cluster, but this server was started without {flags}; nothing was changed. Add \
         the missing flag, or --allow-insecure to open the server to every host that can reach it"
    )]
    Downgrade {
        /// The data directory.
        dir: PathBuf,
        /// The flags that would secure the server.
        flags: &'static str,
    },
}
