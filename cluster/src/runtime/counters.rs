//! The counters of a driver.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use crate::swim::Stats;
use crate::swim::wire::{Refusal, StreamKind};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The counters of a running member since it started.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        #[non_exhaustive]
        pub struct Metrics {
            /// The counters of the SWIM state machine.
            pub swim: Stats,
            $($(#[$doc])* pub $name: u64,)*
        }

        /// The atomic counters from which [`Metrics`] snapshots are taken.
        #[derive(Debug, Default)]
        pub(super) struct Counters {
            $(pub(super) $name: Counter,)*
        }

        impl Counters {
            pub(super) fn snapshot(&self, swim: Stats) -> Metrics {
                Metrics { swim, $($name: self.$name.value(),)* }
            }
        }
    };
}

counters! {
    /// Datagrams sent.
    datagrams_sent,
    /// Bytes of datagrams sent.
    datagram_bytes_sent,
    /// Datagrams received.
    datagrams_received,
    /// Bytes of datagrams received.
    datagram_bytes_received,
    /// Datagrams dropped because the socket's buffer was full.
    datagrams_dropped,
    /// Datagrams that could not be sent or received, for example because there is no route.
    datagram_errors,
    /// Outgoing streams opened for a membership state exchange.
    exchanges_dialled,
    /// Outgoing state exchange streams that could not be opened.
    exchanges_failed,
    /// Incoming state exchange streams that were accepted.
    exchanges_accepted,
    /// Exchange and probe streams that timed out or had malformed frames.
    exchanges_broken,
    /// Bytes of frames sent, including their length fields.
    exchange_bytes_sent,
    /// Bytes of frames received, including their length fields.
    exchange_bytes_received,
    /// Bytes sent on streams of any kind, exchanges included, excluding the overhead of encryption and checksums.
    stream_bytes_sent,
    /// Bytes received on streams of any kind.
    stream_bytes_received,
    /// Probe streams opened.
    probe_streams_dialled,
    /// Probe streams that could not be opened.
    probe_streams_failed,
    /// Probe streams accepted.
    probe_streams_accepted,
    /// Connections accepted.
    connections,
    /// Connections that were evicted during their handshake because too many handshakes were pending.
    connections_crowded_out,
    /// Connections that could not be accepted, probably for lack of file descriptors.
    accept_errors,
    /// Connections that did not send their first handshake message (the preface) in time.
    prefaces_late,
    /// Connections that sent a malformed or truncated preface.
    prefaces_malformed,
    /// Connections closed because they were not encrypted.
    streams_unsealed,
    /// Connections closed because their key is unknown.
    streams_unknown_key,
    /// Connections closed because their handshake failed to decrypt, or was a replay of an earlier handshake.
    streams_bad_seal,
    /// Streams that ended because of a wrong checksum.
    streams_corrupt,
    /// Streams and datagrams refused because of their source address.
    refused_address,
    /// Streams refused because they belong to another cluster.
    refused_other_cluster,
    /// Streams refused because the dialler expected a different member at this address.
    refused_not_me,
    /// Streams refused because there is no common protocol version.
    refused_version,
    /// Streams refused because the application does not serve their kind.
    refused_kind,
    /// Streams refused because there were too many.
    refused_busy,
    /// Streams accepted for the application.
    streams_accepted,
    /// Failed attempts to save a timestamp.
    timestamp_errors,
}

impl Counters {
    /// Adds the bytes of a completed stream write to the counter, and passes the result through.
    pub(super) fn count_bytes_written(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &written {
            self.stream_bytes_sent.add(*bytes);
        }
        written
    }

    pub(super) fn count_opened_stream(&self, kind: StreamKind) {
        match kind {
            StreamKind::Exchange => self.exchanges_dialled.add(1),
            StreamKind::Probe => self.probe_streams_dialled.add(1),
            StreamKind::Reserved(_) | StreamKind::Application(_) => {}
        }
    }

    pub(super) fn count_failed_dial(&self, kind: StreamKind) {
        match kind {
            StreamKind::Exchange => self.exchanges_failed.add(1),
            StreamKind::Probe => self.probe_streams_failed.add(1),
            StreamKind::Reserved(_) | StreamKind::Application(_) => {}
        }
    }

    pub(super) fn count_refusal(&self, why: Refusal) {
        match why {
            Refusal::OtherCluster => self.refused_other_cluster.add(1),
            Refusal::WrongMember => self.refused_not_me.add(1),
            Refusal::Version => self.refused_version.add(1),
            Refusal::UnsupportedKind => self.refused_kind.add(1),
            Refusal::Busy => self.refused_busy.add(1),
            Refusal::Address => self.refused_address.add(1),
            Refusal::Stopping | Refusal::Other(_) => {}
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, n: usize) {
        self.0.fetch_add(n as u64, Ordering::Relaxed);
    }

    fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
