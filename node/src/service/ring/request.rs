//! Passes a client's request to an owner. If an owner is silent or fails, the next one gets the same request.

use std::time::Duration;

use muster_cluster::world;
use muster_ring_core::Layout;
use muster_ring_core::recent::MAX_REQUEST;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::service::Ring;
use super::wire::{Found, RingAnswer, RingCall, RingError, RingRequest, Try};
use crate::peers::rpc::RpcError;

/// The pause before a request tries the owners again.
const RETRY: Duration = Duration::from_millis(50);
/// How long an owner has for a request before another one is asked: a quarter of the time-out, but at least this.
const PATIENCE: Duration = Duration::from_millis(500);

impl Ring {
    /// Reads or writes a key. The first request of a cluster creates the ring.
    pub(crate) async fn request(&self, request: RingRequest) -> Result<Found, RingError> {
        let result = self.ask_owners(request).await;
        self.figures.answered(&result);
        result
    }

    async fn ask_owners(&self, mut request: RingRequest) -> Result<Found, RingError> {
        let timeout = request.timeout.min(MAX_REQUEST);
        let mut now = Instant::now();
        let deadline = now + timeout;
        // A later try would time out, and turn a refusal into an unknown outcome.
        let last_try = deadline - timeout / 10;
        // Set once an attempt may have applied the write: that attempt's age, and when it was measured.
        let mut doubt = request.change.as_ref().and_then(|change| change.sent_before).map(|age| (age, now));
        self.create(deadline)
            .await
            .map_err(|why| if doubt.is_some() { RingError::Unknown(why.to_string()) } else { why })?;
        let another_attempt = || (world::random() as u32).max(1);
        let mut this_try = Try { attempt: doubt.map_or(0, |_| another_attempt()), version: 0 };
        let mut why = None;
        'again: loop {
            let layout = self.layout();
            this_try.version = this_try.version.max(layout.version);
            for owner in self.owners(&layout, &request) {
                now = Instant::now();
                if now >= last_try {
                    break;
                }
                request.timeout = (deadline - now).min(PATIENCE.max(timeout / 4));
                if let Some(change) = &mut request.change {
                    change.sent_before = doubt.map(|(age, then)| age.saturating_add(now - then));
                }
                match self.ask_owner(owner, request.clone(), this_try).await {
                    Err(RingError::Moved(version)) if version > this_try.version => {
                        this_try.version = version;
                        continue 'again;
                    }
                    Err(RingError::NotOwner | RingError::Moved(_)) => {}
                    Err(error @ RingError::TooFew(_)) => why = Some(error),
                    // An owner that has tried knows more than one that could not begin.
                    Err(error @ (RingError::NotReady(_) | RingError::Storage(_))) => why = why.or(Some(error)),
                    // An earlier attempt may still add its value.
                    Err(error @ RingError::TooManySiblings { .. }) if doubt.is_some() => {
                        return Err(RingError::Unknown(error.to_string()));
                    }
                    Err(RingError::Unknown(reason)) => {
                        doubt.get_or_insert((Duration::ZERO, now));
                        this_try.attempt = another_attempt();
                        why = Some(RingError::TooFew(reason));
                    }
                    result => return result,
                }
            }
            if Instant::now() + RETRY >= last_try {
                let why = why.unwrap_or_else(|| RingError::TooFew("no owner of the key was reached".to_owned()));
                return Err(if doubt.is_some() { RingError::Unknown(why.to_string()) } else { why });
            }
            sleep(RETRY).await;
        }
    }

    async fn ask_owner(&self, owner: Uuid, mut request: RingRequest, this_try: Try) -> Result<Found, RingError> {
        if owner == self.me {
            return self.coordinate(request, this_try).await;
        }
        self.figures.forwarded();
        let is_write = request.change.is_some();
        let timeout = request.timeout;
        // The rest of the time is for the answer, so that a refusal does not become an unknown outcome.
        request.timeout -= timeout / 10;
        let silent = || format!("{} did not answer", self.view.name(owner));
        match self.calls.call(owner, RingCall::Forward(request, this_try), timeout).await {
            Ok(RingAnswer::Done(result)) => result,
            Err(RpcError::Lost(_)) if is_write => Err(RingError::Unknown(silent())),
            Ok(_) | Err(_) => Err(RingError::NotReady(silent())),
        }
    }

    /// The owners that can carry a request out, the best one first. Writes of a key go to the same owner, where they do not
    /// disturb each other. A read may begin here.
    fn owners(&self, layout: &Layout, request: &RingRequest) -> Vec<Uuid> {
        let Some(slot) = layout.slot(layout.hash(&request.key)) else { return Vec::new() };
        let mut owners: Vec<Uuid> = slot.readers().iter().filter_map(|node| layout.id(*node)).collect();
        // The first owner has probably left the earlier attempt unanswered. Gossip takes seconds to notice.
        if request.change.as_ref().is_some_and(|change| change.sent_before.is_some()) {
            owners.reverse();
        }
        owners.sort_by_key(|id| (request.change.is_some() || *id != self.me, !self.is_alive(*id)));
        owners
    }
}
