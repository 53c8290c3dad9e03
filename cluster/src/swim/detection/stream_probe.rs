//! TCP fallback probes, which run in parallel with the indirect probes. They find live members whose datagrams are
//! blocked, for example by a firewall.
//!
//! ```text
//!   member ---Preface, kind Probe---> target
//!          ---frame: Ping-----------> handled by the state machine, since an open port alone proves nothing
//!          <-----------frame: Ack----
//! ```

use std::net::SocketAddr;

use uuid::Uuid;

use super::probe::AckPath;
use crate::swim::Swim;
use crate::swim::io::{Output, StreamId};
use crate::swim::wire::{Envelope, Message};

impl Swim {
    /// Sends a ping over a new stream. Returns the number of the stream.
    pub(crate) fn probe_by_stream(&mut self, seq: u32, target: Uuid, to: SocketAddr) -> u64 {
        let frame = self.encode_frame([Message::Ping { seq, target }], &[]);
        let number = self.exchanges.next_stream_number();
        self.outputs.push_back(Output::ProbeStream { stream: StreamId::Dialled(number), to, target, frame });
        number
    }

    /// Handles the response to the TCP probe with sequence number `seq`, and closes its stream.
    pub(crate) fn handle_stream_ack(&mut self, seq: u32, stream: u64, envelope: Option<&Envelope>) {
        if let Some(envelope) = envelope
            && let Some(Message::Ack { seq: acked, subject }) = envelope.messages.first()
            && *acked == seq
            && envelope.sender == *subject
        {
            self.mark_probe_acked(seq, *subject, AckPath::Stream);
        }
        self.probes.detach_stream(stream);
        self.close_stream(stream);
    }

    pub(crate) fn handle_stream_ping(&mut self, stream: StreamId, seq: u32, target: Uuid) {
        if target != self.identity.id {
            self.stats.not_for_us += 1;
        }
        if target == self.identity.id && self.own.incarnation.is_some() && !self.leaving.is_finished() {
            let frame = self.encode_frame([Message::Ack { seq, subject: target }], &[]);
            self.outputs.push_back(Output::SendFrame { stream, frame, last: true });
        } else {
            self.outputs.push_back(Output::CloseStream { stream });
        }
    }

    pub(crate) fn close_stream(&mut self, number: u64) {
        self.outputs.push_back(Output::CloseStream { stream: StreamId::Dialled(number) });
    }
}
