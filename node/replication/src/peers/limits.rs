//! Limits the incoming connections per peer and per address.
//!
//! A peer needs one connection of each kind, and briefly a second one while it replaces the first. A peer with many
//! more connections is faulty or hostile, or its earlier connections have died unnoticed. So at the limit, the oldest
//! connection is closed.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use tokio::task::AbortHandle;
use uuid::Uuid;

/// The maximum number of connections per member and stream kind. It leaves room for a node that opens eight connections
/// at once (four attempts each for small and for large requests) while its previous connections are still open.
const MAX_PER_MEMBER: usize = 16;
/// The most connections per IP address, which is enough for several hundred members on one machine. This second limit
/// exists because an attacker can choose its member id, but not its address.
const MAX_PER_ADDRESS: usize = 1_024;
/// Closed connections are cleaned up after this many new connections.
const SWEEP_EVERY: usize = 256;

/// Tracks the tasks that serve incoming connections, by member and by address, to limit their number.
#[derive(Debug, Default)]
pub struct ConnectionLimits {
    members: BTreeMap<(Uuid, u8), VecDeque<AbortHandle>>,
    addresses: BTreeMap<IpAddr, VecDeque<AbortHandle>>,
    added: usize,
}

impl ConnectionLimits {
    /// Registers the task that serves a new connection. Aborts the oldest task if there are too many.
    pub fn register_connection(&mut self, from: Uuid, kind: u8, address: IpAddr, serving: AbortHandle) {
        self.added += 1;
        if self.added.is_multiple_of(SWEEP_EVERY) {
            self.remove_finished_tasks();
        }
        let of_member = push_and_abort_oldest_if_full(
            self.members.entry((from, kind)).or_default(),
            serving.clone(),
            MAX_PER_MEMBER,
        );
        let from_address =
            push_and_abort_oldest_if_full(self.addresses.entry(address).or_default(), serving, MAX_PER_ADDRESS);
        if of_member || from_address {
            log::debug!(
                peer_id:% = from;
                "peer {from} at {address} has too many open streams of kind {kind}; closed the oldest"
            );
        }
    }

    fn remove_finished_tasks(&mut self) {
        let is_open = |tasks: &mut VecDeque<AbortHandle>| {
            tasks.retain(|task| !task.is_finished());
            !tasks.is_empty()
        };
        self.members.retain(|_, tasks| is_open(tasks));
        self.addresses.retain(|_, tasks| is_open(tasks));
    }
}

/// Adds the task `next`, and aborts the oldest task if `limit` is reached. Returns whether a task was aborted.
fn push_and_abort_oldest_if_full(tasks: &mut VecDeque<AbortHandle>, next: AbortHandle, limit: usize) -> bool {
    if tasks.len() >= limit {
        tasks.retain(|task| !task.is_finished());
    }
    let oldest = if tasks.len() >= limit { tasks.pop_front() } else { None };
    tasks.push_back(next);
    let Some(oldest) = oldest else { return false };
    oldest.abort();
    true
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// Whether each of so many connections is still open.
    async fn open_ones(count: usize, from: impl Fn(usize) -> Uuid) -> Vec<bool> {
        let mut limits = ConnectionLimits::default();
        let mut tasks = Vec::new();
        for n in 0..count {
            let task = tokio::spawn(std::future::pending::<()>());
            limits.register_connection(from(n), 17, Ipv4Addr::LOCALHOST.into(), task.abort_handle());
            tasks.push(task);
        }
        // Each turn ends a few dozen aborted tasks.
        for _ in 0..count {
            tokio::task::yield_now().await;
        }
        tasks.iter().map(|task| !task.is_finished()).collect()
    }

    #[tokio::test]
    async fn the_newest_connections_of_a_member_stay() {
        let open = open_ones(100, |_| Uuid::from_u128(1)).await;
        assert!(open[..100 - MAX_PER_MEMBER].iter().all(|open| !open));
        assert!(open[100 - MAX_PER_MEMBER..].iter().all(|open| *open));
    }

    #[tokio::test]
    async fn many_ids_at_one_address_share_its_limit() {
        let many = MAX_PER_ADDRESS + 10;
        let open = open_ones(many, |n| Uuid::from_u128(n as u128)).await;
        assert_eq!(open.iter().filter(|open| **open).count(), MAX_PER_ADDRESS);
        assert!(open[many - 1]);
    }

    #[tokio::test]
    async fn ended_connections_are_forgotten() {
        let mut limits = ConnectionLimits::default();
        for n in 0..SWEEP_EVERY {
            let task = tokio::spawn(async {});
            let handle = task.abort_handle();
            task.await.unwrap();
            limits.register_connection(Uuid::from_u128(n as u128), 16, Ipv4Addr::LOCALHOST.into(), handle);
        }
        assert!(limits.members.len() <= 1 && limits.addresses.len() <= 1);
    }
}
