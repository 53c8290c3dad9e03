//! Just enough of ZooKeeper's protocol to create, write and read a node, with one request at a time.
//!
//! Each message begins with its length. Numbers are big-endian, and so is the length before each string.

use std::io;

use muster_load::Response;

const CREATE: i32 = 1;
const GET_DATA: i32 = 4;
const SET_DATA: i32 = 5;

/// The id of every request. The response to the handshake has the protocol's version, 0, in its place.
const XID: i32 = 1;
const SESSION_TIMEOUT_MS: i32 = 30_000;
const ANY_VERSION: i32 = -1;
const ALL_PERMISSIONS: i32 = 31;

pub(super) enum Request<'a> {
    Create(&'a [u8]),
    Set(&'a [u8]),
    Get,
}

/// Replaces the content of `into` with a request. The first request of a connection also opens a session.
pub(super) fn encode(request: Request<'_>, key: &str, is_first: bool, into: &mut Vec<u8>) {
    into.clear();
    if is_first {
        // The protocol's version and the last zxid, then the timeout, and then an empty session id and password.
        into.extend(with_length(&[&[0; 12][..], &SESSION_TIMEOUT_MS.to_be_bytes(), &[0; 12]].concat()));
    }
    let int = |number: i32| number.to_be_bytes().to_vec();
    let (kind, arguments) = match request {
        Request::Create(value) => {
            let open_acl = [int(1), int(ALL_PERMISSIONS), with_length(b"world"), with_length(b"anyone")].concat();
            (CREATE, [with_length(value), open_acl, int(0)].concat())
        }
        Request::Set(value) => (SET_DATA, [with_length(value), int(ANY_VERSION)].concat()),
        // The argument is whether to set a watch.
        Request::Get => (GET_DATA, vec![0]),
    };
    // A node needs its parent, so all keys are children of the root.
    let path = format!("/{}", key.replace('/', "-"));
    into.extend(with_length(&[int(XID), int(kind), with_length(path.as_bytes()), arguments].concat()));
}

fn with_length(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// Parses messages up to the end of a response; `None` while it is incomplete.
pub(super) fn parse(bytes: &[u8]) -> io::Result<Option<Response>> {
    let mut rest = bytes;
    while let Some((length, after)) = rest.split_first_chunk()
        && let Some((message, after)) = after.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        rest = after;
        let Some(reply) = message.strip_prefix(&XID.to_be_bytes()) else { continue };
        // The zxid comes before the error code.
        return match reply.get(8..).and_then(<[u8]>::split_first_chunk::<4>) {
            Some(([0, 0, 0, 0], body)) => {
                Ok(Some(Response { status: 200, length: bytes.len() - rest.len(), body_length: body.len() }))
            }
            Some((code, _)) => Err(io::Error::other(format!("error {}", i32::from_be_bytes(*code)))),
            None => Err(io::Error::other("the response is too short")),
        };
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_response_without_an_error_succeeds() {
        let reply = |code: i32| with_length(&[&XID.to_be_bytes()[..], &[9; 8], &code.to_be_bytes(), b"value"].concat());
        let bytes = [with_length(&[0; 37]), reply(0)].concat();
        assert!((0..bytes.len()).all(|cut| parse(&bytes[..cut]).unwrap().is_none()));
        assert_eq!(parse(&bytes).unwrap(), Some(Response { status: 200, length: bytes.len(), body_length: 5 }));
        assert_eq!(parse(&reply(-101)).unwrap_err().to_string(), "error -101");
    }
}
