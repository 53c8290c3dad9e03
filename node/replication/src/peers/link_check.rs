//! Checks that a new connection to a peer can be opened, and that it carries large packets.
//!
//! ```text
//! this node ── connects ──> peer
//!           <── 1 byte ───
//!           ─── 10 KiB ──>
//!           <── 1 byte ───
//! ```
//!
//! - A check covers one direction. The peer checks the other.
//! - Attempts overlap, and one success is enough, so packet loss does not fail a check.
//! - Large packets count as lost only if several later connections overtake them, so a slow peer or link does not fail
//!   a check either.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use muster_api::health::LinkFault;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep_until, timeout};
use uuid::Uuid;

use super::{PeerStream, Peers};
use crate::timeouts::{MAX_LINK_ATTEMPT_INTERVAL, MIN_LINK_ATTEMPT_INTERVAL, MIN_LINK_ATTEMPTS};

/// The stream kind of link checks.
pub const LINK_STREAM: u8 = 23;

/// More than a jumbo frame, and less than TCP's initial congestion window.
const PAYLOAD_BYTES: usize = 10 * 1024;
/// After this many attempts, the link is too slow to tell.
const MAX_ATTEMPTS: u32 = 8;

/// How far the attempts of one check have got.
#[derive(Default)]
struct Attempts {
    failed_to_connect: AtomicU32,
    connected: AtomicU32,
    stuck_after_prompt_start: AtomicU32,
}

impl Peers {
    /// Checks the link to `peer`, whose usual round-trip time is `round_trip`.
    ///
    /// # Errors
    /// Returns the link's fault, or [`LinkFault::Other`] if the peer or the link is too slow to tell.
    pub(crate) async fn check_link(&self, peer: Uuid, round_trip: Duration) -> Result<(), LinkFault> {
        let pause = (round_trip * 4).clamp(MIN_LINK_ATTEMPT_INTERVAL, MAX_LINK_ATTEMPT_INTERVAL);
        let attempts = Attempts::default();
        let mut running = FuturesUnordered::new();
        // Count attempts instead of time, so that a pause of this process is no evidence.
        for started in 1..=MAX_ATTEMPTS {
            running.push(self.send_large_packets(peer, pause, &attempts));
            let next_attempt = Instant::now() + pause;
            loop {
                tokio::select! {
                    biased;
                    Some(result) = running.next() => if result.is_ok() { return Ok(()) },
                    () = sleep_until(next_attempt) => break,
                }
            }
            if attempts.stuck_after_prompt_start.load(Ordering::Relaxed) >= MIN_LINK_ATTEMPTS {
                return Err(LinkFault::LargePackets);
            }
            if started >= MIN_LINK_ATTEMPTS
                && attempts.connected.load(Ordering::Relaxed) == 0
                && attempts.failed_to_connect.load(Ordering::Relaxed) > MIN_LINK_ATTEMPTS / 2
            {
                return Err(LinkFault::NewConnections);
            }
        }
        Err(LinkFault::Other)
    }

    async fn send_large_packets(&self, peer: Uuid, prompt: Duration, attempts: &Attempts) -> io::Result<()> {
        let began = Instant::now();
        let Ok(mut stream) = self.gossip.open_stream(peer, LINK_STREAM).await else {
            attempts.failed_to_connect.fetch_add(1, Ordering::Relaxed);
            return Err(io::ErrorKind::NotConnected.into());
        };
        attempts.connected.fetch_add(1, Ordering::Relaxed);
        stream.read_u8().await?;
        let is_prompt = u32::from(began.elapsed() < prompt);
        attempts.stuck_after_prompt_start.fetch_add(is_prompt, Ordering::Relaxed);
        let result = async {
            stream.write_all(&[0; PAYLOAD_BYTES]).await?;
            stream.read_u8().await.map(drop)
        };
        // Lost packets cause silence. A peer that closes the connection is merely busy or stopping.
        result.await.inspect_err(|_| {
            attempts.stuck_after_prompt_start.fetch_sub(is_prompt, Ordering::Relaxed);
        })
    }
}

/// Serves the peer's end of one attempt.
pub async fn serve_link_check(mut stream: PeerStream) -> io::Result<()> {
    stream.write_all(&[0]).await?;
    let mut payload = vec![0; PAYLOAD_BYTES];
    timeout(MAX_LINK_ATTEMPT_INTERVAL * MAX_ATTEMPTS, stream.read_exact(&mut payload)).await??;
    stream.write_all(&[0]).await
}
