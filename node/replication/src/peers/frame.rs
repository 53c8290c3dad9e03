//! Frames on the connections between nodes: a length, a number that ties a response to its request, and a postcard
//! body.
//!
//! ```text
//! +----------------+----------------+----------------------+
//! | body length    | number         | body                 |
//! | u32 LE         | u64 LE         | postcard             |
//! +----------------+----------------+----------------------+
//! ```
//!
//! Bytes after the body's last field are ignored, so a later release can append a field. Control messages are
//! [`Tagged`](super::tagged::Tagged) instead.
//!
//! Reading is cancel-safe: received bytes stay in the buffer, so `next_frame` may be used in a `select`.
//!
//! A frame's length is checked before memory is allocated for it, and a body that does not decode is an error.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The maximum size of a frame's body. It must exceed the largest possible log entry, and the largest frame of a
/// snapshot, which has an event with two values of 16 MiB.
pub(crate) const MAX_BODY: usize = 48 * 1024 * 1024;
/// The maximum size of a handshake frame, which holds an id or a short message.
const MAX_HANDSHAKE_FRAME_BYTES: usize = 4 * 1024;
const HEADER_BYTES: usize = 12;
/// How much the buffer initially grows for a large frame.
const FIRST_CHUNK: usize = 64 * 1024;
/// A buffer with more capacity than this is freed once it is empty, so that idle connections use little memory.
const MAX_IDLE_CAPACITY: usize = 256 * 1024;

/// Reads frames from a stream.
#[derive(Debug)]
pub struct FrameReader<R> {
    stream: R,
    buffer: BytesMut,
    limit: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(stream: R) -> Self {
        Self { stream, buffer: BytesMut::with_capacity(16 * 1024), limit: MAX_BODY }
    }

    /// Creates a reader for the handshake. It only accepts small frames, so that a peer cannot make this node allocate
    /// much memory before the connection is accepted.
    pub fn for_handshake(stream: R) -> Self {
        Self { stream, buffer: BytesMut::new(), limit: MAX_HANDSHAKE_FRAME_BYTES }
    }

    /// Returns the number and the body of the next frame, or `None` if the peer closed the connection between two
    /// frames.
    ///
    /// # Errors
    /// The connection's errors, and `InvalidData` for a frame that is too long or malformed. The connection cannot be
    /// used afterwards.
    pub async fn next_frame<T: DeserializeOwned>(&mut self) -> io::Result<Option<(u64, T)>> {
        loop {
            if let Some(frame) = self.take_buffered_frame()? {
                return Ok(Some(frame));
            }
            if !self.fill_buffer().await? {
                return Ok(None);
            }
        }
    }

    /// Like [`Self::next_frame`], but fails if no data arrives for the duration `stall`. The timeout restarts with
    /// every read, so a large frame may take longer in total.
    ///
    /// # Errors
    /// The errors of [`Self::next_frame`], and `TimedOut`.
    pub(crate) async fn next_frame_with_timeout<T: DeserializeOwned>(
        &mut self,
        stall: Duration,
    ) -> io::Result<Option<(u64, T)>> {
        let stalled = |_| io::Error::new(io::ErrorKind::TimedOut, format!("the peer sent nothing for {stall:?}"));
        loop {
            if let Some(frame) = self.take_buffered_frame()? {
                return Ok(Some(frame));
            }
            if !timeout(stall, self.fill_buffer()).await.map_err(stalled)?? {
                return Ok(None);
            }
        }
    }

    /// Returns the number of bytes that have arrived, but were not yet returned in a frame.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Reads more bytes. Returns false if the peer closed the connection between two frames.
    pub(crate) async fn fill_buffer(&mut self) -> io::Result<bool> {
        if self.stream.read_buf(&mut self.buffer).await? > 0 {
            return Ok(true);
        }
        if self.buffer.is_empty() {
            return Ok(false);
        }
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection in the middle of a frame"))
    }

