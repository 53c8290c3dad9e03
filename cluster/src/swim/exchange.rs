//! Exchange of the full state over a stream, in pages. A new member uses it to join.
//!
//! ```text
//!   dialler ---Page{after nil}, statements--------> acceptor
//!           <--Page{after x}, statements up to x---
//!           ---Page{after x}, more statements----->            until both have sent everything
//! ```
//!
//! A member answers a frame before it merges it. So a member whose disk was rolled back receives the stamp under
//! which the cluster knows it, before its new stamp replaces that one. For the same reason, a starting member does
//! not send its own row until it has received the full state.
//!
//! The acceptor keeps no state between two pages. The dialler requests the next page once it has merged the last one
//! (`merge`).

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use rand::RngExt;
use uuid::Uuid;

use super::Swim;
use super::io::{Output, StreamId};
use super::member::reachable;
use super::merge::{Frame, Then};
use super::timer::Timer;
use super::wire::{Envelope, MAX_FRAME, Message, Statement, head};
use crate::time::{Mono, Now};

/// The largest number of running exchanges that this member started. Further ones are not started, and counted.
pub(super) const MAX_EXCHANGES: usize = 4;

/// The approximate length of a page: one or two thousand statements, which are encoded in a fifth of a millisecond.
pub(super) const PAGE: usize = 128 << 10;

/// The longest statements about one member.
const MAX_ROW: usize = 1_024;

/// An exchange that this member started.
#[derive(Debug)]
struct Exchange {
    to: SocketAddr,
    target: Option<Uuid>,
    /// The other member's hashes were answered, which happens only once.
    answered_hashes: bool,
    /// How much of the full state was sent. None if the exchange does not use pages.
    sent: Option<Sent>,
}

/// How much of its full state a member has sent.
#[derive(Debug, Clone, Copy)]
struct Sent {
    /// The last member on the last page.
    last: Uuid,
    complete: bool,
}

/// The running exchanges that this member started, by stream.
#[derive(Debug, Default)]
pub(super) struct Exchanges {
    last_number: u64,
    running: BTreeMap<u64, Exchange>,
    /// No exchange with an unknown or failed member before this time, so that packets from outside cannot start many
    /// of them.
    next_with_unknown: Mono,
}

impl Exchanges {
    /// A number for a new stream.
    pub(super) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn len(&self) -> usize {
        self.running.len()
    }

    /// Whether an exchange with this address or member is running.
    pub(super) fn is_open_to(&self, address: SocketAddr, target: Option<Uuid>) -> bool {
        self.running.values().any(|exchange| exchange.to == address || (target.is_some() && exchange.target == target))
    }
}

impl Swim {
    /// The regular exchange with a random member. It is skipped while digests show that the views are equal.
    pub(super) fn exchange_with_random_member(&mut self, now: Now) {
        if self.leaving.has_begun() {
            return;
        }
        let partner = self.roster.one(&mut self.rng).and_then(|slot| self.table.id_at(slot));
        if let Some((id, address)) = partner.and_then(|id| Some((id, self.address_of(id)?))) {
            // Without a recent equal digest, datagrams may be blocked.
            if !self.had_equal_digest(now.mono) {
                self.exchange(now, id, address);
            }
        }
    }

    /// Exchanges views with a member that is unknown or failed here.
    pub(super) fn exchange_with_unknown(&mut self, now: Now, id: Uuid, address: SocketAddr) {
        if now.mono < self.exchanges.next_with_unknown || self.leaving.has_begun() || !reachable(&address) {
            return;
        }
        self.exchanges.next_with_unknown = now.mono + self.parameters.gossip_interval;
        self.exchange(now, id, address);
    }

    /// Exchanges the differences with a member if possible, and the full state otherwise.
    pub(super) fn exchange(&mut self, now: Now, id: Uuid, address: SocketAddr) {
        // A member that has just started needs the full state, including the statements about its own earlier
        // incarnations.
        if self.own.synced && self.table.get(&id).is_some_and(|row| row.incarnation.is_some()) {
            self.exchange_differences(now, id, address);
        } else {
            self.exchange_full_state(now, address, Some(id));
        }
    }

    pub(super) fn exchange_full_state(&mut self, now: Now, to: SocketAddr, target: Option<Uuid>) {
        if !self.can_exchange(to, target) {
            return;
        }
        let (page, sent) = self.page_after(now, Uuid::nil());
        let frame = self.frame([Message::Page { after: Uuid::nil(), complete: sent.complete }], &page);
        self.start_exchange(now, to, target, frame, Some(sent));
    }

    /// Starts an exchange with this frame, if possible.
    pub(super) fn exchange_frame(&mut self, now: Now, to: SocketAddr, target: Option<Uuid>, frame: Bytes) {
        if self.can_exchange(to, target) {
            self.start_exchange(now, to, target, frame, None);
        }
    }

