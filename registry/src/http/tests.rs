//! Calls on a real port, in this process.

use std::time::Duration;

use actix_web::{App, HttpServer, web};
use muster_api::registry::{BootstrapConflict, Nodes, RegistrationResponse};
use muster_api::{ErrorBody, ErrorCode};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::registry::Registry;

const A: &str = "00000000-0000-0000-0000-00000000000a";
const B: &str = "00000000-0000-0000-0000-00000000000b";
const SAID: &str = r#"{"name":"n1","cluster":"muster","http":"0.0.0.0:8050","peer":"[::]:8051"}"#;

struct Served {
    at: std::net::SocketAddr,
    dir: TempDir,
}

/// A registry with saved data, so that it need not wait for nodes.
fn served() -> Served {
    let dir = TempDir::new().unwrap();
    crate::store::Store::open(dir.path()).unwrap().0.write_records(&std::collections::BTreeMap::new()).unwrap();
    let registry = web::Data::new(Registry::open(dir.path(), Duration::from_secs(60)).unwrap());
    let outgoing = web::Data::new(muster_listener::ResponseBudget::new(usize::MAX));
    let app =
        move || App::new().app_data(registry.clone()).app_data(outgoing.clone()).configure(super::configure_routes);
    let server = HttpServer::new(app).workers(1).disable_signals().bind("127.0.0.1:0").unwrap();
    let at = server.addrs()[0];
    actix_web::rt::spawn(server.run());
    Served { at, dir }
}

impl Served {
    async fn raw(&self, request: &[u8]) -> (u16, String, String) {
        let mut stream = tokio::net::TcpStream::connect(self.at).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.unwrap();
        let response = String::from_utf8(response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), head.to_lowercase(), body.to_owned())
    }

    async fn call(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let length = body.len();
        let head =
            format!("{method} {path} HTTP/1.1\r\nHost: r\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
        let (status, _, response) = self.raw(format!("{head}{body}").as_bytes()).await;
        (status, response)
    }

    async fn refused(&self, method: &str, path: &str, body: &str) -> (u16, ErrorCode, String) {
        let (status, response) = self.call(method, path, body).await;
        let error = serde_json::from_str::<ErrorBody>(&response)
            .unwrap_or_else(|_| panic!("{method} {path}: {response}"))
            .error;
        (status, error.code, error.message)
    }
}

