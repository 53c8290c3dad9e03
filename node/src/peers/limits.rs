//! Limits on the connections that peers have open here.
//!
//! A peer needs one connection of each kind, and for a while a second one while the first is given up. A peer with more
//! is broken or hostile, or its former connections have broken unnoticed. So the newest connections stay, and the
//! oldest one ends.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use tokio::task::AbortHandle;
use uuid::Uuid;

/// Our own nodes dial up to four times at once, both for short and for long requests. The connections before may not
/// have ended yet.
const PER_MEMBER: usize = 16;
/// Enough for several hundred members on one machine. An attacker can choose its id, but not its address.
const PER_ADDRESS: usize = 1_024;
/// How many connections have to come until those that ended are forgotten.
const SWEEP_EVERY: usize = 256;

/// The tasks that serve connections.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLimits {
    members: BTreeMap<(Uuid, u8), VecDeque<AbortHandle>>,
    addresses: BTreeMap<IpAddr, VecDeque<AbortHandle>>,
    added: usize,
}

impl ConnectionLimits {
    /// Adds the task that serves a new connection. Ends the oldest one if there are too many.
    pub(crate) fn add(&mut self, from: Uuid, kind: u8, address: IpAddr, serving: AbortHandle) {
        self.added += 1;
        if self.added.is_multiple_of(SWEEP_EVERY) {
            self.sweep();
        }
        let of_member = push(self.members.entry((from, kind)).or_default(), serving.clone(), PER_MEMBER);
        let from_address = push(self.addresses.entry(address).or_default(), serving, PER_ADDRESS);
        if of_member || from_address {
            log::debug!("{from} at {address} has too many streams of kind {kind} open here; the oldest was ended");
        }
    }

    fn sweep(&mut self) {
        let is_open = |tasks: &mut VecDeque<AbortHandle>| {
            tasks.retain(|task| !task.is_finished());
            !tasks.is_empty()
        };
        self.members.retain(|_, tasks| is_open(tasks));
        self.addresses.retain(|_, tasks| is_open(tasks));
    }
}

/// Whether the oldest task was ended.
fn push(tasks: &mut VecDeque<AbortHandle>, next: AbortHandle, limit: usize) -> bool {
    if tasks.len() >= limit {
        tasks.retain(|task| !task.is_finished());
    }
    let oldest = if tasks.len() >= limit { tasks.pop_front() } else { None };
    tasks.push_back(next);
    oldest.inspect(AbortHandle::abort).is_some()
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
            limits.add(from(n), 17, Ipv4Addr::LOCALHOST.into(), task.abort_handle());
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
        assert!(open[..100 - PER_MEMBER].iter().all(|open| !open));
        assert!(open[100 - PER_MEMBER..].iter().all(|open| *open));
    }

    #[tokio::test]
    async fn many_ids_at_one_address_share_its_limit() {
        let many = PER_ADDRESS + 10;
        let open = open_ones(many, |n| Uuid::from_u128(n as u128)).await;
        assert_eq!(open.iter().filter(|open| **open).count(), PER_ADDRESS);
        assert!(open[many - 1]);
    }

    #[tokio::test]
    async fn ended_connections_are_forgotten() {
        let mut limits = ConnectionLimits::default();
        for n in 0..SWEEP_EVERY {
            let task = tokio::spawn(async {});
            let handle = task.abort_handle();
            task.await.unwrap();
            limits.add(Uuid::from_u128(n as u128), 16, Ipv4Addr::LOCALHOST.into(), handle);
        }
        assert!(limits.members.len() <= 1 && limits.addresses.len() <= 1);
    }
}
