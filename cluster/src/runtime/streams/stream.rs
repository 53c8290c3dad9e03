//! A stream to another member, after the handshake has completed.
//!
//! If the cluster has keys, `sealed` encrypts the bytes, and the stream ends when its key is removed. Otherwise each
//! record has a checksum.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
#[cfg(not(simulated))]
use std::time::Duration;

#[cfg(not(simulated))]
use socket2::SockRef;
#[cfg(not(simulated))]
use socket2::TcpKeepalive;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use uuid::Uuid;

use super::sealed::{Channel, RecordReader, RecordWriter};
use crate::keyring::EntryName;
use crate::runtime::counters::Counters;
use crate::world::net::{OwnedReadHalf, OwnedWriteHalf, TcpStream};

/// How long a connection may be idle before the kernel sends a TCP keep-alive probe.
#[cfg(not(simulated))]
const KEEPALIVE_AFTER: Duration = Duration::from_secs(10);
/// The interval between TCP keep-alive probes after the first.
#[cfg(not(simulated))]
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// `TCP_USER_TIMEOUT`: how long sent data may stay unacknowledged before the kernel closes the connection. Without it,
/// a connection to a machine that lost power could stay open for 15 minutes. The timeout is generous, because a healthy
/// peer may stop reading while its disk is busy.
#[cfg(all(not(simulated), any(target_os = "linux", target_os = "android")))]
const USER_TIMEOUT: Duration = Duration::from_secs(30);

/// `TCP_NOTSENT_LOWAT`: the kernel accepts no more writes once 16 KiB are unsent. On a slow link, a request could
/// otherwise queue behind megabytes of buffered data, and time out although the peer is healthy.
#[cfg(all(not(simulated), any(target_os = "linux", target_os = "android")))]
const UNSENT: u32 = 16 << 10;

/// The simulated network needs no socket options.
#[cfg(simulated)]
pub(super) fn set_socket_options(_: &TcpStream) -> io::Result<()> {
    Ok(())
}

/// Sets the socket options of a peer connection: `TCP_NODELAY`, keep-alive probes and, on Linux, the limits on
/// unacknowledged and unsent data.
#[cfg(not(simulated))]
pub(super) fn set_socket_options(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let socket = SockRef::from(tcp);
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER).with_interval(KEEPALIVE_INTERVAL))?;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    {
        socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
        socket.set_tcp_notsent_lowat(UNSENT)?;
    }
    Ok(())
}

/// A flag shared between a stream and the keyring. It is set when the stream's key is removed, which ends the stream.
#[derive(Debug)]
pub(super) struct Revocation {
    /// The name of the keyring entry that the stream uses: a key, or `plain` for no encryption.
    pub(super) entry: EntryName,
    revoked: AtomicBool,
    reader: Mutex<Option<Waker>>,
}

impl Revocation {
    pub(super) fn new(entry: EntryName) -> Self {
        Self { entry, revoked: AtomicBool::new(false), reader: Mutex::new(None) }
    }

    /// Makes all further reads and writes fail.
    pub(super) fn revoke(&self) {
        self.revoked.store(true, Ordering::Release);
        let waker = self.reader.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    #[cfg(test)]
    pub(super) fn is_revoked(&self) -> bool {
        self.fail_if_revoked().is_err()
    }

    fn fail_if_revoked(&self) -> io::Result<()> {
        if self.revoked.load(Ordering::Acquire) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the stream's key was removed from the keyring",
            ));
        }
        Ok(())
    }

    /// Registers the reading task to be woken when the stream's key is removed. Fails if the key is already gone.
    fn register_reader(&self, context: &Context<'_>) -> io::Result<()> {
        let mut reader = self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        if !reader.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
            *reader = Some(context.waker().clone());
        }
        drop(reader);
        // Check again, because the key may have been removed before the waker was stored.
        self.fail_if_revoked()
    }
}

/// A stream between two members that have identified each other. If the peer's host disappears, the stream ends within
/// 40 s.
#[derive(Debug)]
pub struct PeerStream {
    tcp: TcpStream,
    opener: Box<RecordReader>,
    sealer: Box<RecordWriter>,
    revocation: Arc<Revocation>,
    counters: Arc<Counters>,
    peer: Uuid,
    address: SocketAddr,
    version: u8,
}

