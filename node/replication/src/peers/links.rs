//! What this node knows about its links to other nodes, and which links are due for a [check](super::link_check).

use std::collections::{BTreeMap, BTreeSet};

use muster_api::health::{BrokenLink, LinkFault};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use uuid::Uuid;

/// After this many checks in a row without a result, a link counts as unconfirmed.
const MAX_INCONCLUSIVE: u32 = 3;

/// The links from this node, by the peer at the other end.
#[derive(Debug, Default)]
pub struct Links {
    links: Mutex<BTreeMap<Uuid, Link>>,
    requested: Notify,
}

#[derive(Debug, Default)]
struct Link {
    fault: Option<LinkFault>,
    is_due: bool,
    /// The stream kinds on which calls have failed since the link last passed a check.
    failed_kinds: BTreeSet<u8>,
    last_connected: Option<Instant>,
    inconclusive_checks: u32,
}

impl Links {
    /// Makes the link to `peer` due for a check.
    pub fn request_check(&self, peer: Uuid) {
        if !std::mem::replace(&mut self.links.lock().entry(peer).or_default().is_due, true) {
            self.requested.notify_one();
        }
    }

    /// Waits until a check has been requested. Only one task may wait.
    pub(crate) async fn wait_for_request(&self) {
        self.requested.notified().await;
    }

    /// Returns the peers whose links are due or broken, except for those whose checks are `running`.
    pub(crate) fn take_due(&self, running: &BTreeSet<Uuid>) -> Vec<Uuid> {
        let mut due = Vec::new();
        for (peer, link) in self.links.lock().iter_mut() {
            if !running.contains(peer) && (std::mem::take(&mut link.is_due) || link.fault.is_some()) {
                due.push(*peer);
            }
        }
        due
    }

    /// Records the fault that a check has found, unless a connection that was opened since it `began` refutes it.
    /// A check without a clear result is repeated.
    pub(crate) fn record_fault(&self, peer: Uuid, fault: LinkFault, began: Instant) {
        let mut links = self.links.lock();
        let link = links.entry(peer).or_default();
        if fault == LinkFault::Other {
            link.is_due = true;
            link.inconclusive_checks += 1;
            if link.inconclusive_checks >= MAX_INCONCLUSIVE {
                link.fault.get_or_insert(fault);
            }
        } else if fault == LinkFault::LargePackets || link.last_connected < Some(began) {
            link.fault = Some(fault);
        }
    }

    /// Forgets the failures of a link that has passed its check, or that is no longer checked.
    pub(crate) fn clear(&self, peer: Uuid) {
        self.links.lock().remove(&peer);
    }

    /// Lists the broken links. Only the calls on streams of `kind` count for [`BrokenLink::fails_calls`].
    pub(crate) fn list_broken(&self, kind: u8) -> Vec<BrokenLink> {
        let mut broken = Vec::new();
        for (peer, link) in self.links.lock().iter() {
            if let Some(fault) = link.fault {
                let fails_calls = match fault {
                    LinkFault::Unreachable => true,
                    LinkFault::NewConnections | LinkFault::LargePackets => link.failed_kinds.contains(&kind),
                    // Overload can fail both a call and a check.
                    LinkFault::Other => false,
                };
                broken.push(BrokenLink { to: *peer, fault, fails_calls });
            }
        }
        broken
    }

    /// Records that work on a stream of `kind` has failed, and makes the link due for a check.
    pub(crate) fn record_failed_call(&self, peer: Uuid, kind: u8) {
        self.links.lock().entry(peer).or_default().failed_kinds.insert(kind);
        self.request_check(peer);
    }

    /// Records a new connection, so that the link to a restarted peer does not count as broken until its next check.
    pub(super) fn record_connection(&self, peer: Uuid) {
        if let Some(link) = self.links.lock().get_mut(&peer) {
            link.last_connected = Some(Instant::now());
            link.fault.take_if(|fault| *fault != LinkFault::LargePackets);
        }
    }
}
