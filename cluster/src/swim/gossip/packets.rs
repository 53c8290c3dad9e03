//! Builds and sends datagrams, handles incoming ones, and runs the periodic gossip.

use std::net::SocketAddr;

use bytes::Bytes;
use uuid::Uuid;

use super::dissemination::retransmit_limit;
use super::seal::OpenError;
use crate::swim::event::Event;
use crate::swim::io::{MAX_BROADCAST, MAX_MESSAGE, Output, Refused};
use crate::swim::membership::apply::Source;
use crate::swim::membership::member::MemberState;
use crate::swim::wire::{
    ENVELOPE_HEAD, Envelope, MAX_MESSAGE_BYTES_PER_PACKET, Message, PACKET_BUDGET, Statement, WireError,
    encode_header_into, validate_header,
};
use crate::swim::{HlcTimestamp, Swim};
use crate::time::{Mono, Now};

impl Swim {
    /// Sends a datagram that contains the message `first`, any suspicion or failure report about the receiver (so that
    /// the receiver can refute it), and as many queued updates and broadcasts as fit.
    pub(crate) fn send_packet(&mut self, now: Now, to: Option<Uuid>, address: SocketAddr, first: Option<&Message>) {
        let row = to.and_then(|id| self.table.get(&id).map(|row| (id, row)));
        let incarnation = row.and_then(|(_, row)| row.incarnation.as_ref());
        let boot = incarnation.map(|member| member.boot);
        let statement = row.and_then(|(id, row)| self.statement_about_receiver(now.mono, id, row, address));
        let mut out = encode_header_into(self.buffers.take_outgoing(), self.cluster, self.identity.id);
        if let Some(first) = first {
            first.encode_into(&mut out);
        }
        if let Some(statement) = statement {
            Message::Statement(statement).encode_into(&mut out);
        }
        if let Some(Message::Ping { .. } | Message::Ack { .. }) = first
            && let Some(digest) = self.own_digest()
        {
            digest.encode_into(&mut out);
        }
        self.append_queued_gossip(now, &mut out);
        self.stats.packets_sent += 1;
        self.crypto.seal_packet(&mut out, boot);
        self.stats.bytes_sent += out.len() as u64;
        let bytes = self.buffers.freeze_packet(out);
        self.outputs.push_back(Output::Datagram { to: address, bytes });
    }

    /// Fills a packet with updates and broadcasts.
    fn append_queued_gossip(&mut self, now: Now, out: &mut Vec<u8>) {
        let limit = retransmit_limit(self.parameters.retransmit_multiplier, self.live_member_count());
        let mut dissemination = std::mem::take(&mut self.dissemination);
        dissemination.fill_packet(out, ENVELOPE_HEAD + MAX_MESSAGE_BYTES_PER_PACKET, limit, |slot, out| {
            if let Some(statement) = self.current_statement(now.mono, slot) {
                Message::Statement(statement).encode_into(out);
            }
        });
        self.dissemination = dissemination;
    }

    /// Sends a packet that begins with this member's own incarnation.
    pub(crate) fn send_own_incarnation(&mut self, now: Now, to: Uuid, address: SocketAddr) {
        let id = self.identity.id;
        let incarnation = self.own.announced_incarnation();
        let own = incarnation.map(|incarnation| Message::Statement(Statement::Alive { id, incarnation }));
        self.send_packet(now, Some(to), address, own.as_ref());
    }

    /// Sends the queued updates and broadcasts, if any, to a few random members.
    pub(crate) fn run_gossip_round(&mut self, now: Now) {
        if self.own.incarnation.is_none() {
            return;
        }
        if self.leaving.has_begun() {
            self.announce_leave(now);
            return;
        }
        for id in self.random_members(self.parameters.gossip_fanout, None) {
            if self.dissemination.is_empty() {
                return;
            }
            if let Some(address) = self.address_of(id) {
                self.send_packet(now, Some(id), address, None);
            }
        }
    }