    /// Returns the next frame if it is already fully buffered.
    pub(super) fn take_buffered_frame<T: DeserializeOwned>(&mut self) -> io::Result<Option<(u64, T)>> {
        let Some(mut header) = self.buffer.get(..HEADER_BYTES) else {
            return Ok(None);
        };
        let length = header.get_u32_le() as usize;
        let number = header.get_u64_le();
        if length > self.limit {
            return Err(invalid_data_error(format!("frame too large: {length} bytes, limit {}", self.limit)));
        }
        let Some(body) = self.buffer.get(HEADER_BYTES..HEADER_BYTES + length) else {
            // Grow the buffer in proportion to the bytes that have arrived, so that a false length in the header cannot
            // force a large allocation.
            let missing = HEADER_BYTES + length - self.buffer.len();
            self.buffer.reserve(missing.min(self.buffer.len().max(FIRST_CHUNK)));
            return Ok(None);
        };
        let decoded = postcard::from_bytes(body)
            .map_err(|error| invalid_data_error(format!("failed to decode a frame: {error}")))?;
        self.buffer.advance(HEADER_BYTES + length);
        if self.buffer.is_empty() && self.buffer.capacity() > MAX_IDLE_CAPACITY {
            self.buffer = BytesMut::with_capacity(16 * 1024);
        }
        Ok(Some((number, decoded)))
    }
}

/// Appends a frame to a buffer.
///
/// # Errors
/// `InvalidData` when the body is longer than `MAX_BODY`. The buffer is unchanged then.
pub fn encode_frame<T: Serialize>(buffer: &mut BytesMut, number: u64, body: &T) -> io::Result<()> {
    let start = buffer.len();
    buffer.put_u32_le(0);
    buffer.put_u64_le(number);
    let written = postcard::serialize_with_flavor(body, AppendTo(buffer));
    let length = buffer.len() - start - HEADER_BYTES;
    if let Err(error) = written {
        buffer.truncate(start);
        return Err(invalid_data_error(format!("failed to encode a message: {error}")));
    }
    if length > MAX_BODY {
        buffer.truncate(start);
        return Err(invalid_data_error(format!("message too large: {length} bytes, limit {MAX_BODY}")));
    }
    let length = u32::try_from(length).map_err(|_| invalid_data_error(format!("message too large: {length} bytes")))?;
    buffer[start..start + 4].copy_from_slice(&length.to_le_bytes());
    Ok(())
}

/// Clears a buffer for the next frame. A large allocation is kept while the frames are large, and released after a
/// small frame.
pub(crate) fn clear_frame_buffer(buffer: &mut BytesMut) {
    if buffer.capacity() > MAX_IDLE_CAPACITY && buffer.len() <= MAX_IDLE_CAPACITY {
        *buffer = BytesMut::new();
    }
    buffer.clear();
}

fn invalid_data_error(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// The speed of the slowest link that does not count as stalled.
const MIN_BYTES_PER_SECOND: usize = 2 * 1024;

/// Writes a frame. Fails if the peer accepts less than [`MIN_BYTES_PER_SECOND`] for the duration `stall`. The operating
/// system would take half a minute to notice such a stall.
///
/// # Errors
/// The connection's errors, and `TimedOut`. Part of the frame may have been written.
pub(crate) async fn write_with_stall_timeout(
    writer: &mut (impl AsyncWrite + Unpin),
    mut frame: &[u8],
    stall: Duration,
) -> io::Result<()> {
    while !frame.is_empty() {
        let chunk = next_write_chunk(frame, stall);
        match timeout(stall, writer.write(chunk)).await.map_err(|_| write_stalled_error(stall))?? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => frame = &frame[written..],
        }
    }
    Ok(())
}

