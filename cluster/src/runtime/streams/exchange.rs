//! Relays the frames of state exchanges and TCP probes between a stream and the driver.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio::{pin, select};

use super::stream::{PeerReader, PeerStream, PeerWriter};
use crate::runtime::counters::Counters;
use crate::swim::{StreamId, wire};

/// The capacity of a stream's outgoing frame queue. An exchange has only a few frames, so a full queue means that the
/// peer is not reading, and the stream is closed.
pub(in crate::runtime) const OUTGOING_QUEUE_CAPACITY: usize = 4;

/// How long to keep a connection open after writing the last frame, so that the peer can read the frame.
const LINGER: Duration = Duration::from_secs(1);

/// The initial size of the buffer for a frame. It grows with the bytes that arrive, not with the announced length.
const FIRST_CHUNK: usize = 16 * 1024;

/// A frame that is queued to be written to a stream.
#[derive(Debug)]
pub(in crate::runtime) struct OutgoingFrame {
    pub(in crate::runtime) frame: Bytes,
    pub(in crate::runtime) last: bool,
}

/// An event on a stream, reported to the driver.
#[derive(Debug)]
pub(in crate::runtime) enum StreamEvent {
    /// Another member opened a stream. The driver writes to the stream by sending frames into the channel `frames`.
    Opened { stream: StreamId, frames: mpsc::Sender<OutgoingFrame> },
    /// A frame arrived.
    Frame { stream: StreamId, bytes: Bytes },
    /// The stream has ended.
    Closed { stream: StreamId },
}

/// Relays frames between `peer` and the driver until either side has finished or `limit` has passed.
pub(in crate::runtime) async fn relay_frames(
    peer: PeerStream,
    stream: StreamId,
    limit: Duration,
    outgoing: mpsc::Receiver<OutgoingFrame>,
    driver: mpsc::Sender<StreamEvent>,
    counters: &Counters,
) {
    let (reader, writer) = peer.into_split();
    let work = async {
        let reading = read_frames(reader, stream, &driver, counters);
        let writing = write_frames(writer, outgoing, counters);
        pin!(reading);
        pin!(writing);
        select! {
            read = &mut reading => read,
            written = &mut writing => match written? {
                // Keep reading for a while. Closing a connection with unread bytes would reset it, and the peer could
                // lose our last frame.
                WriterExit::Last => timeout(LINGER, reading).await.unwrap_or(Ok(())),
                WriterExit::Closed => Ok(()),
            },
        }
    };
    match timeout(limit, work).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) => counters.exchanges_broken.add(1),
    }
    let _ = driver.send(StreamEvent::Closed { stream }).await;
}

async fn read_frames(
    mut reader: PeerReader,
    stream: StreamId,
    driver: &mpsc::Sender<StreamEvent>,
    counters: &Counters,
) -> io::Result<()> {
    loop {
        let mut head = [0; wire::FRAME_HEAD];
        // The stream may end between two frames, but not within one.
        match reader.read(&mut head[..1]).await? {
            0 => return Ok(()),
            _ => reader.read_exact(&mut head[1..]).await?,
        };
        let len = wire::decode_frame_length(head).map_err(io::Error::other)?;
        let mut body = Vec::with_capacity(len.min(FIRST_CHUNK));
        (&mut reader).take(len as u64).read_to_end(&mut body).await?;
        if body.len() < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        counters.exchange_bytes_received.add(wire::FRAME_HEAD + len);
        let frame = StreamEvent::Frame { stream, bytes: body.into() };
        if driver.send(frame).await.is_err() {
            return Ok(());
        }
    }
}

/// The reason why the writing half of a stream finished.
enum WriterExit {
    /// The last frame is written.
    Last,
    /// The driver closed the stream.
    Closed,
}

async fn write_frames(
    mut writer: PeerWriter,
    mut outgoing: mpsc::Receiver<OutgoingFrame>,
    counters: &Counters,
) -> io::Result<WriterExit> {
    while let Some(OutgoingFrame { frame, last }) = outgoing.recv().await {
        let head = wire::encode_frame_length(&frame).map_err(io::Error::other)?;
        writer.write_all(&head).await?;
        writer.write_all(&frame).await?;
        writer.flush().await?;
        counters.exchange_bytes_sent.add(wire::FRAME_HEAD + frame.len());
        if last {
            writer.shutdown().await?;
            return Ok(WriterExit::Last);
        }
    }
    Ok(WriterExit::Closed)
}
