//! Anti-entropy between members whose views should be equal: they compare digests and exchange only the rows that
//! differ.
//!
//! ```text
//!   dialler                                          acceptor
//!     received a digest that has differed for longer than updates take to spread
//!     ---Buckets: a sum for each bucket of ids------------>
//!     <--Hashes: for each bucket that differs, its rows'---    or an empty Sync: nothing differs
//!     ---Want: ids, and the statements that the acceptor lacks--->
//!     <--Sync, the statements that were wanted-------------    from before it merged the dialler's
//! ```
//!
//! While the views are equal, the only cost is an 11-byte digest in each ping and ack. A frame is limited to about
//! 128 KiB, and the next exchange covers whatever did not fit. The acceptor keeps no state between frames.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::exchange::PAGE_BYTES;
use crate::swim::Swim;
use crate::swim::gossip::dissemination::retransmit_limit;
use crate::swim::io::{Output, StreamId};
use crate::swim::membership::digest::{BUCKETS, MIN_BUCKETS, bucket_count_for_rows, bucket_for_id};
use crate::swim::wire::{Message, encode_header};
use crate::time::{Mono, Now};

/// The maximum number of member table rows that one exchange compares. It limits both the row hashes in a frame and the
/// ids in a `Want` message. Comparing this many hashes takes well under a millisecond. A higher limit would not help,
/// because the data of this many members already fills a frame.
pub(crate) const MAX_HASHES: usize = 2_048;

/// Tracks for how long the digests of other members have differed from ours, to decide when to exchange differences.
#[derive(Debug, Default)]
pub(crate) struct DigestTracker {
    /// The arrival time of the first mismatching digest after our view last changed.
    different_since: Option<Mono>,
    /// The arrival time of the first mismatching digest after the last matching digest.
    first_different: Option<Mono>,
    last_equal: Option<Mono>,
    /// The earliest time at which the next exchange of differences may start.
    next_exchange: Mono,
}

impl DigestTracker {
    /// Records that our view changed. This postpones the next exchange, because gossip may still be spreading the
    /// change.
    pub(crate) const fn record_view_change(&mut self) {
        self.different_since = None;
    }

    /// Records that a peer's digest differed from ours, and returns whether an anti-entropy exchange should start. If
    /// our view is stable, an exchange starts once digests have differed for the duration `settled`. If our view keeps
    /// changing, it starts after the duration `max`.
    fn record_digest_mismatch(&mut self, now: Mono, settled: Duration, max: Duration) -> bool {
        let since = *self.different_since.get_or_insert(now);
        let first = *self.first_different.get_or_insert(now);
        now >= self.next_exchange && (now.saturating_since(since) >= settled || now.saturating_since(first) >= max)
    }

    /// Records that a peer's digest matched ours. A mismatch seen within the duration `settled` stays recorded, because
    /// our view may still differ from that of another peer.
    fn record_digest_match(&mut self, now: Mono, settled: Duration) {
        self.last_equal = Some(now);
        if self.different_since.is_none_or(|since| now.saturating_since(since) > settled) {
            self.different_since = None;
            self.first_different = None;
        }
    }

    const fn reset_after_exchange(&mut self, next: Mono) {
        self.different_since = None;
        self.first_different = None;
        self.next_exchange = next;
    }
}

impl Swim {
    /// Returns the digest to send with a ping or ack, or `None` if this member has not announced itself yet.
    pub(crate) fn own_digest(&self) -> Option<Message> {
        self.own.announced.then(|| Message::Digest { sum: self.table.digest().total() })
    }

    /// Returns how long an update may take to reach all members: twice the expected number of gossip rounds, plus two
    /// protocol periods for a refutation.
    fn max_gossip_propagation_time(&self) -> Duration {
        let rounds = 2 * retransmit_limit(1, self.live_member_count());
        self.parameters.gossip_interval.saturating_mul(rounds) + self.parameters.probe_interval.saturating_mul(2)
    }