    /// Whether there is no exchange with this member yet, and not too many others.
    fn can_exchange(&mut self, to: SocketAddr, target: Option<Uuid>) -> bool {
        if self.exchanges.is_open_to(to, target) {
            return false;
        }
        let free = self.exchanges.len() < MAX_EXCHANGES;
        self.stats.overloaded += u64::from(!free);
        free
    }

    fn start_exchange(&mut self, now: Now, to: SocketAddr, target: Option<Uuid>, frame: Bytes, sent: Option<Sent>) {
        self.stats.sync_bytes_sent += frame.len() as u64;
        let number = self.exchanges.next_number();
        self.exchanges.running.insert(number, Exchange { to, target, answered_hashes: false, sent });
        self.timers.set(now.mono + self.parameters.exchange_timeout, Timer::StreamEnds { stream: number });
        self.outputs.push_back(Output::OpenStream { stream: StreamId::Dialled(number), to, target, frame });
    }

    pub(super) fn send_frame(&mut self, stream: StreamId, frame: Bytes, last: bool) {
        self.stats.sync_bytes_sent += frame.len() as u64;
        self.outputs.push_back(Output::SendFrame { stream, frame, last });
    }

    pub(super) fn handle_exchange_timeout(&mut self, number: u64) {
        if self.exchanges.running.remove(&number).is_some() {
            self.outputs.push_back(Output::CloseStream { stream: StreamId::Dialled(number) });
        }
    }

    pub(super) fn handle_stream_closed(&mut self, stream: StreamId) {
        match stream {
            StreamId::Dialled(number) => {
                if !self.probes.end_stream(number) {
                    self.exchanges.running.remove(&number);
                }
            }
            // There is no state for accepted streams.
            StreamId::Accepted(_) => {}
        }
    }

    /// The full state in one frame. Release 3.4 asks for it if it knows only the removal of this member. If the frame
    /// cannot hold all of it, it begins with a random member, so that every member is sent at some time.
    fn full_state(&mut self, now: Now) -> Bytes {
        let mut out = head(self.cluster, self.identity.id);
        Message::Sync { answer_wanted: false }.encode_into(&mut out);
        let len = self.table.len();
        let start = if len > MAX_FRAME / MAX_ROW { self.rng.random_range(0..len) } else { 0 };
        for (id, row) in self.table.iter().skip(start).chain(self.table.iter().take(start)) {
            if out.len() + MAX_ROW > MAX_FRAME {
                break;
            }
            for statement in self.statements(now.mono, id, row) {
                Message::Statement(statement).encode_into(&mut out);
            }
        }
        out.into()
    }

    /// The statements of the page after this member, and how far it goes.
    fn page_after(&self, now: Now, after: Uuid) -> (Vec<u8>, Sent) {
        let mut out = Vec::with_capacity(PAGE.min(self.table.len() * 96) + MAX_ROW);
        // Every page begins with its sender's own incarnation, which contains its address.
        if let Some(incarnation) = self.own.incarnation.clone().filter(|_| self.own.announced) {
            Message::Statement(Statement::Alive { id: self.identity.id, incarnation }).encode_into(&mut out);
        }
        let mut sent = Sent { last: after, complete: false };
        for (id, row) in self.table.after(after) {
            if out.len() > PAGE {
                return (out, sent);
            }
            for statement in self.statements(now.mono, id, row) {
                Message::Statement(statement).encode_into(&mut out);
            }
            sent.last = id;
        }
        (out, Sent { complete: true, ..sent })
    }

    /// A frame with these messages and a page of encoded statements.
    pub(super) fn frame(&self, messages: impl IntoIterator<Item = Message>, page: &[u8]) -> Bytes {
        let mut out = head(self.cluster, self.identity.id);
        for message in messages {
            message.encode_into(&mut out);
        }
        out.extend_from_slice(page);
        out.into()
    }

    /// Answers a request for a page, as the acceptor.
    fn answer_page(&mut self, now: Now, stream: StreamId, after: Uuid, complete: bool) -> Then {
        let (page, sent) = self.page_after(now, after);
        let frame = self.frame([Message::Page { after: sent.last, complete: sent.complete }], &page);
        self.send_frame(stream, frame, complete && sent.complete);
        if complete { Then::Finish { full: true } } else { Then::Wait }
    }

    /// Handles the answer to a request for a page. Returns nothing if there was no request.
    fn handle_page(&mut self, number: u64, after: Uuid, complete: bool) -> Option<Then> {
        let sent = self.exchanges.running.get(&number)?.sent?;
        if complete && sent.complete {
            self.exchanges.running.remove(&number);
            return Some(Then::Finish { full: true });
        }
        // There is no member after the highest id, so this requests an empty page while there is more to send.
        Some(Then::RequestPage { number, after: if complete { Uuid::max() } else { after } })
    }

