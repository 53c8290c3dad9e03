//! gRPC on one HTTP/2 stream, for servers and clients.
//!
//! ```text
//! headers    content-type: application/grpc
//! data       for each message: u8 compressed, u32 length (big-endian), protobuf
//! trailers   grpc-status, grpc-message; only in a response
//! ```
//!
//! This module uses `h2` directly, because a call through tonic cost 1.5 times as much.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h2::RecvStream;
use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, utf8_percent_encode};

use crate::{Code, Message, Status};

/// The content type of requests and responses.
pub const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
/// The size of the prefix before each message.
const PREFIX: usize = 5;
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// Returns the five-byte gRPC length prefix for a message of `length` bytes.
pub fn encode_length_prefix(length: u32) -> [u8; PREFIX] {
    let [a, b, c, d] = length.to_be_bytes();
    [0, a, b, c, d]
}

/// Encodes a message with its prefix. The message must be smaller than 4 GiB.
pub fn encode_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(PREFIX + length);
    frame.extend(encode_length_prefix(length as u32));
    // Encoding into a vector cannot fail.
    let _ = message.encode(&mut frame);
    frame.into()
}

/// Decodes a message without its prefix.
///
/// # Errors
/// When the bytes are not a valid message of type `M`.
pub fn decode_message<M: Message>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::new(Code::InvalidArgument, format!("{:.300}", error.to_string())))
}

/// Splits the data of a stream into messages.
#[derive(Debug, Default)]
pub struct Deframer(BytesMut);

impl Deframer {
    /// Appends bytes received from the stream to the buffer.
    pub fn push(&mut self, data: &[u8]) {
        self.0.extend_from_slice(data);
    }

    /// The number of buffered bytes that have not been returned as a message yet.
    pub fn buffered_len(&self) -> usize {
        self.0.len()
    }

    /// Returns the next message if it is complete.
    ///
    /// # Errors
    /// As soon as the prefix shows that the message is compressed or longer than `limit`.
    pub fn try_next_message(&mut self, limit: usize) -> Result<Option<Bytes>, Status> {
        let Some(&[compressed, a, b, c, d]) = self.0.first_chunk() else { return Ok(None) };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if compressed != 0 {
            return Err(Status::new(Code::Unimplemented, "compressed messages are not supported"));
        }
        if length > limit {
            return Err(Status::TOO_LARGE);
        }
        if self.0.len() < PREFIX + length {
            return Ok(None);
        }
        self.0.advance(PREFIX);
        let message = self.0.split_to(length).freeze();
        if self.0.len() < length {
            // Move the remaining bytes, which start the next message, to a new buffer. Otherwise a few bytes would keep
            // the allocation of this larger message alive.
            self.0 = BytesMut::from(&self.0[..]);
        }
        Ok(Some(message))
    }
}

/// Reads gRPC messages from the receiving side of an HTTP/2 stream.
#[derive(Debug)]
pub struct MessageReader {
    stream: RecvStream,
    deframer: Deframer,
    limit: usize,
}

impl MessageReader {
    /// Creates a reader for messages of up to `limit` bytes.
    pub fn new(stream: RecvStream, limit: usize) -> Self {
        Self { stream, deframer: Deframer::default(), limit }
    }

    /// Returns the next message, or `None` at the end. `admit` is called with the size of each chunk that arrives, and
    /// may reject the chunk. Cancel-safe.
    ///
    /// # Errors
    /// When the stream breaks, or a message is refused.
    pub async fn next(&mut self, mut admit: impl FnMut(usize) -> Result<(), Status>) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.deframer.try_next_message(self.limit)? {
                return Ok(Some(message));
            }
            if !self.read_chunk(&mut admit).await? {
                let cut = Status::new(Code::InvalidArgument, "the stream ended in the middle of a message");
                return if self.deframer.buffered_len() == 0 { Ok(None) } else { Err(cut) };
            }
        }
    }

    /// Buffers the next chunk, if `admit` accepts its size. Returns false at the end. Cancel-safe.
    ///
    /// # Errors
    /// When the stream breaks, or the chunk is refused.
    pub async fn read_chunk(&mut self, admit: impl FnOnce(usize) -> Result<(), Status>) -> Result<bool, Status> {
        let Some(data) = self.stream.data().await.transpose()? else { return Ok(false) };
        self.stream.flow_control().release_capacity(data.len())?;
        admit(data.len())?;
        self.deframer.push(&data);
        Ok(true)
    }

    /// The number of buffered bytes that have not been returned as a message yet.
    pub fn buffered_len(&self) -> usize {
        self.deframer.buffered_len()
    }

    /// Waits for the trailers that follow the last message.
    pub(crate) async fn read_trailers(&mut self) -> Result<HeaderMap, Status> {
        Ok(self.stream.trailers().await?.unwrap_or_default())
    }
}

/// Adds the result of a call to its trailers, or to the headers of a response without messages.
pub fn write_status(result: &Result<(), Status>, into: &mut HeaderMap) {
    let Err(Status { code, message }) = result else {
        into.insert(STATUS, HeaderValue::from_static("0"));
        return;
    };
    into.insert(STATUS, (*code as u16).into());
    let escaped = utf8_percent_encode(message, ESCAPED).to_string();
    if let Ok(text) = HeaderValue::try_from(escaped) {
        into.insert(MESSAGE, text);
    }
}

/// Parses the gRPC status that [`write_status`] adds. Returns `None` if the headers have no status.
pub fn read_status(headers: &HeaderMap) -> Option<Result<(), Status>> {
    let number = headers.get(STATUS)?.to_str().ok()?.parse::<usize>().ok()?;
    let code = Code::ALL.get(number).unwrap_or(&Code::Unknown);
    let message = headers.get(MESSAGE).map(|text| percent_decode(text.as_bytes()).decode_utf8_lossy().into_owned());
    Some(if *code == Code::Ok { Ok(()) } else { Err(Status::new(*code, message.unwrap_or_default())) })
}

/// Parses a `grpc-timeout` header, such as `500m`.
pub fn parse_timeout_header(text: &[u8]) -> Option<Duration> {
    let (unit, number) = text.split_last()?;
    let unit = match unit {
        b'H' => Duration::from_secs(3_600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * str::from_utf8(number).ok()?.parse().ok()?)
}
