//! The task that owns the membership core: it passes the core all events, and carries out the core's outputs.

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
use super::dial::Dialler;
use super::exchange::{self, Incoming, OUTGOING, Outgoing};
use super::reporter::Reporter;
use super::stamp::StampStore;
use crate::keyring::Keyring;
use crate::swim::wire::StreamKind;
use crate::swim::{Event, Input, Output, Refused, Report, Stamp, State, Stats, StreamId, Swim};
use crate::world::net::UdpSocket;
use crate::world::spawn_blocking;

/// The number of datagrams that are read before the driver looks at other events.
const DATAGRAMS_AT_ONCE: usize = 64;

/// The longest possible UDP datagram. The core counts datagrams that are too long, so it must see all of their bytes.
const DATAGRAM: usize = 64 * 1024;

/// How long a datagram waits while the socket's buffer is full. Then it is dropped.
const SEND_TIMEOUT: Duration = Duration::from_millis(10);

/// The pause after a failed receive, so that a broken socket does not cause a busy loop.
const RECEIVE_PAUSE: Duration = Duration::from_millis(10);

/// How often the view is published without an event, because round trips and the times of the last contact change.
const REFRESH: Duration = Duration::from_secs(1);

/// After publishing a view, the driver waits this many times as long as that took. A view is a copy of all members, so
/// with thousands of them a copy per change would be too expensive.
const VIEW_PAUSE: u32 = 20;

/// The longest such pause.
const MAX_VIEW_PAUSE: Duration = Duration::from_millis(100);

/// Events wait for the next view. If there are this many, they are published at once.
const EVENTS: usize = 1_024;

/// Stamps that wait for the disk. A member needs one or two in its life.
pub(super) const STAMPS: usize = 64;

/// The pause before a stamp is saved again after an error. A suspected member has a few seconds to answer with a new
/// stamp.
const STORE_RETRY: Duration = Duration::from_millis(500);

/// Frames from the exchange tasks that wait for the driver. If the queue is full, the tasks wait.
pub(super) const INCOMING: usize = 32;

/// A request of a [`Cluster`](super::Cluster) handle.
#[derive(Debug)]
pub(super) enum Command {
    /// Pass an input to the core.
    Input(Input, oneshot::Sender<Result<(), Refused>>),
    State(oneshot::Sender<State>),
    Stats(oneshot::Sender<Stats>),
    Report(oneshot::Sender<Report>),
    /// Leave the cluster. The answer is the number of members that know it.
    Leave(oneshot::Sender<usize>),
}

pub(super) struct Driver {
    pub(super) swim: Swim,
    pub(super) clock: Clock,
    pub(super) udp: UdpSocket,
    pub(super) dialler: Dialler,
    pub(super) exchange_timeout: Duration,
    pub(super) commands: mpsc::Receiver<Command>,
    pub(super) stop: watch::Receiver<bool>,
    pub(super) stopping: Arc<AtomicBool>,
    pub(super) incoming: mpsc::Receiver<Incoming>,
    pub(super) incoming_sender: mpsc::Sender<Incoming>,
    pub(super) seeds: watch::Receiver<Vec<SocketAddr>>,
    pub(super) keys: watch::Receiver<Keyring>,
    pub(super) to_store: mpsc::Sender<Stamp>,
    pub(super) stored: mpsc::Receiver<Stamp>,
    pub(super) view: watch::Sender<Arc<View>>,
    pub(super) events: broadcast::Sender<Event>,
    pub(super) counters: Arc<Counters>,
    pub(super) reporter: Reporter,
    /// The accept, seed and stamp tasks, and the exchanges that this member opened. They end with the driver.
    pub(super) tasks: JoinSet<()>,
    pub(super) pending: Pending,
}

/// Work that the driver has not finished.
pub(super) struct Pending {
    streams: BTreeMap<StreamId, mpsc::Sender<Outgoing>>,
    /// Streams that failed while outputs were handled. The core does not know it yet.
    failed: VecDeque<StreamId>,
    leaving: Vec<oneshot::Sender<usize>>,
    events: Vec<Event>,
    view_changed: bool,
    next_view: Instant,
}

