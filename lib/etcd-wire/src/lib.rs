//! etcd's v3 API on the wire. The node serves it; `muster import`, tests and benchmarks call it.
//!
//! - [`messages`]: one definition of each message, for protobuf and for JSON.
//! - [`Method`]: the calls, with their paths in gRPC and in the JSON gateway.
//! - [`Status`]: the errors.
//! - [`grpc`]: messages and errors on an HTTP/2 stream.
//! - [`Client`]: a gRPC client for one connection.

mod client;
pub mod grpc;
pub mod json;
pub mod messages;
mod method;
mod status;

pub use client::{Client, Stream};
pub use method::Method;
pub use status::{Code, Status};

/// A message of the API.
pub trait Message: prost::Message + json::Json + Default + 'static {}

impl<T: prost::Message + json::Json + Default + 'static> Message for T {}
