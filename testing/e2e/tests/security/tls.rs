//! TLS and client certificates, for nodes, the registry, the command line and etcdctl. `openssl` makes the
//! certificates.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use muster_client::{Credentials, Source};
use muster_e2e::cli::{muster, muster_reading, run};
use muster_e2e::cluster::SOON;
use muster_e2e::etcd::etcdctl;
use muster_e2e::{Http, Plan, TestDir, eventually};

/// Makes `NAME.pem` and `NAME.key`. Without a signer, it is a CA.
fn certificate(dir: &Path, name: &str, signer: Option<&str>, ip: &str) {
    let mut args = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=test/CN={name} -keyout {name}.key \
         -out {name}.pem"
    );
    if let Some(ca) = signer {
        args +=
            &format!(" -CA {ca}.pem -CAkey {ca}.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{ip}");
    }
    let made = Command::new("openssl").args(args.split(' ')).current_dir(dir).output().expect("openssl is installed");
    assert!(made.status.success(), "{made:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn certificates_guard_nodes_and_registry_and_can_be_renewed() {
    let dir = TestDir::new("files");
    let file = |name: &str| dir.path().join(name).display().to_string();
    let ca = file("ca.pem");
    let cert = file("server.pem");
    let key = file("server.key");
    let tls = ["--tls-cert", &cert, "--tls-key", &key, "--tls-client-ca", &ca];
    let mut cluster = Plan::new(0).without_registry().registry_args(&tls).args(&tls).lay();
    let ip = cluster.ip.to_string();
    for (name, signer) in [
        ("ca", None),
        ("other", None),
        ("server", Some("ca")),
        ("root", Some("ca")),
        ("ann", Some("ca")),
        ("outsider", Some("other")),
    ] {
        certificate(dir.path(), name, signer, &ip);
    }
    let wrong_key =
        run("muster-node", &["--data-dir", &file("unused"), "--tls-cert", &cert, "--tls-key", &file("ann.key")], b"")
            .await
            .exits(1);
    assert!(wrong_key.err.contains("ann.key: the private key does not match"), "{}", wrong_key.err);

    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    cluster.registry.start().await;
    assert!(cluster.registry.process.has_logged("other users have access to --tls-key"));
    let registry = cluster.registry.url().replace("http:", "https:");
    for _ in 0..2 {
        let node = cluster.add(&["-ra", &registry, "--registry-ca", &ca, "--bootstrap-expect", "2"]);
        cluster.nodes[node].start().await;
    }
    let plain = cluster.endpoint(0);
    let url = cluster.endpoint(0).replace("http:", "https:");
    let by = async |user: &str, command: &[&str]| {
        let cert = file(&format!("{user}.pem"));
        let key = file(&format!("{user}.key"));
        let flags = ["-r", &registry, "--ca", &ca, "--cert", &cert, "--cert-key", &key];
        muster_reading(&[&flags, command].concat(), b"").await
    };
    eventually("a write over TLS", SOON, async || {
        (by("ann", &["put", "k", "v"]).await.status == Some(0)).then_some(())
    })
    .await;
    by("root", &["wait", "voters=2"]).await.exits(0);
    by("root", &["bench", "--duration", "200ms", "--keys", "10", "--connections", "2"]).await.exits(0);

    // Health checks need nothing. All other calls say what they lack.
    muster(&["status", "ready", &plain]).await.exits(0);
    muster(&["status", "ready", &cluster.registry.url()]).await.exits(0);
    assert!(muster(&["-e", &plain, "get", "k"]).await.exits(1).err.contains("needs TLS"));
    assert!(muster(&["-e", &url, "--ca", &ca, "get", "k"]).await.exits(1).err.contains("needs a client certificate"));
    assert!(muster(&["-e", &url, "--ca", &file("other.pem"), "get", "k"]).await.exits(5).err.contains("certificate"));
    by("outsider", &["-e", &url, "--timeout", "1s", "get", "k"]).await.exits(5);
    assert!(etcdctl(&plain, &["get", "k"]).await.exits(1).err.contains("needs TLS"));
    let ann = Credentials::default()
        .with_ca(Source::file(&ca))
        .with_identity(Source::file(file("ann.pem")), Source::file(file("ann.key")));
    let anonymous = Http::with(&Credentials::default().with_ca(Source::file(&ca)));
    let refused = anonymous.get(format!("{registry}/nodes")).expect(401).await.text();
    assert!(refused.contains("needs a client certificate"), "{refused}");
    let mut socket = std::net::TcpStream::connect(cluster.nodes[0].http()).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    socket.write_all(b"\x16\x03\x01\0\x05hello").unwrap();
    socket.read_to_end(&mut Vec::new()).unwrap();

    // Like a proxy, curl offers both versions of HTTP. It gets the one that gRPC needs, and every call works with it.
    let curl = |args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--cacert", &ca, "--cert", &file("ann.pem"), "--key", &file("ann.key")]);
        curl.args(["--max-time", "20", "--no-buffer", "--include"]).args(args).stdout(Stdio::piped()).spawn().unwrap()
    };
    let key_url = format!("{url}/kv/h2");
    let cases: [(&[&str], u16, &str); 7] = [
        (&["-XPUT", "-dvalue", &key_url], 201, "\"created\":true"),
        (&["-d", r#"{"key":"aDI="}"#, &format!("{url}/v3/kv/range")], 200, "dmFsdWU="),
        (&["--head", &key_url], 200, "content-length: 5"),
        (&[&format!("{url}/watch?key=h2&start_revision=2")], 200, "event: put"),
        (&["-d", r#"{"create_request":{"key":"aDI="}}"#, &format!("{url}/v3/watch")], 200, "\"created\":true"),
        (&["-HHost: evil.example", &key_url], 403, "add it to --allowed-hosts"),
        (&[&format!("{registry}/nodes")], 200, "\"n1\""),
    ];
    for (args, status, text) in cases {
        let mut process = curl(args);
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert_eq!(lines.next().unwrap().trim(), format!("HTTP/2 {status}"), "{args:?}");
        assert!(lines.any(|line| line.contains(text)), "{args:?}");
        process.kill().unwrap();
        process.wait().unwrap();
    }

    // The common name is the user, in both protocols.
    by("root", &["-e", &url, "user", "add", "root", "--no-password"]).await.exits(0);
    let etcd_by = async |user: &str, command: &[&str]| {
        let cert = file(&format!("{user}.pem"));
        let key = file(&format!("{user}.key"));
        etcdctl(&url, &[&["--cacert", &ca, "--cert", &cert, "--key", &key], command].concat()).await
    };
    assert!(etcd_by("root", &["member", "list"]).await.exits(0).out.contains(&url));
    assert_eq!(etcd_by("root", &["get", "k"]).await.exits(0).out, "k\nv\n");
    assert!(etcd_by("ann", &["get", "k"]).await.exits(1).err.contains("permission denied"));
    Http::with(&ann).get(format!("{url}/kv/k")).expect(403).await;

    // A corrupt file changes nothing. A new CA replaces the old one without a restart.
    fs::write(&cert, "half a file").unwrap();
    eventually("the node has noticed the corrupt file", SOON, async || {
        by("root", &["-e", &url, "--no-discovery", "status"]).await;
        cluster.nodes[0].process.has_logged("still using the previous content").then_some(())
    })
    .await;
    by("root", &["-e", &url, "get", "k"]).await.exits(0);
    let old = Http::with(&ann);
    for (name, signer) in [("ca", None), ("server", Some("ca")), ("root", Some("ca"))] {
        certificate(dir.path(), name, signer, &ip);
    }
    eventually("the new certificates work", SOON, async || {
        (by("root", &["get", "k"]).await.status == Some(0)).then_some(())
    })
    .await;
    eventually("the old certificate is refused", SOON, async || {
        old.get(format!("{url}/kv/k")).header("Connection", "close").send().await.err()
    })
    .await;
    // The nodes show their new certificate to a registry that has forgotten them.
    cluster.registry.process.kill();
    cluster.registry.wipe();
    cluster.registry.start().await;
    eventually("the nodes register again", SOON, async || {
        (by("root", &["get", "k"]).await.status == Some(0)).then_some(())
    })
    .await;
}
