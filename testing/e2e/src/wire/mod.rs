//! A faulty cable that delays frames, reorders them or flips bits.
//!
//! ```text
//! machine ── eth0 ═══ near │ this process forwards frames │ far ═══ plug ── bridge
//! ```
//!
//! This replaces `netem`, which many kernels lack. A machine's cable is split at the switch. A thread of this process
//! forwards each frame from one end to the other through raw sockets, with a [`FrameQueue`] for each direction.
//! Dropping the wire restores the cable. If the process dies, the ends remain in a namespace that must be removed
//! anyway.

mod frame;
mod frame_queue;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

pub use frame::{Parts, flip};
pub use frame_queue::{Counts, Faults, Flip, Flips, FrameQueue};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, send};

use crate::netns::{Net, SplitCable};

/// 64 KiB and a header: longer than any frame.
const MAX_FRAME: usize = 66_000;
/// Interval at which the thread checks whether it must stop.
const ROUND: Duration = Duration::from_millis(20);
/// Marks a frame that this end sent, not received (`PACKET_OUTGOING`).
#[cfg(target_os = "linux")]
const OUTGOING: u8 = 4;

/// A faulty cable of a machine.
#[derive(Debug)]
pub struct Wire {
    stop: Arc<AtomicBool>,
    carrier: Option<JoinHandle<Forwarded>>,
    // Dropped after the thread has ended.
    _joint: SplitCable,
}

/// Counters of the forwarded frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Forwarded {
    /// Frames from the machine.
    pub out: Counts,
    /// Frames to the machine.
    pub into: Counts,
    /// Frames that the kernel refused to send; normally none.
    pub refused: u64,
}

impl Forwarded {
    /// Frames in both directions.
    pub fn all(&self) -> Counts {
        self.out + self.into
    }
}

impl Wire {
    /// Makes both directions of a machine's cable faulty.
    ///
    /// # Errors
    /// When the cable cannot be split, or the raw sockets cannot be opened.
    pub fn lay(net: &Net, machine: usize, faults: &Faults, seed: u64) -> Result<Self, String> {
        let joint = net.cut_in_two(machine)?;
        let path = format!("/run/netns/{}", joint.namespace());
        let namespace = File::open(&path).map_err(|error| format!("{path}: {error}"))?;
        let ends = [joint.near(), joint.far()];
        // Each direction has its own random sequence.
        let frame_queues = [seed, !seed].map(|seed| FrameQueue::new(faults.clone(), seed));
        let stop = Arc::new(AtomicBool::new(false));
        let (tell, told) = mpsc::channel();
        let stopped = Arc::clone(&stop);
        let carrier = thread::spawn(move || {
            let ends = End::open(&namespace, &ends[0]).and_then(|near| Ok([near, End::open(&namespace, &ends[1])?]));
            match ends {
                Ok(ends) => {
                    let _ = tell.send(Ok(()));
                    forward(&ends, frame_queues, &stopped)
                }
                Err(error) => {
                    let _ = tell.send(Err(format!("raw sockets: {error}")));
                    Forwarded::default()
                }
            }
        });
        let wire = Self { stop, carrier: Some(carrier), _joint: joint };
        told.recv().map_err(|error| error.to_string())??;
        Ok(wire)
    }

    /// Restores the cable. Delayed frames are lost, as when a real cable is unplugged.
    ///
    /// # Errors
    /// When the thread has panicked.
    pub fn heal(mut self) -> Result<Forwarded, String> {
        self.end().ok_or_else(|| "the forwarding thread has panicked".to_owned())
    }

    fn end(&mut self) -> Option<Forwarded> {
        self.stop.store(true, Ordering::Relaxed);
        self.carrier.take()?.join().ok()
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.end();
    }
}

/// One end of the cable.
#[derive(Debug)]
struct End {
    socket: OwnedFd,
    index: usize,
}

impl End {
    #[cfg(not(target_os = "linux"))]
    fn open(_namespace: &File, _name: &str) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Moves this thread into the namespace, and opens the interface there.
    #[cfg(target_os = "linux")]
    fn open(namespace: &File, name: &str) -> io::Result<Self> {
        use nix::ifaddrs::getifaddrs;
        use nix::sched::{CloneFlags, setns};
        use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, bind, socket};

        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
        let of = |interface: nix::ifaddrs::InterfaceAddress| interface.address?.as_link_addr().copied();
        let at = getifaddrs()?.filter(|interface| interface.interface_name == name).find_map(of);
        let at = at.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("there is no {name}")))?;
        bind(socket.as_raw_fd(), &at)?;
        Ok(Self { socket, index: at.ifindex() })
    }

    /// The next received frame.
    fn next(&self, buffer: &mut [u8]) -> Option<Vec<u8>> {
        loop {
            match recvfrom::<LinkAddr>(self.socket.as_raw_fd(), buffer) {
                // Skip frames in the other direction, and frames of other interfaces, received before the socket was
                // bound to this one.
                Ok((_, Some(at))) if at.ifindex() != self.index => {}
                #[cfg(target_os = "linux")]
                Ok((_, Some(at))) if at.pkttype() == OUTGOING => {}
                Ok((length, _)) => return Some(buffer[..length].to_vec()),
                Err(Errno::EINTR) => {}
                // No frame is available, or the interface is temporarily down. Reading has cleared that error.
                Err(_) => return None,
            }
        }
    }

    fn send(&self, frame: &[u8]) -> bool {
        send(self.socket.as_raw_fd(), frame, MsgFlags::MSG_DONTWAIT) == Ok(frame.len())
    }
}

/// Forwards frames until it is told to stop.
fn forward(ends: &[End; 2], mut frame_queues: [FrameQueue; 2], stop: &AtomicBool) -> Forwarded {
    let mut buffer = vec![0; MAX_FRAME];
    let since = Instant::now();
    let mut refused = 0;
    while !stop.load(Ordering::Relaxed) {
        for ((from, to), frame_queue) in [(0, 1), (1, 0)].into_iter().zip(&mut frame_queues) {
            while let Some(frame) = ends[from].next(&mut buffer) {
                frame_queue.enter(since.elapsed(), frame);
            }
            while let Some(frame) = frame_queue.leave(since.elapsed()) {
                refused += u64::from(!ends[to].send(&frame));
            }
        }
        let due = frame_queues.iter().filter_map(FrameQueue::next_due).min();
        let wait = due.map_or(ROUND, |due| due.saturating_sub(since.elapsed()).min(ROUND));
        let mut sockets = [&ends[0], &ends[1]].map(|end| PollFd::new(end.socket.as_fd(), PollFlags::POLLIN));
        // Round up, to avoid polling repeatedly within the last millisecond.
        let wait = PollTimeout::try_from(wait + Duration::from_micros(999)).unwrap_or(PollTimeout::MAX);
        let _ = poll(&mut sockets, wait);
    }
    let [out, into] = frame_queues.map(|frame_queue| frame_queue.counts());
    Forwarded { out, into, refused }
}
