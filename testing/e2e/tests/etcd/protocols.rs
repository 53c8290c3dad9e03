//! Details of etcd's API, gRPC and HTTP on which outside clients rely.

use muster_e2e::etcd::{connect, prefix};
use muster_e2e::http;
use muster_etcd_wire::messages::RangeResponse;
use muster_etcd_wire::{Code, Method};
use serde_json::json;

#[tokio::test]
async fn rare_requests_get_the_standard_response() {
    let cluster = super::empty(1).await;
    let node = &cluster.nodes[0];
    let hash = cluster.http.post(node.url("/v3/maintenance/hash"), &json!({})).ok().await;
    assert!(hash.text().contains(r#""hash":"#), "{}", hash.text());
    cluster.http.get(node.url("/kv/none")).header("if-match", "*").expect(404).await;

    let mut hasty = connect(node.http()).await.unwrap();
    hasty.metadata.insert("grpc-timeout", "1n".parse().unwrap());
    let read = hasty.call_unary::<RangeResponse>(Method::Range, &prefix("k")).await;
    assert_eq!(read.unwrap_err().code, Code::DeadlineExceeded);

    // Java's client makes this offer, and reuses the connection unless it is told not to.
    let offer = "GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\n\r\n";
    let response = http::raw(node.http(), offer.as_bytes());
    assert!(response.contains("connection: close\r\n"), "{response}");
}
