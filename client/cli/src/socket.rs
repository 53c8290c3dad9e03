//! Connections for the commands that do not use the client library: `bench` and `import`.

use std::io;
use std::sync::Arc;

use muster_client::Credentials;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// A connection, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Connects to `host:port`, `http://host:port` or `https://host:port`. `protocol` is the ALPN protocol for TLS.
pub(crate) async fn connect(url: &str, credentials: &Credentials, protocol: &str) -> io::Result<Box<dyn Socket>> {
    let address = crate::survey::strip_scheme(url).trim_end_matches('/');
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    if credentials.scheme(Some(url)) == "http" {
        return Ok(Box::new(stream));
    }
    let mut config = credentials.tls().map_err(io::Error::other)?;
    config.alpn_protocols = vec![protocol.into()];
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}
