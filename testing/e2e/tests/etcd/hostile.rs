//! Malformed frames and clients that do not finish get a clear error, and take little memory.

use std::io::{Read, Write};

use bytes::Bytes;
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::{connect, prefix, put, range};
use muster_e2e::{Cluster, eventually};
use muster_etcd_wire::messages::*;
use muster_etcd_wire::{Code, Method, Status, grpc};
use serde_json::{Value, json};

#[tokio::test]
async fn malformed_requests_get_a_clear_error() {
    let cluster = Cluster::start(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let node = &cluster.nodes[0];
    let valid = grpc::encode_frame(&TxnRequest::default());
    let nested = (0..120)
        .fold(TxnRequest::default(), |inner, _| TxnRequest { success: vec![inner.into()], ..Default::default() });
    let one = |operation: RequestOp| grpc::encode_frame(&TxnRequest { success: vec![operation], ..Default::default() });
    let wide = (0..2).fold(RequestOp::from(prefix("k")), |inner, _| {
        TxnRequest { success: vec![inner; 42], ..Default::default() }.into()
    });
    let cases: [(Bytes, Code, &str); 11] = [
        (one(wide), Code::InvalidArgument, "too many operations"),
        (Bytes::new(), Code::InvalidArgument, "exactly one request"),
        ([&valid[..], &valid].concat().into(), Code::InvalidArgument, "exactly one request"),
        (b"\0\0\0\0\x09abc"[..].into(), Code::InvalidArgument, "in the middle of a message"),
        (b"\0\xff\xff\xff\xff"[..].into(), Code::InvalidArgument, "request is too large"),
        (b"\x01\0\0\0\0"[..].into(), Code::Unimplemented, "compressed"),
        (b"\0\0\0\0\x02\x0a\x7f"[..].into(), Code::InvalidArgument, "failed to decode"),
        (grpc::encode_frame(&nested), Code::InvalidArgument, "failed to decode"),
        (
            grpc::encode_frame(&TxnRequest { success: vec![RequestOp::default(); 500_000], ..Default::default() }),
            Code::InvalidArgument,
            "too many operations",
        ),
        (
            one(PutRequest { key: vec![b'k'; 70_000].into(), ..Default::default() }.into()),
            Code::InvalidArgument,
            "the limit is 16384 bytes",
        ),
        (one(RangeRequest { sort_order: -1, ..prefix("k") }.into()), Code::InvalidArgument, "invalid sort option"),
    ];
    for (bytes, code, text) in cases {
        let mut stream = client.start_bidi_stream(Method::Txn).await.unwrap();
        stream.send_bytes(bytes, true);
        let status = stream.next::<TxnResponse>().await.unwrap_err();
        assert!(status.code == code && status.message.contains(text), "{status}, not {text}");
    }
    for (body, text) in [
        (json!([]), "expected an object"),
        (json!({"key": "*"}), "`key`: expected a string in base64"),
        (json!({"limit": "1e99"}), "`limit`"),
    ] {
        let error: Value = cluster.http.post(node.url("/v3/kv/range"), &body).expect(400).await.json();
        assert!(error["message"].as_str().unwrap().contains(text), "{error}");
    }
    cluster.http.post(node.url("/v3/kv/nothing"), &json!({})).expect(404).await;

    // After the preface come bytes that are no frame. The node closes the connection.
    let mut socket = std::net::TcpStream::connect(node.http()).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    socket.write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &[0xff; 100]].concat()).unwrap();
    socket.read_to_end(&mut Vec::new()).unwrap();

    // Muster's own listing can go on after the longest key.
    put(&client, vec![0xff; 16 << 10], "", 0).await;
    cluster.http.get(node.url(&format!("/kv?start_after={}", "%FF".repeat(16 << 10)))).ok().await;
    assert!(!node.process.has_logged("panicked"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Linux"]
async fn unfinished_requests_and_unread_responses_are_bounded() {
    let cluster = Cluster::start(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let node = &cluster.nodes[0];
    put(&client, "large", vec![7; 1 << 20], 0).await;
    let before = node.process.resident_bytes();

    // 300 MB of requests that lack their last byte.
    let sender = connect(cluster.endpoint(0)).await.unwrap();
    let unfinished = Bytes::from([&grpc::encode_length_prefix(1_000_001)[..], &[0; 1_000_000]].concat());
    let mut streams = Vec::new();
    for _ in 0..300 {
        streams.push_mut(sender.start_bidi_stream(Method::Put).await.unwrap()).send_bytes(unfinished.clone(), false);
    }
    let ends = streams.iter_mut().map(|stream| Box::pin(stream.next::<PutResponse>()));
    assert_eq!(futures_util::future::select_all(ends).await.0, Err(Status::OVERLOADED));
    put(&client, "large", vec![7; 1 << 20], 0).await;
    drop(streams);

    // 1 GB of responses that the client does not read.
    let reader = connect(cluster.endpoint(0)).await.unwrap();
    let mut streams = Vec::new();
    for _ in 0..1_000 {
        streams.push(
            reader
                .start_server_stream(Method::Range, &RangeRequest { key: "large".into(), ..Default::default() })
                .await
                .unwrap(),
        );
    }
    let refused = r#"muster_etcd_requests_total{method="Range",code="ResourceExhausted"}"#;
    eventually("most are refused", SOON, async || {
        node.metric::<u64>(&cluster.http, refused).await.filter(|count| *count > 700)
    })
    .await;
    let grown = node.process.resident_bytes().saturating_sub(before) >> 20;
    assert!(grown < 450, "the node has grown by {grown} MiB");
    put(&client, "small", "", 0).await;
    assert_eq!(range(&client, prefix("small")).await.count, 1);
    assert_eq!(range(&client, prefix("large")).await.count, 1, "other clients have room for long responses");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_not_read_holds_up_no_other_watch() {
    let cluster = Cluster::start(1).await;
    let client = connect(cluster.endpoint(0)).await.unwrap();
    let stalled = connect(cluster.endpoint(0)).await.unwrap();
    for _ in 0..30 {
        put(&client, "k", vec![7; 200_000], 0).await;
    }
    let from_the_start = WatchCreateRequest { key: "k".into(), start_revision: 1, ..Default::default() };
    let mut unread = stalled.start_bidi_stream(Method::Watch).await.unwrap();
    for _ in 0..20 {
        unread.send(&WatchRequest { create_request: Some(from_the_start.clone()), ..Default::default() });
    }
    // Three watches in turn take longer than the first stream needs to fill its window.
    for _ in 0..3 {
        let (mut stream, _) = super::watch(&client, from_the_start.clone()).await;
        let mut events = 0;
        while events < 30 {
            events += super::next::<WatchResponse>(&mut stream).await.events.len();
        }
    }
}