#[actix_web::test]
async fn a_node_registers_is_listed_and_goes() {
    let served = served();
    let (status, body) = served.call("PUT", &format!("/nodes/{A}"), SAID).await;
    assert_eq!(status, 200, "{body}");
    let response: RegistrationResponse = serde_json::from_str(&body).unwrap();
    assert_eq!(
        (response.lease_ms, response.observed_ip.to_string().as_str(), response.may_bootstrap),
        (60_000, "127.0.0.1", true)
    );
    let (_, body) = served.call("GET", "/nodes?cluster=muster", "").await;
    let nodes: Nodes = serde_json::from_str(&body).unwrap();
    assert_eq!((nodes.nodes[0].http.as_str(), nodes.nodes[0].peer.as_str()), ("127.0.0.1:8050", "127.0.0.1:8051"));
    assert_eq!(served.call("GET", "/nodes?cluster=other", "").await, (200, r#"{"nodes":[]}"#.to_owned()));
    let (_, seeds) = served.call("GET", "/seeds?cluster=muster&limit=1", "").await;
    assert!(seeds.contains(A), "{seeds}");
    assert_eq!(served.call("DELETE", &format!("/nodes/{A}"), "").await, (200, r#"{"existed":true}"#.to_owned()));
    assert_eq!(served.call("DELETE", &format!("/nodes/{A}"), "").await, (200, r#"{"existed":false}"#.to_owned()));
}

#[actix_web::test]
async fn a_bootstrap_is_recorded_once_and_forgotten_deliberately() {
    let served = served();
    let record = |cluster: &str| format!(r#"{{"cluster_id":"{cluster}","founder":"{A}"}}"#);
    assert_eq!(served.call("PUT", "/clusters/muster", &record(A)).await, (201, record(A)));
    assert_eq!(served.call("PUT", "/clusters/muster", &record(A)).await, (200, record(A)));
    let (status, body) = served.call("PUT", "/clusters/muster", &record(B)).await;
    let conflict: BootstrapConflict = serde_json::from_str(&body).unwrap();
    assert_eq!((status, conflict.existing.unwrap().cluster_id.to_string().as_str()), (409, A));
    assert!(std::fs::read_to_string(served.dir.path().join("foundings")).unwrap().contains(A));
    let (_, shown) = served.call("GET", "/clusters", "").await;
    assert_eq!(shown, format!(r#"{{"clusters":[{{"name":"muster","cluster_id":"{A}","founder":"{A}","seen":[]}}]}}"#));
    assert_eq!(served.call("DELETE", &format!("/clusters/muster?cluster_id={B}"), "").await.0, 409);
    assert_eq!(served.call("DELETE", &format!("/clusters/muster?cluster_id={A}"), "").await.1, r#"{"existed":true}"#);
    assert_eq!(served.call("DELETE", "/clusters/muster", "").await.1, r#"{"existed":false}"#);
    assert_eq!(served.call("PUT", "/clusters/gr%C3%B6%C3%9Fe", &record(B)).await.0, 201);
    assert!(served.call("GET", "/clusters", "").await.1.contains("größe"));
}

#[actix_web::test]
async fn what_is_malformed_is_400_with_words() {
    let served = served();
    let node = format!("/nodes/{A}");
    let long = format!("/clusters/{}", "x".repeat(129));
    let nobody = format!(r#"{{"cluster_id":"{}","founder":"{A}"}}"#, uuid::Uuid::nil());
    let record = format!(r#"{{"cluster_id":"{A}","founder":"{A}"}}"#);
    for (method, path, body) in [
        ("PUT", "/nodes/7", SAID),
        ("PUT", "/nodes/%FF", SAID),
        ("PUT", "/nodes/00000000-0000-0000-0000-000000000000", SAID),
        ("PUT", node.as_str(), ""),
        ("PUT", node.as_str(), "{"),
        ("PUT", node.as_str(), "[]"),
        ("PUT", node.as_str(), r#"{"name":"n1"}"#),
        ("PUT", node.as_str(), &SAID.replace("n1", "")),
        ("PUT", node.as_str(), &SAID.replace("n1", &"x".repeat(129))),
        ("PUT", node.as_str(), &SAID.replace("8050", "0")),
        ("PUT", node.as_str(), &SAID.replace("0.0.0.0", "no such host")),
        ("PUT", node.as_str(), &SAID.replace("\"name\"", "\"bootstrap_expect\":-1,\"name\"")),
        ("DELETE", "/nodes/x", ""),
        ("GET", "/nodes?clutser=muster", ""),
        ("GET", "/nodes?cluster=", ""),
        ("GET", "/seeds", ""),
        ("GET", "/seeds?cluster=muster&limit=0", ""),
        ("GET", "/seeds?cluster=muster&limit=many", ""),
        ("GET", "/seeds?cluster=muster&limit=101", ""),
        ("PUT", "/clusters/muster", "{}"),
        ("PUT", "/clusters/muster", &nobody),
        ("PUT", "/clusters/a%2Fb", &record),
        ("PUT", "/clusters/%C3", &record),
        ("PUT", long.as_str(), &record),
        ("DELETE", "/clusters/muster?cluster_id=7", ""),
    ] {
        let (status, code, message) = served.refused(method, path, body).await;
        assert_eq!((status, code), (400, ErrorCode::BadRequest), "{method} {path} {body}: {message}");
        assert!(message.len() > 10 && !message.contains("eserialize"), "{method} {path}: {message}");
    }
    assert_eq!(served.call("GET", "/nodes", "").await.1, r#"{"nodes":[]}"#, "nothing was changed");
}

#[actix_web::test]
async fn a_body_may_begin_with_a_byte_order_mark() {
    let (status, body) = served().call("PUT", &format!("/nodes/{A}"), &format!("\u{feff}{SAID}")).await;
    assert_eq!(status, 200, "{body}");
}

#[actix_web::test]
async fn a_body_too_large_an_unknown_path_and_a_wrong_method_are_told_apart() {
    let served = served();
    let large = format!("{{\"name\":\"{}\"}}", "x".repeat(super::MAX_BODY));
    assert_eq!(served.refused("PUT", &format!("/nodes/{A}"), &large).await.1, ErrorCode::TooLarge);
    let chunked = format!(
        "PUT /nodes/{A} HTTP/1.1\r\nHost: r\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{large}\r\n0\r\n\r\n",
        large.len()
    );
    assert_eq!(served.raw(chunked.as_bytes()).await.0, 413);
    for path in ["/", "/node", "/nodes/", "/nodes/a/b", "/clusters//", "/openapi"] {
        assert_eq!(served.refused("GET", path, "").await.0, 404, "{path}");
    }
    let (status, head, body) = served.raw(b"POST /clusters/x HTTP/1.1\r\nHost: r\r\nConnection: close\r\n\r\n").await;
    assert!(
        status == 405 && head.contains("allow: put, delete") && body.contains("method_not_allowed"),
        "{head} {body}"
    );
}

#[actix_web::test]
async fn head_is_get_without_the_body() {
    let served = served();
    for path in ["/nodes", "/seeds?cluster=muster", "/clusters", "/livez", "/readyz", "/openapi.json", "/nodes?x=1"] {
        let ask = async |method: &str| {
            served.raw(format!("{method} {path} HTTP/1.1\r\nHost: r\r\nConnection: close\r\n\r\n").as_bytes()).await
        };
        let get = ask("GET").await;
        let head = ask("HEAD").await;
        assert_eq!((head.0, head.2.as_str()), (get.0, ""), "{path}");
        let length = format!("content-length: {}", get.2.len());
        assert!(!get.2.is_empty() && head.1.contains(&length), "{path}: {}", head.1);
    }
}

#[actix_web::test]
async fn no_call_takes_a_parameter_that_it_does_not_know() {
    let served = served();
    let node = format!("/nodes/{A}?x=1");
    let record = format!(r#"{{"cluster_id":"{B}","founder":"{A}"}}"#);
    for path in ["/nodes", "/seeds", "/clusters", "/livez", "/readyz", "/metrics", "/openapi.json"] {
        assert_eq!(served.refused("GET", &format!("{path}?x=1"), "").await.0, 400, "{path}");
    }
    assert_eq!(served.refused("PUT", &node, SAID).await.0, 400);
    assert_eq!(served.refused("DELETE", &node, "").await.0, 400);
    assert_eq!(served.refused("PUT", "/clusters/muster?x=1", &record).await.0, 400);
    assert_eq!(served.call("GET", "/nodes", "").await.1, r#"{"nodes":[]}"#);
    assert_eq!(served.call("GET", "/clusters", "").await.1, r#"{"clusters":[]}"#);
}

#[actix_web::test]
async fn health_and_metrics_answer() {
    let served = served();
    assert_eq!(served.call("GET", "/livez", "").await.0, 200);
    let (status, body) = served.call("GET", "/readyz", "").await;
    assert!(status == 200 && body.contains(r#""ok":true"#), "{body}");
    served.call("PUT", &format!("/nodes/{A}"), SAID).await;
    served.call("PUT", &format!("/nodes/{A}"), SAID).await;
    let (_, text) = served.call("GET", "/metrics", "").await;
    for line in ["muster_registry_nodes 1", "muster_registry_registered_total 1", "muster_registry_renewed_total 1"] {
        assert!(text.lines().any(|other| other == line), "{line}: {text}");
    }
}
