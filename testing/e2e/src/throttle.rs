//! A proxy in front of an S3 server that limits the bandwidth and fails on command. It also works for TLS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const SLOW_DOWN: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\n\
    <Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>";

/// Forwards connections until it is dropped.
#[derive(Debug)]
pub struct Throttle {
    link: Arc<Link>,
    _task: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Link {
    /// Bytes per second in each direction, or 0 for no limit.
    rate: AtomicU64,
    is_down: watch::Sender<bool>,
    swallows_request: AtomicBool,
    up: Direction,
    down: Direction,
}

/// One direction of the link, which all connections share.
#[derive(Debug, Default)]
struct Direction {
    busy_until: Mutex<Option<Instant>>,
    bytes: AtomicU64,
}

impl Throttle {
    /// Starts a proxy for the server at `address`, and replaces `address` with the proxy's.
    ///
    /// # Panics
    /// When no port is free.
    pub async fn before(address: &mut SocketAddr) -> Self {
        let listener = TcpListener::bind((address.ip(), 0)).await.expect("a free port");
        let server = std::mem::replace(address, listener.local_addr().expect("it is bound"));
        let link = Arc::<Link>::default();
        let shared = link.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(shared.clone().serve(client, server));
            }
        });
        Self { link, _task: task }
    }

    /// Limits each direction to this many bytes per second.
    pub fn set_rate(&self, rate: Option<u64>) {
        self.link.rate.store(rate.unwrap_or(0), Ordering::Relaxed);
    }

    /// While the link is down, it breaks all connections, and responds to new ones with a 503 in plain text.
    pub fn set_down(&self, is_down: bool) {
        self.link.is_down.send_replace(is_down);
    }

    /// Makes the connection that carries the next request hang.
    pub fn swallow_next_request(&self) {
        self.link.swallows_request.store(true, Ordering::Relaxed);
    }

    /// Returns the number of bytes that the server has sent.
    pub fn downloaded_bytes(&self) -> u64 {
        self.link.down.bytes.load(Ordering::Relaxed)
    }
}

impl Link {
    async fn serve(self: Arc<Self>, mut client: TcpStream, server: SocketAddr) -> std::io::Result<()> {
        let mut is_down = self.is_down.subscribe();
        if *is_down.borrow() {
            let _ = client.read(&mut [0; 8_192]).await?;
            return client.write_all(SLOW_DOWN).await;
        }
        let mut server = TcpStream::connect(server).await?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        tokio::select! {
            result = self.forward(from_client, to_server, &self.up) => result,
            result = self.forward(from_server, to_client, &self.down) => result,
            _ = is_down.wait_for(|is_down| *is_down) => Ok(()),
        }
    }

    async fn forward(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        direction: &Direction,
    ) -> std::io::Result<()> {
        let mut piece = vec![0; 16_384];
        while let length @ 1.. = from.read(&mut piece).await? {
            if std::ptr::eq(direction, &self.up) && self.swallows_request.swap(false, Ordering::Relaxed) {
                return std::future::pending().await;
            }
            if let Some(micros) = (length as u64 * 1_000_000).checked_div(self.rate.load(Ordering::Relaxed)) {
                let mut busy_until = direction.busy_until.lock().await;
                // Allow for the timer's granularity, which would otherwise lower the rate.
                let start = busy_until.unwrap_or_else(Instant::now).max(Instant::now() - Duration::from_millis(10));
                sleep_until(*busy_until.insert(start + Duration::from_micros(micros))).await;
            }
            direction.bytes.fetch_add(length as u64, Ordering::Relaxed);
            to.write_all(&piece[..length]).await?;
        }
        Ok(())
    }
}
