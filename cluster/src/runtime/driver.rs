//! The driver task, which owns the SWIM state machine, feeds it inputs and executes its outputs.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::select;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use super::clock::Clock;
use super::cluster::View;
use super::counters::Counters;
use super::reporter::Reporter;
use super::streams::dial::Dialler;
use super::streams::exchange::{self, OUTGOING_QUEUE_CAPACITY, OutgoingFrame, StreamEvent};
use super::timestamp::TimestampStore;
use crate::keyring::Keyring;
use crate::swim::wire::StreamKind;
use crate::swim::{Event, HlcTimestamp, Input, Output, Refused, Report, State, Stats, StreamId, Swim};
use crate::world::net::UdpSocket;
use crate::world::spawn_blocking;

/// The maximum number of datagrams that the driver reads in a row before it handles other events.
const DATAGRAMS_AT_ONCE: usize = 64;

/// The size of the receive buffer. It fits the longest possible UDP datagram, so that the state machine can recognize
/// and count oversized ones.
const RECEIVE_BUFFER_BYTES: usize = 64 * 1024;

/// How long to wait for space in the socket's send buffer before dropping a datagram.
const SEND_TIMEOUT: Duration = Duration::from_millis(10);

/// The pause after a failed receive, so that a broken socket does not cause a busy loop.
const RECEIVE_PAUSE: Duration = Duration::from_millis(10);

/// How often the member list is republished when no event has occurred, to keep its round-trip times and last-contact
/// times current.
const VIEW_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Limits how often the member list is published: after publishing it, the driver waits this many times as long as
/// publishing took. The list is copied each time, so publishing after every change would be too expensive in a large
/// cluster.
const VIEW_PAUSE_FACTOR: u32 = 20;

/// The upper limit for the pause after publishing a view.
const MAX_VIEW_PAUSE: Duration = Duration::from_millis(100);

/// Events are normally held back until the member list is next published. Once this many events are pending, the list
/// and the events are published early.
const MAX_PENDING_EVENTS: usize = 1_024;

/// The capacity of the queue of timestamps to persist. The state machine requests only one at a time.
pub(super) const TIMESTAMP_QUEUE_CAPACITY: usize = 64;

/// The delay before retrying a failed save of a timestamp. It is short because a suspected member has only a few
/// seconds to refute with a new timestamp.
const STORE_RETRY: Duration = Duration::from_millis(500);

/// The capacity of the frame queue from the exchange tasks to the driver. When it is full, the tasks wait.
pub(super) const STREAM_EVENT_QUEUE_CAPACITY: usize = 32;

/// A request from a [`Cluster`](super::Cluster) handle to the driver.
#[derive(Debug)]
pub(super) enum Command {
    /// Pass an input to the state machine.
    Input(Input, oneshot::Sender<Result<(), Refused>>),
    State(oneshot::Sender<State>),
    Stats(oneshot::Sender<Stats>),
    Report(oneshot::Sender<Report>),
    /// Leave the cluster. The reply is the number of members that confirmed the leave.
    Leave(oneshot::Sender<usize>),
}

pub(super) struct Driver {
    pub(super) swim: Swim,
    pub(super) clock: Clock,
    pub(super) udp: Option<UdpSocket>,
    pub(super) dialler: Dialler,
    pub(super) exchange_timeout: Duration,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) stop: watch::Receiver<bool>,
    pub(super) stopping: Arc<AtomicBool>,
    pub(super) incoming: mpsc::Receiver<StreamEvent>,
    pub(super) incoming_sender: mpsc::Sender<StreamEvent>,
    pub(super) seeds: watch::Receiver<Vec<SocketAddr>>,
    pub(super) keys: watch::Receiver<Keyring>,
    pub(super) to_store: mpsc::Sender<HlcTimestamp>,
    pub(super) stored: mpsc::Receiver<HlcTimestamp>,
    pub(super) view: watch::Sender<Arc<View>>,
    pub(super) events: broadcast::Sender<Event>,
    pub(super) counters: Arc<Counters>,
    pub(super) reporter: Reporter,
    /// The helper tasks, which accept connections, resolve seeds, persist timestamps and run outgoing exchanges. They
    /// are aborted when the driver stops.
    pub(super) tasks: JoinSet<()>,
    pub(super) pending: PendingWork,
}

