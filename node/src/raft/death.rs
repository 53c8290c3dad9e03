//! Proof that a leader is dead: its connection broke, and its host refuses a new one.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::wire::CALL_STREAM;
use crate::peers::{ConnectError, Peers};

/// A killed process closes its sockets one after the other, and the listening port often last. Until then its host
/// accepts a connection and resets it. 3 ms are less than an election takes, and far more than a refused connection
/// costs.
const RETRY_DELAY: Duration = Duration::from_millis(3);

/// Dials the leader until its host refuses, the leader answers, or `patience` is over. True if the host refused: no
/// process listens there any more.
pub(super) async fn is_certain(peers: &Peers, leader: Uuid, patience: Duration) -> bool {
    let deadline = Instant::now() + patience;
    loop {
        match peers.connect(leader, CALL_STREAM).await {
            Err(ConnectError::Refused(why)) => {
                log::info!("the leader {leader} is gone: {why}");
                return true;
            }
            // The connection was reset or stayed silent, so the process may be dying.
            Err(ConnectError::Unreachable(why)) if Instant::now() + RETRY_DELAY < deadline => {
                log::debug!("the leader {leader} may be dying: {why}");
                sleep(RETRY_DELAY).await;
            }
            Err(why) => {
                log::debug!("the leader {leader} may be alive: {why}");
                return false;
            }
            Ok(_) => return false,
        }
    }
}
