//! The beginning of a connection: TLS, the client's certificate, and the version of HTTP.
//!
//! ```text
//! first byte 0x16 ──> TLS handshake ──┐
//! any other ──────────────────────────┴──> `PRI`: HTTP/2, else HTTP/1.1
//! ```
//!
//! A client without TLS, or without the certificate that the server asks for, may still connect. It gets answers to
//! health checks, and a clear error for everything else.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use muster_common::tls::{self, FileError, Renewing};
use rustls::ServerConfig;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// The flags of TLS.
#[derive(Args, Debug, Clone, Default, PartialEq, Eq)]
#[group(skip)]
pub struct TlsFlags {
    /// The server's certificate and its chain, in PEM. Clients must then use TLS, except for health checks. A changed
    /// file takes effect without a restart. None by default.
    #[arg(long, env = "MUSTER_TLS_CERT", value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,

    /// The private key of --tls-cert, in PEM. None by default.
    #[arg(long, env = "MUSTER_TLS_KEY", value_name = "FILE")]
    pub tls_key: Option<PathBuf>,

    /// Clients must show a certificate that an authority in this PEM file has signed. None by default.
    #[arg(long, env = "MUSTER_TLS_CLIENT_CA", value_name = "FILE")]
    pub tls_client_ca: Option<PathBuf>,
}

/// The TLS of a server. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Tls {
    config: Arc<Renewing<ServerConfig>>,
    needs_certificate: bool,
}

/// The other end of a connection.
#[derive(Debug, Clone, Default)]
pub struct Peer {
    /// Its address.
    pub address: Option<SocketAddr>,
    /// The common name in its certificate, which has been verified.
    pub name: Option<String>,
    /// Why the client may use only health checks.
    pub missing_credential: Option<&'static str>,
    is_trusted: Cell<bool>,
}

impl Peer {
    /// Notes that a request on this connection had all credentials that the server needs. Until then, the connection
    /// may have only a few calls, and a full server closes it first.
    pub fn trust(&self) {
        self.is_trusted.set(true);
    }

    /// Whether [`Self::trust`] was called.
    pub fn is_trusted(&self) -> bool {
        self.is_trusted.get()
    }
}

/// A connection, with or without TLS.
pub(crate) type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

impl TlsFlags {
    /// Reads the files. `None`: the server has no TLS.
    ///
    /// # Errors
    /// When a file is missing or cannot be used.
    pub fn load(&self) -> Result<Option<Tls>, FileError> {
        // clap would not see flags from the configuration file as present.
        let (cert, key, ca) = match self.clone() {
            Self { tls_cert: Some(cert), tls_key: Some(key), tls_client_ca } => (cert, key, tls_client_ca),
            none if none == Self::default() => return Ok(None),
            _ => return Err(FileError("TLS needs both --tls-cert and --tls-key".to_owned())),
        };
        crate::warn_unless_private("--tls-key", &key);
        let paths = [&cert, &key].into_iter().chain(&ca).cloned().collect();
        let config = Renewing::new(paths, move || {
            let clients = match &ca {
                Some(ca) => WebPkiClientVerifier::builder_with_provider(tls::authorities(ca)?, tls::provider())
                    .allow_unauthenticated()
                    .build()
                    .map_err(|error| FileError::of(ca, error))?,
                None => WebPkiClientVerifier::no_client_auth(),
            };
            let mut config = ServerConfig::builder_with_provider(tls::provider())
                .with_safe_default_protocol_versions()
                .map_err(|error| FileError(error.to_string()))?
                .with_client_cert_verifier(clients)
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(tls::identity(&cert, &key)?)));
            // A proxy that offers both may carry gRPC, which needs HTTP/2.
            config.alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
            Ok(config)
        })?;
        Ok(Some(Tls { config: Arc::new(config), needs_certificate: self.tls_client_ca.is_some() }))
    }
}

/// Makes the handshake if the client begins one.
pub(crate) async fn accept(tls: Option<&Tls>, stream: TcpStream) -> io::Result<(Socket, Peer)> {
    let plain = Peer { address: stream.peer_addr().ok(), ..Peer::default() };
    let Some(tls) = tls else { return Ok((Either::Left(stream), plain)) };
    let mut first = [0];
    stream.peek(&mut first).await?;
    if first != [HANDSHAKE] {
        let missing_credential = Some("this server needs TLS; use https://");
        return Ok((Either::Left(stream), Peer { missing_credential, ..plain }));
    }
    let stream = TlsAcceptor::from(tls.config.current()).accept(stream).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let missing_credential =
        (tls.needs_certificate && certificate.is_none()).then_some("this server needs a client certificate");
    let peer = Peer { name: certificate.and_then(|certificate| common_name(certificate)), missing_credential, ..plain };
    Ok((Either::Right(Box::new(stream)), peer))
}

/// The TCP stream below a connection.
pub(crate) fn tcp(socket: &Socket) -> &TcpStream {
    match socket {
        Either::Left(stream) => stream,
        Either::Right(stream) => stream.get_ref().0,
    }
}

fn common_name(certificate: &[u8]) -> Option<String> {
    let name = Certificate::from_der(certificate).ok()?.tbs_certificate().subject().common_name().ok()??;
    Some(name.value().into_owned())
}