    /// Requests the page after this member, and sends the next page of our own state, if any.
    pub(super) fn request_page(&mut self, now: Now, number: u64, after: Uuid) {
        let Some(sent) = self.exchanges.running.get(&number).and_then(|exchange| exchange.sent) else {
            // The exchange has timed out.
            return;
        };
        let (page, sent) = if sent.complete { (Vec::new(), sent) } else { self.page_after(now, sent.last) };
        if let Some(exchange) = self.exchanges.running.get_mut(&number) {
            exchange.sent = Some(sent);
        }
        let frame = self.frame([Message::Page { after, complete: sent.complete }], &page);
        self.send_frame(StreamId::Dialled(number), frame, false);
    }

    pub(super) fn handle_frame(&mut self, now: Now, stream: StreamId, bytes: Bytes) {
        let envelope = self.read_envelope(now, &bytes, Vec::new());
        let dialled = match stream {
            StreamId::Dialled(number) => {
                if let Some(seq) = self.probes.of_stream(number) {
                    return self.handle_stream_ack(seq, number, envelope.as_ref());
                }
                // None: the exchange has timed out.
                let Some(exchange) = self.exchanges.running.get(&number) else { return };
                Some(exchange.to)
            }
            StreamId::Accepted(_) => None,
        };
        self.stats.sync_bytes_received += bytes.len() as u64;
        let envelope = envelope.filter(|envelope| envelope.sender != self.identity.id);
        let then = envelope.as_ref().and_then(|envelope| self.answer_frame(now, stream, envelope));
        let (Some(then), Some(envelope)) = (then, envelope) else { return self.abort_stream(stream) };
        if let Then::Skip = then {
            return;
        }
        self.stats.absurd_stamps += envelope.absurd;
        // An accepted stream does not come from the port on which its sender listens. The sender's own incarnation
        // has its address.
        let sender = envelope.sender;
        let stated = || {
            envelope.messages.iter().find_map(|message| match message {
                Message::Statement(Statement::Alive { id, incarnation }) if *id == sender => Some(incarnation.address),
                _ => None,
            })
        };
        let sender_address = dialled.or_else(stated).or_else(|| self.address_of(sender));
        if !self.merge(now, Frame::new(sender, sender_address, envelope.messages, then)) {
            self.abort_stream(stream);
        }
    }

    fn abort_stream(&mut self, stream: StreamId) {
        if let StreamId::Dialled(number) = stream {
            self.exchanges.running.remove(&number);
        }
        self.outputs.push_back(Output::CloseStream { stream });
    }

    /// Answers a frame, before its statements are merged. Returns what to do once they are, or nothing for a frame
    /// that does not belong here.
    fn answer_frame(&mut self, now: Now, stream: StreamId, envelope: &Envelope) -> Option<Then> {
        let first = envelope.messages.first()?;
        if let StreamId::Accepted(_) = stream
            && let Message::Ping { seq, target } = first
        {
            self.handle_stream_ping(stream, *seq, *target);
            return Some(Then::Skip);
        }
        if self.leaving.is_over() {
            return None;
        }
        match (stream, first) {
            (StreamId::Accepted(_), Message::Sync { answer_wanted: true }) => {
                let frame = self.full_state(now);
                self.send_frame(stream, frame, true);
                Some(Then::Finish { full: true })
            }
            (StreamId::Accepted(_), Message::Page { after, complete }) => {
                Some(self.answer_page(now, stream, *after, *complete))
            }
            (StreamId::Accepted(_), Message::Buckets { sums }) => {
                self.answer_buckets(stream, sums);
                Some(Then::Skip)
            }
            (StreamId::Accepted(_), Message::Want { ids }) => {
                let frame = self.statements_frame(now, Message::Sync { answer_wanted: false }, ids);
                self.send_frame(stream, frame, true);
                Some(Then::Finish { full: false })
            }
            (StreamId::Dialled(number), Message::Page { after, complete }) => {
                self.handle_page(number, *after, *complete)
            }
            (StreamId::Dialled(number), Message::Hashes { .. }) => {
                let exchange = self.exchanges.running.get_mut(&number)?;
                if std::mem::replace(&mut exchange.answered_hashes, true) {
                    return None;
                }
                self.answer_hashes(now, number, &envelope.messages);
                Some(Then::Skip)
            }
            (_, Message::Sync { .. }) => {
                self.abort_stream(stream);
                Some(Then::Finish { full: true })
            }
            (_, _) => None,
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
