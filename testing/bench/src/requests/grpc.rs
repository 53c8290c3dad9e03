//! Just enough HTTP/2 for one gRPC call at a time. With h2, the load generator would use a fifth of the machine's
//! processor time.
//!
//! This client never waits for the server's flow control. It sends short messages, and servers reopen their windows
//! long before these are used up. If a server disagrees, it closes the connection, and the call counts as failed.

use std::io;

use muster_etcd_wire::Method;
use muster_load::Response;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// Bytes before the payload of a frame.
const HEAD: usize = 9;
/// The longest payload that every server accepts.
const PAYLOAD: usize = 16 << 10;
/// Bytes of responses that a connection can receive.
const WINDOW: u32 = 2_000_000_000;
/// The window lasts for this many calls, even with the largest values.
pub(super) const MAX_CALLS: u32 = 100_000;

/// Replaces the content of `into` with a call. `earlier` is the number of calls that its connection has carried.
pub(super) fn encode(method: Method, message: &[u8], earlier: u32, into: &mut Vec<u8>) {
    into.clear();
    if earlier == 0 {
        into.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        frame(SETTINGS, 0, 0, &[], into);
        frame(SETTINGS, ACK, 0, &[], into);
        frame(WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes(), into);
    }
    let stream = 2 * earlier + 1;
    let path = method.grpc_path().as_bytes();
    // HPACK: `:method: POST`, `:scheme: http` and the path. The first call adds the other fields to the server's table.
    let others: &[u8] = match earlier {
        0 => b"\x41\x09localhost\x5f\x10application/grpc\x40\x02te\x08trailers",
        _ => b"\xc0\xbf\xbe",
    };
    frame(HEADERS, END_HEADERS, stream, &[&[0x83, 0x86, 0x04, path.len() as u8], path, others].concat(), into);
    let mut payloads = message.chunks(PAYLOAD);
    while let Some(payload) = payloads.next() {
        frame(DATA, if payloads.len() == 0 { END_STREAM } else { 0 }, stream, payload, into);
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8], into: &mut Vec<u8>) {
    into.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    into.extend_from_slice(&[kind, flags]);
    into.extend_from_slice(&stream.to_be_bytes());
    into.extend_from_slice(payload);
}

/// Parses frames up to the end of a call; `None` while it is incomplete. A call that fails has no message, so a message
/// counts as status 200.
pub(super) fn parse(bytes: &[u8]) -> io::Result<Option<Response>> {
    let mut length = 0;
    let mut body_length = 0;
    while let Some(&[high, middle, low, kind, flags, ..]) = bytes[length..].first_chunk::<HEAD>() {
        let payload = u32::from_be_bytes([0, high, middle, low]) as usize;
        length += HEAD + payload;
        match kind {
            _ if length > bytes.len() => break,
            DATA => body_length += payload,
            HEADERS if flags & END_STREAM == 0 => {}
            HEADERS if body_length > 0 => return Ok(Some(Response { status: 200, length, body_length })),
            // etcd may reset a stream without an error after the end of its call.
            RST_STREAM if bytes[..length].ends_with(&[0; 4]) => {}
            HEADERS | RST_STREAM | GOAWAY => return Err(io::Error::other("the call ended without a message")),
            _ => {}
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_with_a_message_succeeds() {
        let mut bytes = Vec::new();
        frame(RST_STREAM, 0, 1, &[0; 4], &mut bytes);
        frame(HEADERS, END_HEADERS, 3, b"ok", &mut bytes);
        let mut failed = bytes.clone();
        frame(DATA, 0, 3, b"message", &mut bytes);
        for bytes in [&mut bytes, &mut failed] {
            frame(HEADERS, END_HEADERS | END_STREAM, 3, b"status", bytes);
        }
        let length = bytes.len();
        frame(WINDOW_UPDATE, 0, 0, &[0; 4], &mut bytes);
        assert!((0..length).all(|cut| parse(&bytes[..cut]).unwrap().is_none()));
        assert_eq!(parse(&bytes).unwrap(), Some(Response { status: 200, length, body_length: 7 }));
        assert!(parse(&failed).is_err());
    }
}
