//! Merges received frames in small batches, so that packets, timers and other streams are not delayed.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;
use std::vec;

use uuid::Uuid;

use super::exchange::MAX_EXCHANGES;
use crate::swim::Swim;
use crate::swim::event::Event;
use crate::swim::membership::apply::Source;
use crate::swim::timer::Timer;
use crate::swim::wire::Message;
use crate::time::Now;

/// The number of statements merged in one batch. A batch takes well under a millisecond even if all its statements are
/// new.
const STATEMENTS_PER_BATCH: usize = 128;

/// The capacity of the merge queue, enough for our own exchanges and some that peers started. If a frame arrives while
/// the queue is full, its stream is closed.
const MAX_QUEUED_FRAMES: usize = 4 * MAX_EXCHANGES;

/// The delay before the next batch is merged. It is nonzero only so that inputs that are already waiting are handled
/// first.
const BATCH_DELAY: Duration = Duration::from_micros(1);

/// When a received frame reports members as suspected or failed, we notify them directly, so that they can refute at
/// once. This is the maximum number of members notified per frame. The limit matters when a partition heals, because
/// each side then accuses every member of the other.
const MAX_NOTIFIED: usize = 32;

/// What to do after a frame has been merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AfterMerge {
    /// Do nothing, because the frame has no statements to merge.
    Skip,
    /// Wait for the sender's next frame.
    Wait,
    /// Request the next page.
    RequestPage { number: u64, after: Uuid },
    /// The exchange is finished. `full` is true if it covered the full state rather than only differences.
    Finish { full: bool },
}

/// A frame that is being merged.
#[derive(Debug)]
pub(crate) struct Frame {
    sender: Uuid,
    sender_address: Option<SocketAddr>,
    messages: vec::IntoIter<Message>,
    /// Members that we considered alive until this frame reported them as suspected, failed or departed.
    accused: Vec<Uuid>,
    then: AfterMerge,
}

impl Frame {
    pub(crate) fn new(
        sender: Uuid,
        sender_address: Option<SocketAddr>,
        messages: Vec<Message>,
        then: AfterMerge,
    ) -> Self {
        Self { sender, sender_address, messages: messages.into_iter(), accused: Vec::new(), then }
    }
}

/// The received frames that are waiting to be merged, in order of arrival. [`Timer::Merge`] is set while the queue is
/// not empty.
pub(crate) type MergeQueue = VecDeque<Frame>;

impl Swim {
    /// Queues a frame, and merges it immediately if it is short and the queue was empty. Returns false when the queue
    /// is full.
    pub(crate) fn queue_frame_for_merge(&mut self, now: Now, frame: Frame) -> bool {
        if self.merge_queue.len() >= MAX_QUEUED_FRAMES {
            self.stats.overloaded += 1;
            return false;
        }
        // Merge a long frame in a later step, because decoding it has already taken long enough to delay other inputs.
        let long = frame.messages.len() > STATEMENTS_PER_BATCH;
        let first = self.merge_queue.is_empty();
        self.merge_queue.push_back(frame);
        match (first, long) {
            (true, false) => self.merge_next_batch(now),
            (true, true) => self.timers.set(now.mono + BATCH_DELAY, Timer::Merge),
            (false, _) => {}
        }
        true
    }

    pub(crate) fn merge_next_batch(&mut self, now: Now) {
        let Some(mut frame) = self.merge_queue.pop_front() else { return };
        let source = frame.sender_address.map(|address| Source { id: frame.sender, address });
        for message in frame.messages.by_ref().take(STATEMENTS_PER_BATCH) {
            let Message::Statement(statement) = message else { continue };
            let id = statement.id();
            if self.apply_statement(now, statement, source) && frame.accused.len() < MAX_NOTIFIED {
                frame.accused.push(id);
            }
        }
        if frame.messages.as_slice().is_empty() {
            self.handle_merged_frame(now, frame);
        } else {
            self.merge_queue.push_front(frame);
        }
        if !self.merge_queue.is_empty() {
            self.timers.set(now.mono + BATCH_DELAY, Timer::Merge);
        }
    }

    fn handle_merged_frame(&mut self, now: Now, frame: Frame) {
        self.record_last_heard(now.mono, frame.sender);
        match frame.then {
            AfterMerge::Skip | AfterMerge::Wait => {}
            AfterMerge::RequestPage { number, after } => self.request_page(now, number, after),
            // A member that has just started needs the full state before it announces itself. Differences are not
            // enough.
            AfterMerge::Finish { full } if full || self.own.synced => {
                self.own.synced = true;
                self.emit_event(Event::Synced { with: frame.sender });
                if self.announce_self_if_ready(now)
                    && let Some(address) = frame.sender_address
                {
                    self.exchange_state_with(now, frame.sender, address);
                }
            }
            AfterMerge::Finish { .. } => {}
        }
        for id in frame.accused {
            if let Some(address) = self.address_of(id) {
                self.send_packet(now, Some(id), address, None);
            }
        }
    }
}