impl PeerStream {
    pub(super) fn new(
        tcp: TcpStream,
        channel: Channel,
        revocation: Arc<Revocation>,
        counters: &Arc<Counters>,
        peer: Uuid,
        address: SocketAddr,
        version: u8,
    ) -> Self {
        let sealer = Box::new(channel.sealer);
        let opener = Box::new(channel.opener);
        Self { tcp, opener, sealer, revocation, counters: Arc::clone(counters), peer, address, version }
    }

    /// The id that the peer claims to have.
    pub fn peer(&self) -> Uuid {
        self.peer
    }

    /// The address of the peer's socket. If the peer opened the stream, this is not the address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The protocol version of the stream.
    pub fn version(&self) -> u8 {
        self.version
    }

    /// Whether the stream is encrypted, which implies that both members have the same key.
    pub fn is_encrypted(&self) -> bool {
        self.sealer.is_encrypted()
    }

    /// Splits the stream into a reading half and a writing half. Dropping the writer shuts down the sending direction.
    pub fn into_split(self) -> (PeerReader, PeerWriter) {
        let Self { tcp, opener, sealer, revocation, counters, .. } = self;
        let (reader, writer) = tcp.into_split();
        let reader = PeerReader { tcp: reader, opener, revocation: revocation.clone(), counters: counters.clone() };
        (reader, PeerWriter { tcp: writer, sealer, revocation, counters })
    }
}

/// The reading half of a [`PeerStream`].
#[derive(Debug)]
pub struct PeerReader {
    tcp: OwnedReadHalf,
    opener: Box<RecordReader>,
    revocation: Arc<Revocation>,
    counters: Arc<Counters>,
}

/// The writing half of a [`PeerStream`].
#[derive(Debug)]
pub struct PeerWriter {
    tcp: OwnedWriteHalf,
    sealer: Box<RecordWriter>,
    revocation: Arc<Revocation>,
    counters: Arc<Counters>,
}

impl Drop for PeerWriter {
    /// Tries to send the final record of an encrypted stream.
    fn drop(&mut self) {
        if let Some(end) = self.sealer.take_final_record() {
            // Best effort: a full socket means that the peer is not reading anyway.
            let _ = self.tcp.try_write(end);
        }
    }
}

macro_rules! reads {
    ($name:ty) => {
        impl AsyncRead for $name {
            fn poll_read(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                buffer: &mut ReadBuf<'_>,
            ) -> Poll<io::Result<()>> {
                let Self { tcp, opener, revocation, counters, .. } = &mut *self;
                revocation.fail_if_revoked()?;
                let before = buffer.filled().len();
                let read = opener.poll_read(tcp, context, buffer);
                if read.is_pending() {
                    revocation.register_reader(context)?;
                }
                counters.stream_bytes_received.add(buffer.filled().len() - before);
                read
            }
        }
    };
}

macro_rules! writes {
    ($name:ty) => {
        impl AsyncWrite for $name {
            fn poll_write(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                bytes: &[u8],
            ) -> Poll<io::Result<usize>> {
                let Self { tcp, sealer, revocation, counters, .. } = &mut *self;
                revocation.fail_if_revoked()?;
                counters.count_bytes_written(sealer.poll_write(tcp, context, &[IoSlice::new(bytes)]))
            }

            fn poll_write_vectored(
                mut self: Pin<&mut Self>,
                context: &mut Context<'_>,
                slices: &[IoSlice<'_>],
            ) -> Poll<io::Result<usize>> {
                let Self { tcp, sealer, revocation, counters, .. } = &mut *self;
                revocation.fail_if_revoked()?;
                counters.count_bytes_written(sealer.poll_write(tcp, context, slices))
            }

            fn is_write_vectored(&self) -> bool {
                self.tcp.is_write_vectored()
            }

            fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                let Self { tcp, sealer, .. } = &mut *self;
                sealer.poll_flush(tcp, context)
            }

            fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
                let Self { tcp, sealer, .. } = &mut *self;
                sealer.poll_shutdown(tcp, context)
            }
        }
    };
}

reads!(PeerStream);
reads!(PeerReader);
writes!(PeerStream);
writes!(PeerWriter);

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connections_have_the_expected_socket_options() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_socket_options(&near).unwrap();
        assert!(near.nodelay().unwrap());
        let socket = SockRef::from(&near);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_AFTER);
        assert_eq!(socket.tcp_keepalive_interval().unwrap(), KEEPALIVE_INTERVAL);
        #[cfg(target_os = "linux")]
        {
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(USER_TIMEOUT));
            assert_eq!(socket.tcp_notsent_lowat().unwrap(), UNSENT);
        }
    }
}
