//! Confirms that a leader is dead: its connection broke, and its host refuses a new connection.
//!
//! Only that refusal lets a node end the leader's lease early, and the node ends it only for itself.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::peers::{ConnectError, Peers};
use crate::raft::wire::CALL_STREAM;

/// The delay between two attempts to connect to the leader. It is much shorter than an election, and much longer than a
/// refused attempt takes. Retries are needed because a killed process often closes its listening socket last, and until
/// then its host resets connections instead of refusing them.
const RETRY_DELAY: Duration = Duration::from_millis(3);

/// Dials the leader until its host refuses the connection, the leader responds, or `limit` has passed. Returns true if
/// the connection was refused, which means that no process is listening on the port.
pub(super) async fn confirm_leader_dead(peers: &Peers, leader: Uuid, limit: Duration) -> bool {
    let deadline = Instant::now() + limit;
    loop {
        match peers.connect(leader, CALL_STREAM).await {
            Err(ConnectError::Refused(why)) => {
                log::info!(
                    event = "leader_down", leader_id:% = leader, error:% = why;
                    "leader {leader} is down: {why}"
                );
                return true;
            }
            // The connection was reset or timed out, so the process may still be exiting.
            Err(ConnectError::Unreachable(why)) if Instant::now() + RETRY_DELAY < deadline => {
                log::debug!(leader_id:% = leader, error:% = why; "leader {leader} may be exiting: {why}");
                sleep(RETRY_DELAY).await;
            }
            Err(why) => {
                log::debug!(leader_id:% = leader, error:% = why; "leader {leader} may be alive: {why}");
                return false;
            }
            Ok(_) => return false,
        }
    }
}
