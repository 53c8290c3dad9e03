//! Just enough HTTP/1.1 for a Muster node, whose responses have a `Content-Length`.

use std::fmt::Display;
use std::io::{self, Write};

use crate::Response;

/// The maximum size of the status line and headers, which normally take a few hundred bytes.
const MAX_HEAD: usize = 64 << 10;
/// Tells a node that no web page has made the request, so that it accepts any host name.
const CLIENT: &str = "Sec-Muster-Client: 1\r\n";

/// Replaces the content of `request` with a GET. Each line of `headers` ends with CRLF.
pub fn encode_get_request(request: &mut Vec<u8>, target: impl Display, headers: &str) {
    request.clear();
    // Writing to a vector does not fail.
    let _ = write!(request, "GET {target} HTTP/1.1\r\n{headers}{CLIENT}\r\n");
}

/// Like [`encode_get_request`], but for a PUT with `body`.
pub fn encode_put_request(request: &mut Vec<u8>, target: impl Display, headers: &str, body: &[u8]) {
    request.clear();
    let _ = write!(request, "PUT {target} HTTP/1.1\r\n{headers}{CLIENT}Content-Length: {}\r\n\r\n", body.len());
    request.extend_from_slice(body);
}

/// The [`Parser`](crate::Parser) for HTTP/1.1.
///
/// # Errors
/// If the bytes are not the beginning of a valid response from a node.
pub fn parse_response(bytes: &[u8]) -> io::Result<Option<Response>> {
    let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let Some(head_end) = bytes.windows(4).position(|four| four == b"\r\n\r\n") else {
        return if bytes.len() > MAX_HEAD { Err(invalid("the response headers are too long")) } else { Ok(None) };
    };
    let head = &bytes[..head_end + 4];
    let status = parse_status_code(head).ok_or_else(|| invalid("the response is not HTTP/1.1"))?;
    let body_length = match head.split(|byte| *byte == b'\n').find_map(parse_content_length) {
        Some(length) => length,
        None if matches!(status, 204 | 304) => 0,
        None => return Err(invalid("the response has no Content-Length")),
    };
    let length = head.len().saturating_add(body_length);
    if bytes.len() > length {
        return Err(invalid("the response is longer than its Content-Length"));
    }
    Ok((bytes.len() == length).then_some(Response { status, length, body_length }))
}

fn parse_status_code(head: &[u8]) -> Option<u16> {
    let digits = head.strip_prefix(b"HTTP/1.1 ")?.get(..3)?;
    str::from_utf8(digits).ok()?.parse().ok()
}

fn parse_content_length(line: &[u8]) -> Option<usize> {
    const NAME: &[u8] = b"content-length:";
    let (name, value) = line.split_at_checked(NAME.len())?;
    if !name.eq_ignore_ascii_case(NAME) {
        return None;
    }
    str::from_utf8(value).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_complete_at_its_last_byte() {
        let whole = b"HTTP/1.1 201 Created\r\nX: y\r\ncontent-LENGTH: 4\r\n\r\nbody";
        assert_eq!(parse_response(whole).unwrap(), Some(Response { status: 201, length: whole.len(), body_length: 4 }));
        for cut in 0..whole.len() {
            assert_eq!(parse_response(&whole[..cut]).unwrap(), None, "{cut}");
        }
    }

    #[test]
    fn malformed_responses_are_errors() {
        for malformed in [
            "SSH-2.0\r\n\r\n",
            "HTTP/1.1 2xx\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nxy",
            &"x".repeat(MAX_HEAD + 1),
        ] {
            assert!(parse_response(malformed.as_bytes()).is_err(), "{malformed}");
        }
    }
}