    pub(crate) fn handle_digest(&mut self, now: Now, sender: Uuid, sum: u64) {
        let settled = self.max_gossip_propagation_time();
        if sum == self.table.digest().total() {
            return self.digest_tracker.record_digest_match(now.mono, settled);
        }
        if !self.own.announced || self.leaving.has_begun() {
            return;
        }
        if self.digest_tracker.record_digest_mismatch(now.mono, settled, self.parameters.exchange_interval)
            && let Some(address) = self.address_of(sender)
        {
            self.exchange_differences(now, sender, address);
        }
    }

    /// Whether a digest that matched ours arrived within the last exchange interval.
    pub(crate) fn had_recent_digest_match(&self, now: Mono) -> bool {
        self.digest_tracker.last_equal.is_some_and(|at| now.saturating_since(at) <= self.parameters.exchange_interval)
    }

    pub(crate) fn exchange_differences(&mut self, now: Now, id: Uuid, address: SocketAddr) {
        let pause = self.max_gossip_propagation_time();
        let pause = self.add_jitter(pause);
        self.digest_tracker.reset_after_exchange(now.mono + pause);
        let sums = self.table.digest().bucket_sums(bucket_count_for_rows(self.table.len()));
        let frame = self.encode_frame([Message::Buckets { sums }], &[]);
        self.try_start_exchange(now, address, Some(id), frame);
    }

    /// Compares the peer's per-bucket digest sums, `theirs`, with ours. For each bucket that differs, responds with the
    /// hash of every member table row in that bucket.
    pub(crate) fn handle_digest_buckets(&mut self, stream: StreamId, theirs: &[u64]) {
        let count = theirs.len();
        if !count.is_power_of_two() || !(MIN_BUCKETS..=BUCKETS).contains(&count) {
            self.stats.malformed += 1;
            self.outputs.push_back(Output::CloseStream { stream });
            return;
        }
        // Select the buckets whose sums differ. Below, `rows` gets a `Some` entry for each selected bucket.
        let ours = self.table.digest().bucket_sums(count);
        // Only hash as many buckets as are likely to fit into one frame.
        let max = (MAX_HASHES * count / self.table.len().max(1)).max(1);
        let different = ours.iter().zip(theirs).enumerate().filter(|(_, (ours, theirs))| ours != theirs);
        let mut rows: Vec<Option<Vec<(Uuid, u64)>>> = vec![None; count];
        for (bucket, _) in different.take(max) {
            rows[bucket] = Some(Vec::new());
        }
        // If nothing differs, an empty `Sync` ends the exchange.
        if rows.iter().all(Option::is_none) {
            let frame = self.encode_frame([Message::Sync], &[]);
            return self.send_frame(stream, frame, true);
        }
        // Hash the rows of the selected buckets.
        for (id, row) in self.table.iter() {
            if let Some(Some(rows)) = rows.get_mut(bucket_for_id(id, count)) {
                let hash = self.table.row_hash_in_digest(id, row);
                if hash != 0 && rows.len() < MAX_HASHES {
                    rows.push((id, hash));
                }
            }
        }
        // Send whole buckets until the frame is full. The next exchange covers the rest.
        let mut room = MAX_HASHES;
        let mut messages = Vec::new();
        for (bucket, rows) in rows.into_iter().enumerate() {
            let Some(rows) = rows else { continue };
            if rows.len() > room {
                break;
            }
            room -= rows.len();
            messages.push(Message::Hashes { buckets: count as u16, bucket: bucket as u16, rows });
        }
        let frame = self.encode_frame(messages, &[]);
        self.send_frame(stream, frame, false);
    }

