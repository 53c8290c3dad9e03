//! Costs that grow with the age and the size of a store, compared with etcd or with another build.
//!
//! Each measurement uses up its store, so each round starts a new store with one node.

pub(crate) mod churn;
pub(crate) mod deletes;
pub(crate) mod growth;

use muster_e2e::etcd::{prefix, put, write_all};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Client, Method, Status};

use crate::requests::random_value;

/// The size of a value where only the number of keys matters.
const SMALL_VALUE: usize = 100;

/// Puts a small value at each key. A `lease` of 0 means none.
async fn put_keys(client: &Client, keys: impl Iterator<Item = String>, lease: i64) {
    let put =
        |key: String| PutRequest { key: key.into(), value: random_value(SMALL_VALUE), lease, ..Default::default() };
    write_all(client, keys.map(|key| put(key).into())).await;
}

async fn delete_prefix(client: &Client, name: &str, prev_kv: bool) -> Result<DeleteRangeResponse, Status> {
    let RangeRequest { key, range_end, .. } = prefix(name);
    client.call_unary(Method::DeleteRange, &DeleteRangeRequest { key, range_end, prev_kv }).await
}

/// Grants a lease with a TTL in seconds, and returns its id.
async fn grant(client: &Client, ttl: i64) -> i64 {
    client.call_unary::<LeaseResponse>(Method::LeaseGrant, &LeaseGrantRequest { ttl, id: 0 }).await.expect("a lease").id
}

/// Drops the whole history.
async fn compact(client: &Client) {
    let request = CompactionRequest { revision: put(client, "other", "", 0).await, physical: false };
    let _: Done = client.call_unary(Method::Compact, &request).await.expect("the compaction succeeds");
}
