//! Finds the status and the end of an HTTP/1.1 response. The servers under test always send `Content-Length`. Anything
//! else is reported as an error, not guessed.

/// A complete response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    /// Status code.
    pub status: u16,
    /// Total length of the head and the body.
    pub length: usize,
    /// Length of the body.
    pub body: usize,
}

/// A response that no server under test may send.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The status line is not from HTTP/1.1.
    #[error("the response does not begin with HTTP/1.1 and a status")]
    StatusLine,
    /// The end of the body is unknown.
    #[error("the response has no valid Content-Length")]
    Length,
    /// A gRPC call ended with an error.
    #[error("the call ended without a message")]
    NoMessage,
}

/// Parses the first response in `bytes`; `None` while it is incomplete.
///
/// # Errors
/// When `bytes` cannot become a valid response.
pub fn parse(bytes: &[u8]) -> Result<Option<Answer>, Malformed> {
    let Some(end) = bytes.windows(4).position(|four| four == b"\r\n\r\n") else { return Ok(None) };
    let head = &bytes[..end];
    let status = match head {
        [b'H', b'T', b'T', b'P', b'/', b'1', b'.', b'1', b' ', a, b, c, ..] => number(&[*a, *b, *c]),
        _ => None,
    };
    let status = status.and_then(|status| u16::try_from(status).ok()).ok_or(Malformed::StatusLine)?;
    let body = head.split(|byte| *byte == b'\n').find_map(content_length).ok_or(Malformed::Length)?;
    let body = number(body).ok_or(Malformed::Length)?;
    let length = end.checked_add(4).and_then(|start| start.checked_add(body)).ok_or(Malformed::Length)?;
    Ok((bytes.len() >= length).then_some(Answer { status, length, body }))
}

fn content_length(line: &[u8]) -> Option<&[u8]> {
    const NAME: &[u8] = b"content-length:";
    let (name, value) = line.split_at_checked(NAME.len())?;
    name.eq_ignore_ascii_case(NAME).then(|| value.trim_ascii())
}

fn number(digits: &[u8]) -> Option<usize> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WHOLE: &[u8] = b"HTTP/1.1 201 Created\r\nX: y\r\nCONTENT-length: 5\r\n\r\nhello";

    #[test]
    fn a_response_is_complete_at_its_last_byte() {
        for cut in 0..WHOLE.len() {
            assert_eq!(parse(&WHOLE[..cut]), Ok(None), "{cut} bytes");
        }
        let whole = Answer { status: 201, length: WHOLE.len(), body: 5 };
        assert_eq!(parse(WHOLE), Ok(Some(whole)));
        assert_eq!(
            parse(&[WHOLE, b"HTTP/1.1 2"].concat()),
            Ok(Some(whole)),
            "the remaining bytes belong to the next response"
        );
    }

    #[test]
    fn malformed_responses_are_refused() {
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"), Err(Malformed::Length));
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n"), Err(Malformed::Length));
        let most = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", usize::MAX);
        assert_eq!(parse(most.as_bytes()), Err(Malformed::Length));
        assert_eq!(parse(b"HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\n"), Err(Malformed::StatusLine));
        assert_eq!(parse(b"\r\n\r\n"), Err(Malformed::StatusLine));
    }
}