    /// Compares the peer's row hashes with our member table. The response requests the members that we lack or that
    /// differ, and includes our own statements about the members that the peer lacks or that differ.
    pub(crate) fn handle_row_hashes(&mut self, now: Now, number: u64, messages: &[Message]) {
        // All `Hashes` messages of a frame state the same bucket count, so take it from the first.
        let Some(Message::Hashes { buckets, .. }) = messages.first() else { return };
        let count = usize::from(*buckets);
        // Collect the acceptor's hashes, and note which buckets they cover.
        let mut covered = vec![false; count];
        let mut theirs = Vec::new();
        for message in messages {
            if let Message::Hashes { bucket, rows, .. } = message
                && let Some(covered) = covered.get_mut(usize::from(*bucket))
            {
                *covered = true;
                theirs.extend_from_slice(rows);
            }
        }
        theirs.sort_unstable();
        let mut theirs = theirs.into_iter().peekable();
        let mut wanted = Vec::new();
        let mut lacking = Vec::new();
        // Both sequences are sorted by id, so a single merge pass finds the differences.
        for (id, row) in self.table.iter().filter(|(id, _)| covered.get(bucket_for_id(*id, count)) == Some(&true)) {
            // Any of the acceptor's ids that sort before `id` are missing from our table, so request them.
            while let Some((unknown, _)) = theirs.next_if(|(other, _)| *other < id) {
                wanted.push(unknown);
            }
            match theirs.next_if(|(other, _)| *other == id) {
                Some((_, hash)) if hash == self.table.row_hash_in_digest(id, row) => {}
                // The rows differ, and either side may have the newer one.
                Some(_) => {
                    wanted.push(id);
                    lacking.push(id);
                }
                None => lacking.push(id),
            }
        }
        wanted.extend(theirs.map(|(other, _)| other));
        wanted.truncate(MAX_HASHES);
        let frame = self.encode_statements_frame(now, Message::Want { ids: wanted }, &lacking);
        self.send_frame(StreamId::Dialled(number), frame, false);
    }