    pub(crate) fn handle_datagram(&mut self, now: Now, from: SocketAddr, bytes: Bytes) {
        if self.leaving.is_finished() {
            return;
        }
        self.stats.packets_received += 1;
        self.stats.bytes_received += bytes.len() as u64;
        let (mut opened, messages) = self.buffers.take_incoming();
        if let Some(fresh) = self.decrypt_packet(&bytes, &mut opened)
            && let Some(envelope) = self.decode_envelope(now, &opened, messages)
        {
            self.buffers.messages = self.handle_packet(now, from, envelope, fresh);
        }
        opened.clear();
        self.buffers.decrypted = opened;
    }

    /// Handles the messages of a packet, and returns the emptied message vector for reuse. If `fresh` is false, the
    /// packet could be a replay, so its user messages are dropped.
    fn handle_packet(&mut self, now: Now, from: SocketAddr, envelope: Envelope, fresh: bool) -> Vec<Message> {
        let Envelope { sender, mut messages, implausible } = envelope;
        self.stats.implausible_timestamps += implausible;
        if sender == self.identity.id {
            // Either the network returned our own packet, or another process uses our id. Drop the packet: in the
            // second case, other members will report the duplicate.
            messages.clear();
            return messages;
        }
        let source = Source { id: sender, address: from };
        let mut digest = None;
        let mut asked = false;
        let mut refuted = false;
        for message in messages.drain(..) {
            // Respond only to the first ping or ping request. Otherwise one packet could make us send dozens to
            // arbitrary addresses (an amplification attack).
            let asks = matches!(message, Message::Ping { .. } | Message::PingReq { .. });
            if asks && std::mem::replace(&mut asked, true) {
                self.stats.overloaded += 1;
                continue;
            }
            match message {
                Message::Ping { seq, target } => self.handle_ping(now, sender, from, seq, target),
                Message::PingReq { seq, target, address } => {
                    self.handle_ping_req(now, sender, from, seq, target, address);
                }
                Message::Ack { seq, subject } => {
                    self.handle_ack(now, sender, seq, subject);
                    // If we are leaving the cluster, this ack may have been the last confirmation that we needed. In
                    // that case, ignore the rest of the packet.
                    if self.leaving.is_finished() {
                        break;
                    }
                }
                Message::Nack { seq, subject } => self.handle_nack(sender, seq, subject),
                Message::Statement(statement) => {
                    refuted |= fresh && self.accuses_old_incarnation(&statement);
                    self.apply_statement(now, statement, Some(source));
                }
                Message::Broadcast { .. } | Message::Direct { .. } if !fresh => self.stats.replayed += 1,
                Message::Broadcast { .. } if self.filter.is_some() && self.address_of(sender).is_none() => {
                    self.stats.not_for_us += 1;
                }
                Message::Broadcast { origin, boot, seq, payload } => {
                    self.handle_broadcast(now, origin, boot, seq, payload);
                }
                Message::Direct { to, payload } => {
                    if to == self.identity.id {
                        self.emit_event(Event::Message { from: sender, payload });
                    } else {
                        self.stats.not_for_us += 1;
                    }
                }
                Message::Digest { sum } => digest = Some(sum),
                // These messages are only valid on streams, so ignore them in a datagram.
                Message::Sync
                | Message::Page { .. }
                | Message::Buckets { .. }
                | Message::Hashes { .. }
                | Message::Want { .. } => {}
            }
        }
        if self.leaving.is_finished() {
            return messages;
        }
        if refuted {
            // The sender reported an old incarnation of ours as suspected or removed, so it has missed our refutation.
            // Gossip may no longer carry that refutation, so send our current incarnation directly.
            self.send_own_incarnation(now, sender, from);
        }
        self.record_contact_and_maybe_sync(now, sender, from);
        // Compare digests last, because the statements in this packet may have resolved the difference.
        if let Some(sum) = digest {
            self.handle_digest(now, sender, sum);
        }
        messages
    }

    /// Decrypts a packet into `opened`. Returns `Some(true)` if its user messages may be delivered, and `Some(false)`
    /// if they could be a replay. If the packet is invalid, counts the error and returns `None`.
    fn decrypt_packet(&mut self, bytes: &[u8], opened: &mut Vec<u8>) -> Option<bool> {
        let head = if bytes.len() > PACKET_BUDGET {
            // Members never send oversized packets. Rejecting them bounds the work that one packet can cause.
            Err(WireError::Malformed("length"))
        } else {
            validate_header(bytes, self.cluster)
        };
        if let Err(error) = head {
            self.count_wire_error(error);
            return None;
        }
        match self.crypto.open_packet(bytes, self.identity.boot, opened) {
            Ok(fresh) => return Some(fresh),
            Err(OpenError::Plain) => self.stats.unsealed += 1,
            Err(OpenError::UnknownKey) => self.stats.unknown_keys += 1,
            Err(OpenError::AuthenticationFailed) => self.stats.bad_seals += 1,
            Err(OpenError::Replayed) => self.stats.replayed += 1,
            Err(OpenError::Corrupt) => self.stats.corrupt += 1,
        }
        None
    }

