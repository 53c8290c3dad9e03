//! Tries alternatives in order, without giving up on the slow ones.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

/// Returns the first success, or else all errors. The next candidate starts after a failure or after `delay`, while the
/// slow candidates keep running.
pub(crate) async fn first_success<T, E>(
    candidates: Vec<impl Future<Output = Result<T, E>>>,
    delay: Duration,
) -> Result<T, Vec<E>> {
    let mut candidates = candidates.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(candidates.next());
        match timeout(delay, running.next()).await {
            Ok(Some(Ok(result))) => return Ok(result),
            Ok(Some(Err(error))) => errors.push(error),
            Ok(None) => return Err(errors),
            Err(_) => {}
        }
    }
}
