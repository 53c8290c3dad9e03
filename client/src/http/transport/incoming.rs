//! The body of a response.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::activity::Exchange;
use super::failure::{SendError, Step};
use crate::api::FailureKind;

/// The maximum size of a response body: four times the largest value that a node can be configured to accept.
const MAX_RESPONSE: usize = 64 << 20;

/// An unread body. Its connection returns to the pool at the end of the body, and closes if it is dropped earlier.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    body: reqwest::Response,
    exchange: Arc<Exchange>,
}

impl ResponseBody {
    pub(super) fn new(body: reqwest::Response, exchange: Arc<Exchange>) -> Self {
        Self { body, exchange }
    }

    /// Returns the next part of the body, or `None` at its end. Cancel-safe.
    pub(crate) async fn chunk(&mut self) -> Result<Option<Bytes>, SendError> {
        self.exchange.progress().moves_until = Some(Instant::now());
        self.body.chunk().await.map_err(|error| Step::Read.failed(&error))
    }

    /// Makes later requests prefer the other addresses of this endpoint.
    pub(crate) fn avoid_address(&self) {
        self.exchange.pool.resolver.avoid(self.exchange.address);
    }

    pub(super) async fn read_to_end(mut self) -> Result<Bytes, SendError> {
        let Some(mut whole) = self.chunk().await? else { return Ok(Bytes::new()) };
        while let Some(chunk) = self.chunk().await? {
            if whole.len() + chunk.len() > MAX_RESPONSE {
                let reason = format!("response body exceeds the limit of {} MiB", MAX_RESPONSE >> 20);
                return Err(SendError::new(FailureKind::Other, false, reason));
            }
            // Append the chunk. Most responses have only one chunk, so they are never copied.
            let mut joined = BytesMut::from(whole);
            joined.extend_from_slice(&chunk);
            whole = joined.freeze();
        }
        Ok(whole)
    }
}
