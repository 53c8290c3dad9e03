//! A client's connection, below HTTP: the TLS handshake, the client's identity, and the limits on time and memory.

mod buffers;
pub(crate) mod idle;
pub(crate) mod peer;
pub(crate) mod profiles;
pub(crate) mod scheduler;
pub(crate) mod stream;
pub(crate) mod tls;
pub(crate) mod untrusted;