/// The driver's open streams, and the events and replies that it has not delivered yet.
pub(super) struct PendingWork {
    streams: BTreeMap<StreamId, mpsc::Sender<OutgoingFrame>>,
    /// Streams that failed while the driver was executing outputs, and whose failure has not been reported to the state
    /// machine yet.
    failed: VecDeque<StreamId>,
    leaving: Vec<oneshot::Sender<usize>>,
    events: Vec<Event>,
    view_changed: bool,
    next_view: Instant,
}

impl PendingWork {
    pub(super) fn new() -> Self {
        Self {
            streams: BTreeMap::new(),
            failed: VecDeque::new(),
            leaving: Vec::new(),
            events: Vec::new(),
            view_changed: false,
            next_view: Instant::now(),
        }
    }

    fn has_unpublished_changes(&self) -> bool {
        self.view_changed || !self.events.is_empty()
    }

    fn is_publish_due(&self) -> bool {
        !self.view_changed || self.next_view <= Instant::now() || self.events.len() >= MAX_PENDING_EVENTS
    }
}

impl Driver {
    /// Runs the driver's event loop until a stop is requested or all handles are dropped.
    pub(super) async fn run(mut self) {
        let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
        let mut refresh = Instant::now();
        let keys = self.keys.borrow_and_update().clone();
        self.handle_input(Input::Keys(keys));
        let seeds = self.seeds.borrow_and_update().clone();
        self.handle_input(Input::Seeds(seeds));
        loop {
            // Execute the state machine's outputs, then publish the view and the events if they are due.
            self.execute_outputs().await;
            if refresh <= Instant::now() {
                self.pending.view_changed = true;
                self.reporter.report_if_due(&self.swim, &self.counters);
                refresh = Instant::now() + VIEW_REFRESH_INTERVAL;
            }
            if self.pending.has_unpublished_changes() && self.pending.is_publish_due() {
                self.publish_view_and_events();
            }
            while self.tasks.try_join_next().is_some() {}
            // Wait for the next input, the state machine's next deadline, or the next time to publish.
            let wake =
                if self.pending.has_unpublished_changes() { refresh.min(self.pending.next_view) } else { refresh };
            let deadline = self.swim.next_deadline().map_or(wake, |at| self.clock.to_instant(at));
            select! {
                Some(received) = async { Some(self.udp.as_ref()?.recv_from(&mut buffer).await) } => {
                    self.handle_datagrams(received, &mut buffer).await;
                }
                Some(incoming) = self.incoming.recv() => self.handle_stream_event(incoming),
                command = self.commands.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => break,
                },
                Some(timestamp) = self.stored.recv() => {
                    // The new timestamp changes this member's own entry in the member list. No event reports that
                    // change, so mark the list for republishing here.
                    self.pending.view_changed = true;
                    self.handle_input(Input::TimestampPersisted { timestamp });
                }
                Ok(()) = self.seeds.changed() => {
                    let seeds = self.seeds.borrow_and_update().clone();
                    self.handle_input(Input::Seeds(seeds));
                }
                Ok(()) = self.keys.changed() => {
                    let keys = self.keys.borrow_and_update().clone();
                    self.handle_input(Input::Keys(keys));
                }
                _ = self.stop.changed() => break,
                () = sleep_until(deadline.min(wake)) => {
                    if deadline <= Instant::now() {
                        self.handle_input(Input::Tick);
                    }
                }
            }
        }
        self.publish_view_and_events();
        // Wait for the helper tasks to end, because `Cluster::stop` promises that all sockets are closed when it
        // returns.
        self.tasks.shutdown().await;
    }

    fn handle_input(&mut self, input: Input) {
        if let Err(refused) = self.swim.handle(self.clock.now(), input) {
            log::debug!(error:% = refused; "gossip rejected an input: {refused}");
        }
    }

    async fn handle_datagrams(&mut self, first: io::Result<(usize, SocketAddr)>, buffer: &mut [u8]) {
        let mut received = first;
        for more in (0..DATAGRAMS_AT_ONCE).rev() {
            match received {
                Ok((_, from)) if !(self.dialler.allows_address)(from.ip()) => self.counters.refused_address.add(1),
                Ok((len, from)) => {
                    self.counters.datagrams_received.add(1);
                    self.counters.datagram_bytes_received.add(len);
                    let bytes = Bytes::copy_from_slice(&buffer[..len]);
                    self.handle_input(Input::Datagram { from, bytes });
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => {
                    self.counters.datagram_errors.add(1);
                    return sleep(RECEIVE_PAUSE).await;
                }
            }
            match &self.udp {
                Some(udp) if more > 0 => received = udp.try_recv_from(buffer),
                Some(_) | None => return,
            }
        }
    }

    fn handle_stream_event(&mut self, incoming: StreamEvent) {
        match incoming {
            StreamEvent::Opened { stream, frames } => {
                self.pending.streams.insert(stream, frames);
            }
            StreamEvent::Frame { stream, bytes } => self.handle_input(Input::Frame { stream, bytes }),
            StreamEvent::Closed { stream } => {
                self.pending.streams.remove(&stream);
                self.handle_input(Input::StreamClosed { stream });
            }
        }
    }

    fn handle_command(&mut self, command: Command) {
        // The results of `reply.send` are ignored, because it fails only if the caller has stopped waiting.
        match command {
            Command::Input(input, reply) => {
                self.pending.view_changed = true;
                let _ = reply.send(self.swim.handle(self.clock.now(), input));
            }
            Command::State(reply) => {
                let _ = reply.send(self.swim.state());
            }
            Command::Stats(reply) => {
                let _ = reply.send(self.swim.stats());
            }
            Command::Report(reply) => {
                let _ = reply.send(self.swim.metrics_report());
            }
            Command::Leave(reply) => {
                self.stopping.store(true, Ordering::Relaxed);
                self.pending.leaving.push(reply);
                self.handle_input(Input::Leave);
            }
        }
    }

    /// Executes all outputs of the state machine. Events are only queued, and are delivered by
    /// [`Driver::publish_view_and_events`].
    async fn execute_outputs(&mut self) {
        loop {
            while let Some(output) = self.swim.poll() {
                match output {
                    Output::Datagram { to, bytes } => self.send_datagram(to, &bytes).await,
                    Output::OpenStream { stream, to, target, frame } => {
                        self.spawn_outgoing_stream(stream, to, target, frame, StreamKind::Exchange);
                    }
                    Output::ProbeStream { stream, to, target, frame } => {
                        self.spawn_outgoing_stream(stream, to, Some(target), frame, StreamKind::Probe);
                    }
                    Output::SendFrame { stream, frame, last } => self.send_frame(stream, frame, last),
                    Output::CloseStream { stream } => {
                        self.pending.streams.remove(&stream);
                    }
                    Output::PersistTimestamp { timestamp } => {
                        if self.to_store.try_send(timestamp).is_err() {
                            self.counters.timestamp_errors.add(1);
                            log::error!("failed to queue a gossip timestamp for saving; it will not be used");
                        }
                    }
                    Output::Event(event) => {
                        self.handle_event(&event);
                        self.pending.events.push(event);
                    }
                }
            }
            match self.pending.failed.pop_front() {
                Some(stream) => self.handle_input(Input::StreamClosed { stream }),
                None => break,
            }
        }
    }

    /// Publishes the member list and then the pending events. In this order, a subscriber that receives an event about
    /// a member finds that member in the list.
    fn publish_view_and_events(&mut self) {
        if std::mem::take(&mut self.pending.view_changed) {
            let begin = Instant::now();
            let view = View {
                local: self.swim.id(),
                at: self.clock.now().mono,
                members: self.swim.members(),
                outsiders: self.swim.outsiders(),
            };
            self.view.send_replace(Arc::new(view));
            let pause = begin.elapsed().saturating_mul(VIEW_PAUSE_FACTOR).min(MAX_VIEW_PAUSE);
            self.pending.next_view = Instant::now() + pause;
        }
        for event in self.pending.events.drain(..) {
            // Ignore the error, which only means that nobody is subscribed.
            let _ = self.events.send(event);
        }
    }

    fn handle_event(&mut self, event: &Event) {
        match event {
            Event::LeaveDone { heard_by } => {
                for waiting in self.pending.leaving.drain(..) {
                    let _ = waiting.send(*heard_by);
                }
            }
            Event::RolledBack { seen_by_cluster: heard, on_disk: held } => {
                log::error!(
                    event = "disk_rolled_back";
                    "this member's disk was rolled back: its last gossip timestamp is {held}, but the cluster has \
                     seen {heard}"
                );
            }
            Event::Duplicate { id, boots: [one, other] } => {
                log::error!(
                    event = "duplicate_id", peer_id:% = id;
                    "two running members have the id {id} (boot numbers {one:x} and {other:x})"
                );
            }
            Event::Joined(_)
            | Event::Updated(_)
            | Event::Suspected(_)
            | Event::Refuted(_)
            | Event::Failed(_)
            | Event::Left(_)
            | Event::Forgotten { .. } => {}
            // The exchange may have revealed an outsider.
            Event::Synced { .. } => {}
            // These events do not change the member list.
            Event::Broadcast { .. } | Event::Message { .. } => return,
        }
        self.pending.view_changed = true;
    }

    async fn send_datagram(&self, to: SocketAddr, bytes: &[u8]) {
        let Some(udp) = self.udp.as_ref().filter(|_| (self.dialler.allows_address)(to.ip())) else { return };
        let sent = match udp.try_send_to(bytes, to) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                match timeout(SEND_TIMEOUT, udp.send_to(bytes, to)).await {
                    Ok(sent) => sent,
                    Err(_) => return self.counters.datagrams_dropped.add(1),
                }
            }
            sent => sent,
        };
        match sent {
            Ok(len) => {
                self.counters.datagrams_sent.add(1);
                self.counters.datagram_bytes_sent.add(len);
            }
            Err(_) => self.counters.datagram_errors.add(1),
        }
    }

    fn spawn_outgoing_stream(
        &mut self,
        stream: StreamId,
        to: SocketAddr,
        target: Option<Uuid>,
        frame: Bytes,
        kind: StreamKind,
    ) {
        let (frames, outgoing) = mpsc::channel(OUTGOING_QUEUE_CAPACITY);
        // The channel was just created, so this send cannot fail.
        let _ = frames.try_send(OutgoingFrame { frame, last: false });
        self.pending.streams.insert(stream, frames);
        let dialler = self.dialler.clone();
        let limit = self.exchange_timeout;
        let driver = self.incoming_sender.clone();
        let counters = Arc::clone(&self.counters);
        self.tasks.spawn(async move {
            match dialler.open(to, target, kind).await {
                Ok(peer) => {
                    counters.count_opened_stream(kind);
                    exchange::relay_frames(peer, stream, limit, outgoing, driver, &counters).await;
                }
                Err(error) => {
                    counters.count_failed_dial(kind);
                    log::debug!(error:%; "failed to open a stream of kind {kind:?}: {error}");
                    let _ = driver.send(StreamEvent::Closed { stream }).await;
                }
            }
        });
    }

    fn send_frame(&mut self, stream: StreamId, frame: Bytes, last: bool) {
        let Some(frames) = self.pending.streams.get(&stream) else { return };
        let sent = frames.try_send(OutgoingFrame { frame, last }).is_ok();
        if !sent || last {
            self.pending.streams.remove(&stream);
        }
        if !sent {
            self.pending.failed.push_back(stream);
        }
    }
}

/// Persists timestamps one at a time on a blocking thread. A failed write is retried until it succeeds, because the
/// state machine does not request another timestamp in the meantime.
pub(super) async fn run_timestamp_writer(
    mut store: Box<dyn TimestampStore>,
    mut timestamps: mpsc::Receiver<HlcTimestamp>,
    stored: mpsc::Sender<HlcTimestamp>,
    counters: Arc<Counters>,
) {
    while let Some(timestamp) = timestamps.recv().await {
        let mut logged = false;
        loop {
            let done = spawn_blocking(move || {
                let result = store.store(timestamp);
                (store, result)
            });
            let Ok((back, result)) = done.await else {
                log::error!("the timestamp store panicked, so this member can no longer start a new incarnation");
                return counters.timestamp_errors.add(1);
            };
            store = back;
            let Err(error) = result else { break };
            counters.timestamp_errors.add(1);
            if !logged {
                log::error!(error:%; "failed to save gossip timestamp {timestamp}, retrying: {error}");
                logged = true;
            }
            sleep(STORE_RETRY).await;
        }
        if stored.send(timestamp).await.is_err() {
            return;
        }
    }
}