    /// Decodes a packet or frame, or counts the error.
    pub(crate) fn decode_envelope(&mut self, now: Now, bytes: &[u8], messages: Vec<Message>) -> Option<Envelope> {
        let envelope = Envelope::decode(bytes, self.cluster, HlcTimestamp::max_plausible(now.wall), messages);
        envelope.map_err(|error| self.count_wire_error(error)).ok()
    }

    const fn count_wire_error(&mut self, error: WireError) {
        match error {
            WireError::OtherCluster => self.stats.foreign_cluster += 1,
            WireError::Short | WireError::Malformed(_) | WireError::Version(_) | WireError::ImplausibleTimestamp => {
                self.stats.malformed += 1;
            }
        }
    }

    /// Records contact with `sender`. Starts a state exchange if we consider the sender unknown or failed, or if we
    /// have not synced yet.
    fn record_contact_and_maybe_sync(&mut self, now: Now, sender: Uuid, from: SocketAddr) {
        self.record_last_heard(now.mono, sender);
        let exchange = match self.table.get(&sender).and_then(|row| row.state()) {
            None | Some(MemberState::Failed) => true,
            Some(MemberState::Alive | MemberState::Suspect) => !self.own.synced,
            Some(MemberState::Left) => false,
        };
        if exchange {
            self.exchange_with_unknown_member(now, sender, from);
        }
    }

    pub(crate) fn record_last_heard(&mut self, now: Mono, sender: Uuid) {
        if let Some(slot) = self.table.slot_of(&sender) {
            self.peers.entry(slot).or_default().last_heard = Some(now);
        }
    }

    /// Queues an application broadcast.
    pub(crate) fn start_broadcast(&mut self, now: Now, payload: Bytes) -> Result<(), Refused> {
        if payload.len() > MAX_BROADCAST {
            return Err(Refused::TooLarge { what: "the broadcast", len: payload.len(), max: MAX_BROADCAST });
        }
        self.refuse_if_leaving()?;
        let seq = self.next_broadcast;
        self.next_broadcast += 1;
        self.queue_broadcast(now, self.identity.id, self.identity.boot, seq, payload);
        Ok(())
    }

    /// Delivers another member's broadcast and forwards it, unless it is a duplicate.
    fn handle_broadcast(&mut self, now: Now, origin: Uuid, boot: u64, seq: u64, payload: Bytes) {
        if origin == self.identity.id || !self.seen_broadcasts.insert(origin, boot, seq) {
            return;
        }
        self.queue_broadcast(now, origin, boot, seq, payload.clone());
        self.emit_event(Event::Broadcast { from: origin, payload });
    }

    fn queue_broadcast(&mut self, now: Now, origin: Uuid, boot: u64, seq: u64, payload: Bytes) {
        let bytes = Message::Broadcast { origin, boot, seq, payload }.encode();
        self.stats.broadcasts_dropped += self.dissemination.queue_broadcast((origin, boot, seq), bytes, now.mono);
    }

    /// Sends an application message to one member.
    pub(crate) fn send_message(&mut self, now: Now, to: Uuid, payload: Bytes) -> Result<(), Refused> {
        if payload.len() > MAX_MESSAGE {
            return Err(Refused::TooLarge { what: "the message", len: payload.len(), max: MAX_MESSAGE });
        }
        self.refuse_if_leaving()?;
        if to == self.identity.id || !self.is_live(to) {
            return Err(Refused::UnknownMember(to));
        }
        let address = self.address_of(to).ok_or(Refused::UnknownMember(to))?;
        self.send_packet(now, Some(to), address, Some(&Message::Direct { to, payload }));
        Ok(())
    }
}
