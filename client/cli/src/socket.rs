//! Connections for the commands that do not use the client library: `bench` and `import`.
//!
//! Their addresses come from the user, or have already got the login through the library.

use std::io;
use std::sync::Arc;

use muster_client::Credentials;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The HTTP/2 connection preface, with an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// More than the response to `/version` takes.
const MAX_RESPONSE: u64 = 4096;

/// A connection, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Connects to `host:port`, `http://host:port` or `https://host:port`. `protocol` is the ALPN protocol for TLS.
pub(crate) async fn connect(url: &str, credentials: &Credentials, protocol: &str) -> io::Result<Box<dyn Socket>> {
    let address = crate::survey::strip_scheme(url).trim_end_matches('/');
    let has_tls = credentials.scheme(Some(url)) != "http";
    if !has_tls && credentials.login.is_some() {
        check_needs_no_tls(address, protocol).await?;
    }
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    if !has_tls {
        return Ok(Box::new(stream));
    }
    let mut config = credentials.tls().map_err(io::Error::other)?;
    config.alpn_protocols = vec![protocol.into()];
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}

/// Fails unless the server takes requests in plain text. It sends no login.
async fn check_needs_no_tls(address: &str, protocol: &str) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let request =
        format!("GET /version HTTP/1.1\r\nHost: {address}\r\nSec-Muster-Client: 1\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    // A server that does not understand the request may reset the connection.
    let _: io::Result<_> = stream.take(MAX_RESPONSE).read_to_end(&mut response).await;
    let status = response.strip_prefix(b"HTTP/1.").and_then(|rest| rest.get(2..5));
    let needs_tls = match status {
        Some(b"200") => false,
        // A node that wants TLS speaks HTTP/2 in plain text too, for health checks.
        Some(b"401") if String::from_utf8_lossy(&response).contains("\"unauthenticated\"") => true,
        // A port of etcd may serve only gRPC.
        _ if protocol == "h2" => !speaks_plain_http2(address).await?,
        Some(status) => status != b"401" && status != b"404",
        None => true,
    };
    if needs_tls {
        return Err(io::Error::other("the server may need TLS, so the login was not sent; use https:// and its CA"));
    }
    Ok(())
}

async fn speaks_plain_http2(address: &str) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(HTTP2_PREFACE).await?;
    let mut frame_header = [0; 9];
    // A server begins with a SETTINGS frame, which has the type 4 and belongs to no stream.
    Ok(stream.read_exact(&mut frame_header).await.is_ok() && matches!(frame_header, [_, _, _, 4, _, 0, 0, 0, 0]))
}
