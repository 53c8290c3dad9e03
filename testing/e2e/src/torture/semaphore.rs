//! Clients that share a lock with different limits. Each poll goes to a random node, and some holders let their lease
//! expire.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use muster_api::lease::{GrantResponse, Holder};
use muster_api::quantity::Span;
use muster_test_support::history::coordination::{Admission, SEMAPHORE, TTL, Transport};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::time::sleep;

use super::transport::HttpTransport;
use crate::http::{Call, Response};

const CLIENTS: u64 = 6;
const PACE: Duration = Duration::from_millis(200);

/// Competes for the semaphore until `stop` is set.
pub(super) async fn compete(transport: HttpTransport, seed: u64, stop: Arc<AtomicBool>) {
    join_all((0..CLIENTS).map(async |client| {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(CLIENTS).wrapping_add(client));
        while !stop.load(Ordering::Relaxed) {
            hold_once(&transport, &mut rng).await;
            sleep(PACE).await;
        }
    }))
    .await;
}

/// Gives up at the first failure, which leaves the lease to expire.
async fn hold_once(transport: &HttpTransport, rng: &mut StdRng) -> Option<()> {
    let limit = [1, 2, 3, 3, 3, 3, 3, 3][rng.random_range(0..8)];
    let is_abandoned = rng.random_ratio(1, 10);
    let mut post = |path: &str, body| transport.http.post(transport.url(rng.random_range(0..60), path), &body);
    let lease = send(post("/leases", json!({"ttl": Span(TTL)}))).await?.parsed::<GrantResponse>()?.id;
    let request = json!({"lease": lease, "limit": limit, "text": limit.to_string(), "wait": Span(PACE)});
    let (response, expires) = loop {
        let expires = transport.now() + TTL.as_micros() as u64;
        send(post(&format!("/leases/{lease}/renew"), json!({}))).await.filter(Response::is_ok)?;
        let response = send(post(&format!("/locks/{SEMAPHORE}"), request.clone())).await?;
        if response.status != 409 {
            break (response, expires);
        }
    };
    let Holder { token, key, .. } = response.parsed()?;
    let from = transport.now();
    sleep(if is_abandoned { TTL } else { PACE }).await;
    let until = expires.min(transport.now());
    let admission = Admission { key: key.to_string(), token, limit, revision: response.revision(), from, until };
    transport.record(|record| record.admissions.push(admission));
    send(transport.http.delete(transport.url(rng.random_range(0..60), &format!("/leases/{lease}")))).await.map(drop)
}

async fn send(call: Call) -> Option<Response> {
    call.within(TTL).send().await.ok()
}