    /// Builds a frame that contains the message `first`, followed by as many statements about the members `ids` as fit.
    pub(crate) fn encode_statements_frame(&self, now: Now, first: Message, ids: &[Uuid]) -> Bytes {
        let mut out = encode_header(self.cluster, self.identity.id);
        first.encode_into(&mut out);
        for id in ids {
            if out.len() > PAGE_BYTES {
                break;
            }
            let Some(row) = self.table.get(id) else { continue };
            for statement in self.statements_about(now.mono, *id, row) {
                Message::Statement(statement).encode_into(&mut out);
            }
        }
        out.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::anti_entropy::exchange::tests::{
        identity, {self as pages},
    };
    use crate::swim::{Config, HlcTimestamp, Identity, Input, KnownMembers, Parameters};

    const ROWS: u64 = 10_000;

    fn now(secs: u64) -> Now {
        pages::now(secs * 1_000)
    }

    fn member(number: u64, identities: &[Identity]) -> Swim {
        let all = KnownMembers::new(identities);
        // No exchanges except those that a test starts.
        let parameters = Parameters { exchange_interval: Duration::from_secs(3_600), ..Parameters::LAN };
        let config = Config::lan("c").with_parameters(parameters);
        Swim::with_known_members(config, identity(number), number, now(0), &all).expect("sound")
    }

    /// Delivers the frames of one exchange that `a` started. Returns the sum of their lengths and the longest one.
    fn converse(a: &mut Swim, b: &mut Swim, at: Now) -> (usize, usize) {
        let mut bytes = 0;
        let mut longest = 0;
        let mut begun = 0;
        let mut later = at;
        loop {
            let mut done = true;
            // Long frames are merged in slices.
            later.mono = later.mono + Duration::from_millis(1);
            for swim in [&mut *a, &mut *b] {
                if !swim.merge_queue.is_empty() {
                    done = false;
                    swim.handle(later, Input::Tick).expect("never refused");
                }
            }
            for from_a in [true, false] {
                let (from, to) = if from_a { (&mut *a, &mut *b) } else { (&mut *b, &mut *a) };
                while let Some(output) = from.poll() {
                    let (stream, frame) = match output {
                        Output::OpenStream { stream, frame, .. } => {
                            begun += 1;
                            (stream, frame)
                        }
                        Output::SendFrame { stream, frame, .. } => (stream, frame),
                        _ => continue,
                    };
                    done = false;
                    bytes += frame.len();
                    longest = longest.max(frame.len());
                    let stream = match stream {
                        StreamId::Dialled(number) => StreamId::Accepted(number),
                        StreamId::Accepted(number) => StreamId::Dialled(number),
                    };
                    to.handle(later, Input::Frame { stream, bytes: frame }).expect("never refused");
                }
            }
            if done {
                assert_eq!(begun, 1, "exchanges started");
                a.check_invariants().expect("sound");
                b.check_invariants().expect("sound");
                return (bytes, longest);
            }
        }
    }

    #[test]
    fn only_different_rows_are_sent() {
        let all: Vec<Identity> = (1..=ROWS).map(identity).collect();
        let mut other = all.clone();
        // One member is missing, one has a newer incarnation, and one is new.
        other.remove(4_999);
        other[6_000].last_timestamp = HlcTimestamp::from_wall(now(9).wall);
        other.push(identity(ROWS + 1));
        let mut a = member(1, &all);
        let mut b = member(2, &other);
        assert_ne!(a.table.digest(), b.table.digest());
        let id = identity(2).id;
        let address = identity(2).address;
        a.exchange_differences(now(10), id, address);
        let (bytes, _) = converse(&mut a, &mut b, now(10));
        assert_eq!(a.table.digest(), b.table.digest());
        assert_eq!(a.state(), b.state());
        assert!(bytes < 12 << 10, "{bytes} bytes");
        // Without differences, there are two short frames.
        a.exchange_differences(now(20), id, address);
        let (bytes, _) = converse(&mut a, &mut b, now(20));
        assert!(bytes < 9 << 10, "{bytes} bytes");
    }

    #[test]
    fn many_differences_take_several_exchanges() {
        let all: Vec<Identity> = (1..=ROWS).map(identity).collect();
        let mut a = member(1, &all[..6_000]);
        let mut b = member(2, &all[..2]);
        let mut total = 0;
        let mut rounds = 0;
        while a.table.digest() != b.table.digest() {
            rounds += 1;
            let at = now(10 * rounds);
            a.exchange_differences(at, identity(2).id, identity(2).address);
            let (bytes, longest) = converse(&mut a, &mut b, at);
            assert!(longest < PAGE_BYTES + (40 << 10), "a frame of {longest} bytes");
            total += bytes;
            assert!(rounds < 20, "the views do not converge");
        }
        assert!(total < 6_000 * 200, "{total} bytes");
    }

    #[test]
    fn a_lasting_difference_starts_one_exchange() {
        let all: Vec<Identity> = (1..=20).map(identity).collect();
        let mut swim = member(1, &all);
        swim.parameters.exchange_interval = Duration::from_secs(30);
        let dialled = |swim: &mut Swim| {
            let outputs = std::iter::from_fn(|| swim.poll());
            outputs.filter(|output| matches!(output, Output::OpenStream { .. })).count()
        };
        let peer = identity(2).id;
        let ours = swim.table.digest().total();
        let settled = swim.max_gossip_propagation_time().as_secs() + 1;
        swim.handle_digest(now(1), peer, ours ^ 1);
        swim.handle_digest(now(2), peer, ours ^ 1);
        assert_eq!(dialled(&mut swim), 0, "an update may be on its way");
        swim.digest_tracker.record_view_change();
        swim.handle_digest(now(1 + settled), peer, ours ^ 1);
        assert_eq!(dialled(&mut swim), 0, "the view has just changed");
        swim.handle_digest(now(1 + 2 * settled), peer, ours ^ 1);
        swim.handle_digest(now(1 + 2 * settled), identity(3).id, ours ^ 1);
        assert_eq!(dialled(&mut swim), 1, "not one for each digest");
        for secs in 0..100 {
            swim.handle_digest(now(20 * settled + secs), peer, ours);
        }
        assert_eq!(dialled(&mut swim), 0, "the views are equal");
        assert!(swim.had_recent_digest_match(now(20 * settled + 110).mono));
        // If the view keeps changing, an exchange starts after the exchange interval.
        for secs in 0..40 {
            swim.digest_tracker.record_view_change();
            swim.handle_digest(now(40 * settled + secs), identity(4).id, ours ^ 1);
        }
        assert_eq!(dialled(&mut swim), 1);
    }
}
