//! The default read is safe, and a local read works in an outage.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a panic is the verdict of a test")]

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{select_all, try_join_all};
use muster_api::ErrorBody;
use muster_client::{Client, Consistency, Error};
use muster_e2e::cli::muster;
use muster_e2e::cluster::SOON;
use muster_e2e::{Cluster, Process, binaries, eventually};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_only_a_local_read_succeeds_and_the_others_say_so() {
    let mut cluster = Cluster::start(2).await;
    cluster.client().put("k", "v").await.unwrap();
    cluster.same_everywhere("k").await;
    cluster.nodes[1].kill();
    eventually("no leader", SOON, async || cluster.status(0).await.leader.is_none().then_some(())).await;

    // The harness would make these reads local.
    let http = muster_e2e::http::builder(&Default::default()).build().unwrap();
    let get = async |path: &str| http.get(cluster.nodes[0].url(&format!("{path}&timeout=50ms"))).send().await.unwrap();
    let advice = async |path: &str| {
        let response = get(path).await;
        assert_eq!(response.status(), 503, "{path}");
        serde_json::from_slice::<ErrorBody>(&response.bytes().await.unwrap()).unwrap().error.local_read_advice
    };
    for path in ["/kv/k?", "/kv?", "/history/k?", "/history?", "/watch?initial=true", "/watch?wait=10ms"] {
        assert!(advice(path).await.unwrap().contains("consistency=local"), "{path}");
        assert_eq!(get(&format!("{path}&consistency=local")).await.status(), 200, "{path}");
    }
    for path in ["/kv/k?revision=99", "/kv/k?max_staleness=1ms"] {
        assert_eq!(advice(path).await, None, "a local read of {path} fails too");
    }
    // Events need no quorum.
    assert_eq!(get("/watch?start_revision=1&wait=10ms").await.status(), 200);
    assert_eq!(get("/watch?key=k").await.status(), 200);
    let client = Client::builder().endpoint(cluster.endpoint(0)).timeout(Duration::from_millis(600)).build().unwrap();
    assert!(client.get("k").await.unwrap_err().to_string().contains("Consistency::Local"));
    assert_eq!(client.get("k").consistency(Consistency::Local).await.unwrap().unwrap().read.leader, None);
    let get = ["-e", &cluster.endpoint(0), "--timeout", "600ms", "get", "k"];
    let refused = muster(&get).await.exits(5).err;
    assert!(refused.contains("add --consistency local") && !refused.contains("Consistency::Local"), "{refused}");
    let local = muster(&[&get[..], &["--consistency", "local"]].concat()).await.exits(0);
    assert!(local.out == "v" && local.err.contains("may be stale"), "{}", local.err);
    for keys in ["k", "--prefix=k"] {
        let watch = ["-e", &cluster.endpoint(0), "watch", keys, "--initial", "--consistency", "local", "--", "false"];
        let said = muster(&watch).await.exits(1).err;
        assert!(said.contains("may be stale"), "{said}");
    }

    let (endpoint, dir) = (cluster.endpoint(0), cluster.directory("conf"));
    let args = ["-e", &endpoint, "--timeout", "600ms", "render", "app/", dir.to_str().unwrap(), "--watch"];
    let mut render = Process::new("render", binaries::program("muster"), args.map(str::to_owned));
    render.spawn();
    eventually("the cache warns", SOON, async || render.has_logged("is stale").then_some(())).await;
    assert!(!render.has_logged("Consistency::Local"), "{}", render.run_log());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "lowers a limit of its process"]
async fn locks_and_watches_leave_descriptors_for_renewals() {
    let cluster = Cluster::start(1).await;
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(64), ..limit }).unwrap();
    let client = cluster.client();
    let mut locks = Vec::new();
    for number in 0..90 {
        locks.push(client.lock(number.to_string()).ttl(Duration::from_secs(2)).await.unwrap());
    }
    let waiters = try_join_all((0..90).map(|number| client.lock(number.to_string()).into_future()));
    let mut watches = Vec::new();
    let watch_too_much = async {
        loop {
            match client.watch_key("k").await {
                Ok(watch) => watches.push(watch),
                Err(error) => assert!(matches!(&error, Error::Invalid(why) if why.contains("ulimit -n")), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        (_, lost, _) = select_all(locks.iter().map(|lock| lock.lost().boxed())) => panic!("lock {lost} was lost"),
        waited = waiters => panic!("{:?}", waited.err()),
        () = watch_too_much => {}
        () = tokio::time::sleep(Duration::from_secs(6)) => {}
    }
    setrlimit(Resource::Nofile, limit).unwrap();
}
