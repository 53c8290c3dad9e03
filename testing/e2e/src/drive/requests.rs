//! Kinds of requests, and how a request is encoded.

use std::io::Write;

use bytes::Bytes;
use muster_api::session::{PARAMETER, WriteId};
use muster_etcd_wire::Method;
use muster_etcd_wire::grpc::frame;
use muster_etcd_wire::messages::{PutRequest, RangeRequest};

use super::grpc;

const PREFIX: &str = "bench/";

/// Requests of one kind for many keys.
///
/// A lane encodes each request just before it sends it. So every write has a new value, and the memory does not grow
/// with the number of keys.
#[derive(Debug, Clone, Copy)]
pub struct Requests {
    /// Their kind.
    pub operation: Operation,
    /// Number of keys.
    pub keys: u64,
    /// Size of each value in bytes.
    pub value: usize,
    /// Builds a request with this key and value for the server's API. Only a [`Operation::ClientWrite`] has a number.
    pub build: fn(Operation, &str, &[u8], Option<WriteId>) -> Request,
}

/// Kind of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Put a value. The acknowledgement means that it is durable.
    Write,
    /// The same as the client library sends it: with a number, so that a retry is applied once. etcd has no such mark.
    ClientWrite,
    /// Read the member's own copy (etcd: serializable).
    Local,
    /// Read a value that a majority has confirmed.
    Linearizable,
}

/// A request before it is encoded.
#[derive(Debug, Clone)]
pub enum Request {
    /// A request in HTTP/1.1.
    Http {
        /// `GET`, `PUT`, ...
        method: &'static str,
        /// Path and query.
        path: String,
        /// Empty for `GET`.
        body: Vec<u8>,
    },
    /// A call of etcd's API, and its message with the prefix of gRPC.
    Grpc(Method, Bytes),
}

/// A request to the log keyspace.
pub fn of_log(operation: Operation, key: &str, value: &[u8], id: Option<WriteId>) -> Request {
    let (method, query) = match operation {
        Operation::Write | Operation::ClientWrite => {
            ("PUT", id.map(|id| format!("?{PARAMETER}={id}&timeout=1800ms")).unwrap_or_default())
        }
        Operation::Local => ("GET", String::new()),
        Operation::Linearizable => ("GET", "?consistency=linearizable".to_owned()),
    };
    Request::Http { method, path: format!("/kv/{key}{query}"), body: value.to_vec() }
}

/// A request to the ring keyspace: [`Operation::Local`] asks one owner of the key, [`Operation::Linearizable`] a quorum.
pub fn of_ring(operation: Operation, key: &str, value: &[u8], _: Option<WriteId>) -> Request {
    let (method, query) = match operation {
        Operation::Write | Operation::ClientWrite => ("PUT", ""),
        Operation::Local => ("GET", "?consistency=one"),
        Operation::Linearizable => ("GET", ""),
    };
    Request::Http { method, path: format!("/d/{key}{query}"), body: value.to_vec() }
}

/// A call of etcd's API.
pub fn of_etcd(operation: Operation, key: &str, value: &[u8], _: Option<WriteId>) -> Request {
    let key = Bytes::copy_from_slice(key.as_bytes());
    match operation {
        Operation::Write | Operation::ClientWrite => {
            let put = PutRequest { key, value: Bytes::copy_from_slice(value), ..Default::default() };
            Request::Grpc(Method::Put, frame(&put))
        }
        Operation::Local | Operation::Linearizable => {
            let range = RangeRequest { key, serializable: operation == Operation::Local, ..Default::default() };
            Request::Grpc(Method::Range, frame(&range))
        }
    }
}

/// The name of the key with this number.
pub fn key_of(number: u64) -> String {
    format!("{PREFIX}{number:07}")
}

/// The number of a key that has such a name.
pub fn number_of(key: &str) -> Option<u64> {
    key.strip_prefix(PREFIX)?.parse().ok()
}

impl Requests {
    /// Size of the value that each request sends: 0 for reads.
    pub fn sent(&self) -> usize {
        match self.operation {
            Operation::Write | Operation::ClientWrite => self.value,
            Operation::Local | Operation::Linearizable => 0,
        }
    }

    /// Minimum length of the body of a successful response. A read must return the whole value. Otherwise a server that
    /// quickly reports missing keys would look fast.
    pub(super) fn least_body(&self) -> usize {
        self.value - self.sent()
    }
}

impl Request {
    /// Replaces the content of `into` with this request. The connection has carried `earlier` requests before it.
    pub fn encode(&self, earlier: u32, into: &mut Vec<u8>) {
        into.clear();
        match self {
            Self::Http { method, path, body } => {
                // Writing to a vector does not fail.
                let _ = write!(into, "{method} {path} HTTP/1.1\r\nHost: localhost\r\n");
                if *method != "GET" {
                    let _ = write!(into, "Content-Length: {}\r\n", body.len());
                }
                into.extend_from_slice(b"\r\n");
                into.extend_from_slice(body);
            }
            Self::Grpc(method, message) => grpc::encode(*method, message, earlier, into),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_encoded_whole() {
        let mut bytes = b"the request before".to_vec();
        let writes = Requests { operation: Operation::Write, keys: 10, value: 2, build: of_log };
        of_log(Operation::Write, &key_of(7), b"12", None).encode(0, &mut bytes);
        assert_eq!(bytes, b"PUT /kv/bench/0000007 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n12");
        assert_eq!((writes.sent(), writes.least_body()), (2, 0));
        let reads = Requests { operation: Operation::Local, ..writes };
        of_log(Operation::Local, &key_of(7), b"", None).encode(0, &mut bytes);
        assert_eq!(bytes, b"GET /kv/bench/0000007 HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert_eq!((reads.sent(), reads.least_body()), (0, 2));
        of_ring(Operation::Local, &key_of(7), b"", None).encode(0, &mut bytes);
        assert!(bytes.starts_with(b"GET /d/bench/0000007?consistency=one HTTP/1.1\r\n"));
    }
}