impl Pending {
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

    fn must_publish(&self) -> bool {
        self.view_changed || !self.events.is_empty()
    }

    fn can_publish(&self) -> bool {
        !self.view_changed || self.next_view <= Instant::now() || self.events.len() >= EVENTS
    }
}

impl Driver {
    /// Runs until it is told to stop, or until all handles are dropped.
    pub(super) async fn run(mut self) {
        let mut buffer = vec![0; DATAGRAM];
        let mut refresh = Instant::now();
        let keys = self.keys.borrow_and_update().clone();
        self.handle_input(Input::Keys(keys));
        let seeds = self.seeds.borrow_and_update().clone();
        self.handle_input(Input::Seeds(seeds));
        loop {
            self.drain_outputs().await;
            if refresh <= Instant::now() {
                self.pending.view_changed = true;
                self.reporter.report_if_due(&self.swim, &self.counters);
                refresh = Instant::now() + REFRESH;
            }
            if self.pending.must_publish() && self.pending.can_publish() {
                self.publish();
            }
            while self.tasks.try_join_next().is_some() {}
            let wake = if self.pending.must_publish() { refresh.min(self.pending.next_view) } else { refresh };
            let deadline = self.swim.next_deadline().map_or(wake, |at| self.clock.instant(at));
            select! {
                received = self.udp.recv_from(&mut buffer) => self.handle_datagrams(received, &mut buffer).await,
                Some(incoming) = self.incoming.recv() => self.handle_stream(incoming),
                command = self.commands.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => break,
                },
                Some(stamp) = self.stored.recv() => {
                    // This member's new stamp is in the view, but causes no event.
                    self.pending.view_changed = true;
                    self.handle_input(Input::StampPersisted { stamp });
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
        self.publish();
        // `Cluster::stop` returns after this, so all sockets must be closed by then.
        self.tasks.shutdown().await;
    }

    fn handle_input(&mut self, input: Input) {
        if let Err(refused) = self.swim.handle(self.clock.now(), input) {
            log::debug!("the membership refused an input of the driver: {refused}");
        }
    }

    async fn handle_datagrams(&mut self, first: io::Result<(usize, SocketAddr)>, buffer: &mut [u8]) {
        let mut received = first;
        for more in (0..DATAGRAMS_AT_ONCE).rev() {
            match received {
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
            if more == 0 {
                return;
            }
            received = self.udp.try_recv_from(buffer);
        }
    }

    fn handle_stream(&mut self, incoming: Incoming) {
        match incoming {
            Incoming::Opened { stream, frames } => {
                self.pending.streams.insert(stream, frames);
            }
            Incoming::Frame { stream, bytes } => self.handle_input(Input::Frame { stream, bytes }),
            Incoming::Closed { stream } => {
                self.pending.streams.remove(&stream);
                self.handle_input(Input::StreamClosed { stream });
            }
        }
    }

    fn handle_command(&mut self, command: Command) {
        // Sending fails if the caller no longer waits.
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
                let _ = reply.send(self.swim.report());
            }
            Command::Leave(reply) => {
                self.stopping.store(true, Ordering::Relaxed);
                self.pending.leaving.push(reply);
                self.handle_input(Input::Leave);
            }
        }
    }

    /// Carries out all outputs of the core. Events wait for [`Driver::publish`].
    async fn drain_outputs(&mut self) {
        loop {
            while let Some(output) = self.swim.poll() {
                match output {
                    Output::Datagram { to, bytes } => self.send_datagram(to, &bytes).await,
                    Output::OpenStream { stream, to, target, frame } => {
                        self.dial(stream, to, target, frame, StreamKind::Exchange);
                    }
                    Output::ProbeStream { stream, to, target, frame } => {
                        self.dial(stream, to, Some(target), frame, StreamKind::Probe);
                    }
                    Output::SendFrame { stream, frame, last } => self.send_frame(stream, frame, last),
                    Output::CloseStream { stream } => {
                        self.pending.streams.remove(&stream);
                    }
                    Output::PersistStamp { stamp } => {
                        if self.to_store.try_send(stamp).is_err() {
                            self.counters.stamp_errors.add(1);
                            log::error!("stamps cannot be saved, so this member gets no new one");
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

    /// Publishes the view before the events, so that the members of an event are in the view.
    fn publish(&mut self) {
        if std::mem::take(&mut self.pending.view_changed) {
            let begin = Instant::now();
            let view = View { local: self.swim.id(), at: self.clock.now().mono, members: self.swim.members() };
            self.view.send_replace(Arc::new(view));
            let pause = begin.elapsed().saturating_mul(VIEW_PAUSE).min(MAX_VIEW_PAUSE);
            self.pending.next_view = Instant::now() + pause;
        }
        for event in self.pending.events.drain(..) {
            // Sending fails if there is no receiver.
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
            Event::RolledBack { heard, held } => {
                log::error!(
                    "the disk of this member was rolled back: it holds the stamp {held}, but the cluster knows {heard}"
                );
            }
            Event::Duplicate { id, boots: [one, other] } => {
                log::error!("two running members have the id {id} (boot numbers {one:x} and {other:x})");
            }
            Event::Joined(_)
            | Event::Updated(_)
            | Event::Suspected(_)
            | Event::Refuted(_)
            | Event::Failed(_)
            | Event::Left(_)
            | Event::Forgotten { .. } => {}
            // These do not change the view.
            Event::Broadcast { .. } | Event::Message { .. } | Event::Synced { .. } => return,
        }
        self.pending.view_changed = true;
    }

    async fn send_datagram(&self, to: SocketAddr, bytes: &[u8]) {
        let sent = match self.udp.try_send_to(bytes, to) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                match timeout(SEND_TIMEOUT, self.udp.send_to(bytes, to)).await {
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

    fn dial(&mut self, stream: StreamId, to: SocketAddr, target: Option<Uuid>, frame: Bytes, kind: StreamKind) {
        let (frames, outgoing) = mpsc::channel(OUTGOING);
        // The channel is empty, so this succeeds.
        let _ = frames.try_send(Outgoing { frame, last: false });
        self.pending.streams.insert(stream, frames);
        let dialler = self.dialler.clone();
        let limit = self.exchange_timeout;
        let driver = self.incoming_sender.clone();
        let counters = Arc::clone(&self.counters);
        self.tasks.spawn(async move {
            match dialler.open(to, target, kind).await {
                Ok(peer) => {
                    counters.dialled(kind);
                    exchange::run(peer, stream, limit, outgoing, driver, &counters).await;
                }
                Err(error) => {
                    counters.not_dialled(kind);
                    log::debug!("a stream of kind {kind:?} was not opened: {error}");
                    let _ = driver.send(Incoming::Closed { stream }).await;
                }
            }
        });
    }

    fn send_frame(&mut self, stream: StreamId, frame: Bytes, last: bool) {
        let Some(frames) = self.pending.streams.get(&stream) else { return };
        let sent = frames.try_send(Outgoing { frame, last }).is_ok();
        if !sent || last {
            self.pending.streams.remove(&stream);
        }
        if !sent {
            self.pending.failed.push_back(stream);
        }
    }
}

/// Saves stamps one after another on a blocking thread. After an error it tries again, because the core requests no
/// other stamp before this one is saved.
pub(super) async fn store_stamps(
    mut store: Box<dyn StampStore>,
    mut stamps: mpsc::Receiver<Stamp>,
    stored: mpsc::Sender<Stamp>,
    counters: Arc<Counters>,
) {
    while let Some(stamp) = stamps.recv().await {
        let mut logged = false;
        loop {
            let done = spawn_blocking(move || {
                let result = store.store(stamp);
                (store, result)
            });
            let Ok((back, result)) = done.await else {
                log::error!("the stamp store panicked, so this member gets no new stamp");
                return counters.stamp_errors.add(1);
            };
            store = back;
            let Err(error) = result else { break };
            counters.stamp_errors.add(1);
            if !logged {
                log::error!("the stamp {stamp} cannot be saved and is not used yet; trying again: {error}");
                logged = true;
            }
            sleep(STORE_RETRY).await;
        }
        if stored.send(stamp).await.is_err() {
            return;
        }
    }
}
