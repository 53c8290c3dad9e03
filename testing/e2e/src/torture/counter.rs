//! Clients that add 1 to the same key. A lost increment makes a sum appear twice, and a doubled one leaves a gap.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_api::Outcome;
use muster_api::kv::IncrementResponse;
use muster_client::Client;
use reqwest::Method;
use tokio::time::sleep;

use super::transport::HttpTransport;

/// The key is among those of the coordinating clients, whose watches account for its revisions.
const KEY: &str = "_counter";
const PACE: Duration = Duration::from_millis(20);

/// The sum of each increment that may have been applied, or `None` if its outcome is unknown.
pub(super) type Sums = Vec<Option<i64>>;

/// Increments the key through the library and through plain HTTP, until `stop` is set.
pub(super) async fn count(library: Client, plain: HttpTransport, stop: Arc<AtomicBool>) -> Sums {
    let (first, second) = tokio::join!(count_with_library(&library, &stop), count_with_idempotency_keys(&plain, &stop));
    [first, second].concat()
}

async fn count_with_library(client: &Client, stop: &AtomicBool) -> Sums {
    let mut sums = Sums::new();
    while !stop.load(Ordering::Relaxed) {
        match client.increment(KEY, 1).await {
            Err(error) if error.outcome() == Outcome::NotApplied => {}
            result => sums.push(result.ok()),
        }
        sleep(PACE).await;
    }
    sums
}

/// Repeats each increment at one node after another until it succeeds.
async fn count_with_idempotency_keys(plain: &HttpTransport, stop: &AtomicBool) -> Sums {
    let mut sums = Sums::new();
    let mut is_pending = false;
    for attempt in (0_usize..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let call = plain.http.call(Method::POST, &plain.url(attempt, &format!("/increment/{KEY}")));
        let call = call.header("Idempotency-Key", format!("{KEY}-{}", sums.len())).within(Duration::from_secs(2));
        let done = call.send().await.ok().and_then(|response| response.parsed::<IncrementResponse>());
        is_pending = done.is_none();
        sums.extend(done.map(|done| Some(done.sum)));
        sleep(PACE).await;
    }
    if is_pending {
        sums.push(None);
    }
    sums
}

/// Returns a summary of the increments, or the violation.
pub(super) fn check(sums: &[Option<i64>]) -> Result<String, String> {
    let mut known: Vec<i64> = sums.iter().flatten().copied().collect();
    known.sort_unstable();
    if let Some(pair) = known.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("two increments returned {}, so one was lost", pair[0]));
    }
    let highest = known.last().copied().unwrap_or(0);
    let summary =
        format!("{} increments and {} unknown ones counted to {highest}", known.len(), sums.len() - known.len());
    if known.is_empty() || highest > sums.len() as i64 { Err(summary) } else { Ok(summary) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_doubled_increments_are_found() {
        assert!(check(&[Some(3), None, Some(1)]).is_ok());
        assert!(check(&[Some(1), None, Some(1)]).is_err());
        assert!(check(&[Some(1), Some(3)]).is_err());
        assert!(check(&[None]).is_err());
    }
}
