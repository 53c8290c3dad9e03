//! The paged exchange of the full state over a stream, which a new member uses to join.
//!
//! ```text
//!   dialler ---Page{after nil}, statements--------> acceptor
//!           <--Page{after x}, statements up to x---
//!           ---Page{after x}, more statements----->            until both have sent everything
//! ```
//!
//! A member responds to a frame before merging it. That way, a peer whose disk was rolled back learns which timestamp
//! the cluster last saw from it, before the peer's new timestamp overwrites that record. For the same reason, a
//! starting member does not send its own row until it has received the full state.
//!
//! The acceptor keeps no state between two pages. The dialler requests the next page once it has merged the previous
//! page (see `merge`).

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use uuid::Uuid;

use super::merge::{AfterMerge, Frame};
use crate::swim::Swim;
use crate::swim::io::{Output, StreamId};
use crate::swim::membership::member::is_usable_address;
use crate::swim::timer::Timer;
use crate::swim::wire::{Envelope, Message, Statement, encode_header};
use crate::time::{Mono, Now};

/// The maximum number of concurrent exchanges started by this member. Further exchanges are skipped and counted.
pub(crate) const MAX_EXCHANGES: usize = 4;

/// The approximate size of one page of the full state, in bytes. A page has one or two thousand statements and takes
/// about 0.2 ms to encode.
pub(crate) const PAGE_BYTES: usize = 128 << 10;

/// An upper bound on the encoded size of the statements about one member.
const MAX_ROW_BYTES: usize = 1_024;

/// An exchange that this member started.
#[derive(Debug)]
struct Exchange {
    to: SocketAddr,
    target: Option<Uuid>,
    /// Whether we have responded to the peer's row hashes. Each exchange does that at most once.
    hashes_handled: bool,
    /// How much of our full state has been sent, or `None` if this exchange only covers differences.
    sent: Option<SendProgress>,
}

/// How much of its full state a member has sent.
#[derive(Debug, Clone, Copy)]
struct SendProgress {
    /// The id of the last member on the most recently sent page.
    last: Uuid,
    complete: bool,
}

/// The running exchanges that this member started, keyed by stream number.
#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    last_number: u64,
    running: BTreeMap<u64, Exchange>,
    /// The earliest time for the next exchange with an unknown or failed member. This rate limit keeps unsolicited
    /// packets from triggering many exchanges.
    next_with_unknown: Mono,
}

impl Exchanges {
    /// Allocates the number for a new outgoing stream.
    pub(crate) const fn next_stream_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// Whether an exchange with this address or member is running.
    pub(crate) fn has_exchange_with(&self, address: SocketAddr, target: Option<Uuid>) -> bool {
        self.running.values().any(|exchange| exchange.to == address || (target.is_some() && exchange.target == target))
    }
}

impl Swim {
    /// Runs the periodic exchange with a random member. It is skipped while digests show that the views are equal.
    pub(crate) fn exchange_with_random_member(&mut self, now: Now) {
        if self.leaving.has_begun() {
            return;
        }
        let Some(slot) = self.probe_order.random_slot(&mut self.rng) else { return };
        let Some(id) = self.table.id_at_slot(slot) else { return };
        let Some(address) = self.address_of(id) else { return };
        // Exchange state only if no peer has recently sent a digest that matches ours. That means either that our views
        // differ, or that UDP, which carries the digests, is blocked.
        if !self.had_recent_digest_match(now.mono) {
            self.exchange_state_with(now, id, address);
        }
    }

    /// Starts a rate-limited state exchange with a member that this member does not know, or considers failed.
    pub(crate) fn exchange_with_unknown_member(&mut self, now: Now, id: Uuid, address: SocketAddr) {
        if now.mono < self.exchanges.next_with_unknown || self.leaving.has_begun() || !is_usable_address(&address) {
            return;
        }
        self.exchanges.next_with_unknown = now.mono + self.parameters.gossip_interval;
        self.exchange_state_with(now, id, address);
    }

    /// Starts a state exchange with a member. It covers only the differences if we have already synced once and know
    /// that member, and the full state otherwise.
    pub(crate) fn exchange_state_with(&mut self, now: Now, id: Uuid, address: SocketAddr) {
        // A member that has just started needs the full state, including the statements about its own earlier
        // incarnations.
        if self.own.synced && self.table.get(&id).is_some_and(|row| row.incarnation.is_some()) {
            self.exchange_differences(now, id, address);
        } else {
            self.exchange_full_state(now, address, Some(id));
        }
    }

    pub(crate) fn exchange_full_state(&mut self, now: Now, to: SocketAddr, target: Option<Uuid>) {
        if !self.admit_exchange(to, target) {
            return;
        }
        let (page, sent) = self.encode_state_page_after(now, Uuid::nil());
        let frame = self.encode_frame([Message::Page { after: Uuid::nil(), complete: sent.complete }], &page);
        self.start_exchange(now, to, target, frame, Some(sent));
    }

