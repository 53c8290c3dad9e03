//! etcd's API. `testing/e2e/programs` has the tests with the programs of others.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

mod defragment;
mod differential;
mod fairness;
mod faults;
mod hostile;
mod kubernetes;
mod locks;
mod protocols;
mod requests;
mod restarts;
mod streams;

use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Plan};
use muster_etcd_wire::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use muster_etcd_wire::{Client, Message, Method, Stream};

/// Starts a cluster without the write by which [`Cluster::start`] tries it. So the store is at revision 1.
pub(crate) async fn empty(nodes: usize) -> Cluster {
    let mut cluster = Plan::new(nodes).lay();
    cluster.registry.start().await;
    cluster.spawn_all();
    cluster.ready_all().await;
    cluster.settled().await;
    cluster
}

/// The next response of a stream.
pub(crate) async fn next<R: Message>(stream: &mut Stream) -> R {
    tokio::time::timeout(SOON, stream.next()).await.expect("a response in time").unwrap().expect("the stream goes on")
}

/// Opens a stream with one watch, and returns the first response too.
pub(crate) async fn watch(client: &Client, create: WatchCreateRequest) -> (Stream, WatchResponse) {
    let mut stream = client.start_bidi_stream(Method::Watch).await.unwrap();
    stream.send(&WatchRequest { create_request: Some(create), ..WatchRequest::default() });
    let created = next(&mut stream).await;
    (stream, created)
}