/// Returns the part of a frame to write next. Larger chunks need fewer system calls, but a write to a peer completes
/// entirely or not at all, so even the slowest link must carry a whole chunk within the timeout `stall`.
pub(crate) fn next_write_chunk(frame: &[u8], stall: Duration) -> &[u8] {
    let limit = MIN_BYTES_PER_SECOND * stall.as_secs().max(1) as usize;
    &frame[..frame.len().min(limit)]
}

/// Returns the error for a write that made no progress for `stall`.
pub(crate) fn write_stalled_error(stall: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("the peer accepted no data for {stall:?}"))
}

/// Lets postcard append whole slices. Its `to_extend` would append to a `BytesMut` byte by byte.
struct AppendTo<'a>(&'a mut BytesMut);

impl Flavor for AppendTo<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.try_extend(&[byte])
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::duplex;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test]
    async fn frames_survive_any_cut_of_the_bytes() {
        let mut wire = BytesMut::new();
        encode_frame(&mut wire, 7, &"first".to_owned()).unwrap();
        encode_frame(&mut wire, u64::MAX, &"x".repeat(100_000)).unwrap();
        for cut in [1, 5, 12, 17, 18, 40, wire.len() - 1] {
            let mut reader = FrameReader::new(AsyncReadExt::chain(&wire[..cut], &wire[cut..]));
            assert_eq!(reader.next_frame::<String>().await.unwrap(), Some((7, "first".to_owned())));
            assert_eq!(reader.next_frame::<String>().await.unwrap().unwrap().0, u64::MAX);
            assert_eq!(reader.next_frame::<String>().await.unwrap(), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_is_awaited_and_a_stalled_one_given_up() {
        let stall = Duration::from_secs(2);
        let (mut near, mut far) = duplex(100);
        let slow = async {
            let mut all = [0; 1_000];
            for part in all.chunks_mut(50) {
                sleep(stall - Duration::from_millis(1)).await;
                far.read_exact(part).await.unwrap();
            }
        };
        let written = async {
            let began = Instant::now();
            write_with_stall_timeout(&mut near, &[1; 1_000], stall).await.unwrap();
            began.elapsed()
        };
        assert!(tokio::join!(written, slow).0 > stall * 17, "the last 100 bytes wait in the stream");
        let began = Instant::now();
        assert_eq!(
            write_with_stall_timeout(&mut near, &[1; 101], stall).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        assert_eq!(began.elapsed(), stall);
        drop(far);
        assert_eq!(
            write_with_stall_timeout(&mut near, &[1; 101], stall).await.unwrap_err().kind(),
            io::ErrorKind::BrokenPipe
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_frame_is_awaited_while_bytes_arrive() {
        let stall = Duration::from_secs(2);
        let (mut far, near) = duplex(100);
        let mut wire = BytesMut::new();
        encode_frame(&mut wire, 1, &"x".repeat(1_000)).unwrap();
        encode_frame(&mut wire, 2, &"x".repeat(1_000)).unwrap();
        let half = wire.len() * 3 / 4;
        let began = Instant::now();
        let slow = tokio::spawn(async move {
            for part in wire[..half].chunks(50) {
                sleep(stall - Duration::from_millis(1)).await;
                far.write_all(part).await.unwrap();
            }
            far
        });
        let mut reader = FrameReader::new(near);
        assert_eq!(reader.next_frame_with_timeout::<String>(stall).await.unwrap().unwrap().0, 1);
        assert!(began.elapsed() > stall * 15);
        assert_eq!(reader.next_frame_with_timeout::<String>(stall).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(slow.await.unwrap());
        assert_eq!(
            reader.next_frame_with_timeout::<String>(stall).await.unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
    }

    #[test]
    fn memory_of_a_long_frame_is_released_after_a_short_one() {
        let mut buffer = BytesMut::new();
        encode_frame(&mut buffer, 1, &"x".repeat(2 * MAX_IDLE_CAPACITY)).unwrap();
        clear_frame_buffer(&mut buffer);
        assert!(buffer.is_empty() && buffer.capacity() > MAX_IDLE_CAPACITY, "the next may be as long");
        encode_frame(&mut buffer, 2, &"short".to_owned()).unwrap();
        clear_frame_buffer(&mut buffer);
        assert!(buffer.is_empty() && buffer.capacity() <= MAX_IDLE_CAPACITY);
    }

    #[tokio::test]
    async fn the_stall_timeout_limits_the_size_of_a_write() {
        struct Whole(usize);
        impl AsyncWrite for Whole {
            fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, given: &[u8]) -> Poll<io::Result<usize>> {
                self.0 = self.0.max(given.len());
                Poll::Ready(Ok(given.len()))
            }
            fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                Poll::Ready(Ok(()))
            }
            fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
                Poll::Ready(Ok(()))
            }
        }
        for (stall, chunk) in [(4, 8 << 10), (30, 60 << 10)] {
            let mut whole = Whole(0);
            write_with_stall_timeout(&mut whole, &vec![1; 1 << 20], Duration::from_secs(stall)).await.unwrap();
            assert_eq!(whole.0, chunk);
        }
    }

    #[tokio::test]
    async fn an_announced_length_reserves_no_memory() {
        let header = [&(MAX_BODY as u32).to_le_bytes()[..], &[0; 8]].concat();
        let mut reader = FrameReader::new(AsyncReadExt::chain(&header[..], tokio::io::repeat(0).take(1000)));
        assert_eq!(reader.next_frame::<String>().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert!(reader.buffer.capacity() < 4 * FIRST_CHUNK, "{}", reader.buffer.capacity());
    }

    #[tokio::test]
    async fn an_appended_field_is_skipped() {
        let mut wire = BytesMut::new();
        encode_frame(&mut wire, 1, &("first", 7_u64)).unwrap();
        encode_frame(&mut wire, 2, &"second").unwrap();
        let mut reader = FrameReader::new(&wire[..]);
        for expected in [(1, "first".to_owned()), (2, "second".to_owned())] {
            assert_eq!(reader.next_frame().await.unwrap(), Some(expected));
        }
    }

    /// `CONTRIBUTING.md` refers to this recipe.
    #[tokio::test]
    async fn an_appended_field_may_be_missing() {
        #[derive(Debug, PartialEq, serde::Deserialize)]
        struct Next(String, #[serde(deserialize_with = "crate::appended::or_default")] u64);

        let mut wire = BytesMut::new();
        encode_frame(&mut wire, 1, &"old").unwrap();
        encode_frame(&mut wire, 2, &("new", 7_u64)).unwrap();
        let mut reader = FrameReader::new(&wire[..]);
        for expected in [(1, Next("old".to_owned(), 0)), (2, Next("new".to_owned(), 7))] {
            assert_eq!(reader.next_frame().await.unwrap(), Some(expected));
        }
    }

    #[tokio::test]
    async fn malformed_frames_are_errors() {
        let mut wire = BytesMut::new();
        encode_frame(&mut wire, 1, &"text".to_owned()).unwrap();
        let cut = FrameReader::new(&wire[..wire.len() - 1]).next_frame::<String>().await;
        assert_eq!(cut.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        let mut greeting = BytesMut::new();
        encode_frame(&mut greeting, 1, &"x".repeat(MAX_HANDSHAKE_FRAME_BYTES)).unwrap();
        let greeted = FrameReader::for_handshake(&greeting[..HEADER_BYTES]).next_frame::<String>().await;
        assert_eq!(greeted.unwrap_err().kind(), io::ErrorKind::InvalidData);
        let long = [0xff; 64];
        assert_eq!(
            FrameReader::new(&long[..]).next_frame::<String>().await.unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
        wire[HEADER_BYTES] = 0xff;
        assert_eq!(
            FrameReader::new(&wire[..]).next_frame::<String>().await.unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
    }
}