    /// Starts an exchange with `frame` as its first frame, unless an exchange with the same peer is running or the
    /// concurrency limit is reached.
    pub(crate) fn try_start_exchange(&mut self, now: Now, to: SocketAddr, target: Option<Uuid>, frame: Bytes) {
        if self.admit_exchange(to, target) {
            self.start_exchange(now, to, target, frame, None);
        }
    }

    /// Returns whether a new exchange may start, which requires that no exchange with the same peer is running and that
    /// the concurrency limit is not reached. A rejection due to the limit is counted.
    fn admit_exchange(&mut self, to: SocketAddr, target: Option<Uuid>) -> bool {
        if self.exchanges.has_exchange_with(to, target) {
            return false;
        }
        if self.exchanges.len() >= MAX_EXCHANGES {
            self.stats.overloaded += 1;
            return false;
        }
        true
    }

    fn start_exchange(
        &mut self,
        now: Now,
        to: SocketAddr,
        target: Option<Uuid>,
        frame: Bytes,
        sent: Option<SendProgress>,
    ) {
        self.stats.sync_bytes_sent += frame.len() as u64;
        let number = self.exchanges.next_stream_number();
        self.exchanges.running.insert(number, Exchange { to, target, hashes_handled: false, sent });
        self.timers.set(now.mono + self.parameters.exchange_timeout, Timer::StreamEnds { stream: number });
        self.outputs.push_back(Output::OpenStream { stream: StreamId::Dialled(number), to, target, frame });
    }

    pub(crate) fn send_frame(&mut self, stream: StreamId, frame: Bytes, last: bool) {
        self.stats.sync_bytes_sent += frame.len() as u64;
        self.outputs.push_back(Output::SendFrame { stream, frame, last });
    }

    pub(crate) fn handle_exchange_timeout(&mut self, number: u64) {
        if self.exchanges.running.remove(&number).is_some() {
            self.outputs.push_back(Output::CloseStream { stream: StreamId::Dialled(number) });
        }
    }

    pub(crate) fn handle_stream_closed(&mut self, stream: StreamId) {
        match stream {
            StreamId::Dialled(number) => {
                if !self.probes.detach_stream(number)
                    && let Some(failed) = self.exchanges.running.remove(&number)
                    && failed.target.is_none()
                {
                    self.forget_outsider_at(failed.to);
                }
            }
            // There is no state for accepted streams.
            StreamId::Accepted(_) => {}
        }
    }

    /// Encodes one page of the full state, starting after the member id `after`. Also returns where the page ends.
    fn encode_state_page_after(&self, now: Now, after: Uuid) -> (Vec<u8>, SendProgress) {
        let mut out = Vec::with_capacity(PAGE_BYTES.min(self.table.len() * 96) + MAX_ROW_BYTES);
        // Every page begins with its sender's own incarnation, which contains its address.
        if let Some(incarnation) = self.own.announced_incarnation() {
            Message::Statement(Statement::Alive { id: self.identity.id, incarnation }).encode_into(&mut out);
        }
        let mut sent = SendProgress { last: after, complete: false };
        for (id, row) in self.table.iter_after(after) {
            if out.len() > PAGE_BYTES {
                return (out, sent);
            }
            for statement in self.statements_about(now.mono, id, row) {
                Message::Statement(statement).encode_into(&mut out);
            }
            sent.last = id;
        }
        (out, SendProgress { complete: true, ..sent })
    }

    /// Builds a frame from these messages and a page of encoded statements.
    pub(crate) fn encode_frame(&self, messages: impl IntoIterator<Item = Message>, page: &[u8]) -> Bytes {
        let mut out = encode_header(self.cluster, self.identity.id);
        for message in messages {
            message.encode_into(&mut out);
        }
        out.extend_from_slice(page);
        out.into()
    }

    /// Responds to the dialler's request for a page of our state.
    fn handle_page_request(&mut self, now: Now, stream: StreamId, after: Uuid, complete: bool) -> AfterMerge {
        let (page, sent) = self.encode_state_page_after(now, after);
        let frame = self.encode_frame([Message::Page { after: sent.last, complete: sent.complete }], &page);
        self.send_frame(stream, frame, complete && sent.complete);
        if complete { AfterMerge::Finish { full: true } } else { AfterMerge::Wait }
    }

    /// Handles the response to a page request. Returns `None` if no page was requested.
    fn handle_page_response(&mut self, number: u64, after: Uuid, complete: bool) -> Option<AfterMerge> {
        let sent = self.exchanges.running.get(&number)?.sent?;
        if complete && sent.complete {
            self.exchanges.running.remove(&number);
            return Some(AfterMerge::Finish { full: true });
        }
        // Each of our pages is sent along with a page request. So if the peer has sent all of its pages but we have
        // not, keep going by requesting the empty page after the highest possible id.
        Some(AfterMerge::RequestPage { number, after: if complete { Uuid::max() } else { after } })
    }

    /// Requests the peer's page that follows the member `after`, and sends the next page of our own state, if any.
    pub(crate) fn request_page(&mut self, now: Now, number: u64, after: Uuid) {
        let Some(sent) = self.exchanges.running.get(&number).and_then(|exchange| exchange.sent) else {
            // The exchange has timed out.
            return;
        };
        let (page, sent) =
            if sent.complete { (Vec::new(), sent) } else { self.encode_state_page_after(now, sent.last) };
        if let Some(exchange) = self.exchanges.running.get_mut(&number) {
            exchange.sent = Some(sent);
        }
        let frame = self.encode_frame([Message::Page { after, complete: sent.complete }], &page);
        self.send_frame(StreamId::Dialled(number), frame, false);
    }

    /// Handles a frame of an exchange or of a stream probe.
    pub(crate) fn handle_frame(&mut self, now: Now, stream: StreamId, bytes: Bytes) {
        let envelope = self.decode_envelope(now, &bytes, Vec::new());
        // On a stream that we opened, find the probe or exchange that it belongs to.
        let dialled = match stream {
            StreamId::Dialled(number) => {
                if let Some(seq) = self.probes.seq_of_stream(number) {
                    return self.handle_stream_ack(seq, number, envelope.as_ref());
                }
                // Ignore late frames of an exchange that has timed out.
                let Some(exchange) = self.exchanges.running.get(&number) else { return };
                Some(exchange.to)
            }
            StreamId::Accepted(_) => None,
        };
        self.stats.sync_bytes_received += bytes.len() as u64;

        // Close the stream if the frame is malformed, carries our own id, or is unexpected.
        let Some(envelope) = envelope else { return self.abort_stream(stream) };
        if envelope.sender == self.identity.id {
            return self.abort_stream(stream);
        }
        let Some(then) = self.respond_to_frame(now, stream, &envelope) else { return self.abort_stream(stream) };
        if let AfterMerge::Skip = then {
            return;
        }
        self.stats.implausible_timestamps += envelope.implausible;
        // Find the address on which the sender listens. If we opened the stream, we know it. An incoming stream comes
        // from an ephemeral port, so use the address that the sender states in the frame, or else the address in our
        // member table.
        let sender = envelope.sender;
        let sender_address = dialled.or_else(|| sender_address_in_frame(&envelope)).or_else(|| self.address_of(sender));
        if !self.queue_frame_for_merge(now, Frame::new(sender, sender_address, envelope.messages, then)) {
            self.abort_stream(stream);
        }
    }

    fn abort_stream(&mut self, stream: StreamId) {
        if let StreamId::Dialled(number) = stream {
            self.exchanges.running.remove(&number);
        }
        self.outputs.push_back(Output::CloseStream { stream });
    }

    /// Responds to a frame before its statements are merged. Returns what to do after the merge, or `None` if the frame
    /// is unexpected.
    fn respond_to_frame(&mut self, now: Now, stream: StreamId, envelope: &Envelope) -> Option<AfterMerge> {
        let first = envelope.messages.first()?;
        if let StreamId::Accepted(_) = stream
            && let Message::Ping { seq, target } = first
        {
            self.handle_stream_ping(stream, *seq, *target);
            return Some(AfterMerge::Skip);
        }
        if self.leaving.is_finished() {
            return None;
        }
        match (stream, first) {
            (StreamId::Accepted(_), Message::Page { after, complete }) => {
                Some(self.handle_page_request(now, stream, *after, *complete))
            }
            (StreamId::Accepted(_), Message::Buckets { sums }) => {
                self.handle_digest_buckets(stream, sums);
                Some(AfterMerge::Skip)
            }
            (StreamId::Accepted(_), Message::Want { ids }) => {
                let frame = self.encode_statements_frame(now, Message::Sync, ids);
                self.send_frame(stream, frame, true);
                Some(AfterMerge::Finish { full: false })
            }
            (StreamId::Dialled(number), Message::Page { after, complete }) => {
                self.handle_page_response(number, *after, *complete)
            }
            (StreamId::Dialled(number), Message::Hashes { .. }) => {
                let exchange = self.exchanges.running.get_mut(&number)?;
                if std::mem::replace(&mut exchange.hashes_handled, true) {
                    return None;
                }
                self.handle_row_hashes(now, number, &envelope.messages);
                Some(AfterMerge::Skip)
            }
            (_, Message::Sync) => {
                self.abort_stream(stream);
                Some(AfterMerge::Finish { full: true })
            }
            (_, _) => None,
        }
    }
}

/// Returns the address that the sender of a frame states for itself, if the frame contains its incarnation.
fn sender_address_in_frame(envelope: &Envelope) -> Option<SocketAddr> {
    for message in &envelope.messages {
        if let Message::Statement(Statement::Alive { id, incarnation }) = message
            && *id == envelope.sender
        {
            return Some(incarnation.address);
        }
    }
    None
}

#[cfg(test)]
pub(crate) mod tests;
