//! Every way into the client refuses a tie, and keeps a login from a stranger.

use futures_util::future::BoxFuture;
use muster_client::api::users::Change;
use muster_client::{Client, Credentials, Error, Login, Retry};
use muster_test_support::stand_in::{Action, StandIn, answer, id, value};

use crate::builder;

type Entry = (&'static str, fn(&Client) -> BoxFuture<'_, Result<(), Error>>);

const DATA_CALLS: [Entry; 7] = [
    ("get", |client| Box::pin(async { client.get("k").await.map(drop) })),
    ("put", |client| Box::pin(async { client.put("k", "v").await.map(drop) })),
    ("ring", |client| Box::pin(async { client.ring().put("k", "v").await.map(drop) })),
    ("watch", |client| Box::pin(async { client.watch_key("k").await.map(drop) })),
    ("members", |client| Box::pin(async { client.admin().members().await.map(drop) })),
    ("login", |client| Box::pin(async { client.login(None).await.map(drop) })),
    ("forward", |client| Box::pin(async { client.forward("GET", "/kv/k", Vec::new(), "".into()).await.map(drop) })),
];

const PROBES: [Entry; 2] = [
    ("resolve", |client| Box::pin(client.resolve(None))),
    ("readiness", |client| Box::pin(async { client.admin().readiness().await.map(drop) })),
];

/// The calls that have a password or a token even if the client has no login.
const CALLS_WITH_CREDENTIALS: [Entry; 4] = [
    ("passwd", |client| Box::pin(client.change_password("old", "new"))),
    ("add user", |client| {
        let change = Change::AddUser { user: "ann".into(), password: Some("secret".into()) };
        Box::pin(async move { client.admin().change_users(&change).await })
    }),
    ("forwarded header", |client| {
        let headers = vec![("authorization".to_owned(), b"Bearer t".to_vec())];
        Box::pin(async { client.forward("GET", "/kv/k", headers, "".into()).await.map(drop) })
    }),
    ("gateway", |client| {
        Box::pin(async { client.forward("POST", "/v3/auth/authenticate", Vec::new(), "{}".into()).await.map(drop) })
    }),
];

async fn node_of_cluster(cluster: u128) -> StandIn {
    let headers = vec![("Muster-Node", id(cluster)), ("Muster-Cluster", id(cluster))];
    StandIn::start(move |_| Action::Answer(200, headers.clone(), "{}".to_owned())).await
}

#[tokio::test]
async fn every_entry_refuses_a_tie() {
    let nodes = [node_of_cluster(1).await, node_of_cluster(2).await];
    for (name, call) in DATA_CALLS.iter().chain(&PROBES).chain(&CALLS_WITH_CREDENTIALS) {
        let client = builder().endpoints(nodes.iter().map(|node| &node.address)).build().unwrap();
        let error = call(&client).await.unwrap_err();
        assert!(error.to_string().contains("unrelated clusters") && error.retry() == Retry::Never, "{name}: {error}");
    }
    assert!(nodes.iter().flat_map(StandIn::all).all(|request| request.path() == "/livez"));
}

#[tokio::test]
async fn no_entry_sends_credentials_to_a_stranger() {
    let (stranger, member) = (node_of_cluster(1).await, StandIn::start(|_| value("v", 3)).await);
    let members = format!(r#"{{"members":[{{"http":"{}"}}]}}"#, member.address);
    let given = StandIn::start(move |_| answer(200, 1, &members)).await;
    let client = builder().endpoint(&given.address).build().unwrap();
    let at_stranger = client.at(&stranger.address).unwrap();
    for (name, call) in CALLS_WITH_CREDENTIALS {
        assert!(call(&at_stranger).await.unwrap_err().is_login_withheld(), "{name}");
    }
    client.set_token("t").unwrap();
    for (name, call) in DATA_CALLS {
        let error = call(&at_stranger).await.unwrap_err();
        assert!(error.is_login_withheld() && error.retry() == Retry::Never, "{name}: {error}");
    }
    assert!(stranger.all().is_empty());
    let _: Result<_, _> = at_stranger.admin().liveness().await;
    assert!(matches!(&stranger.all()[..], [probe] if probe.header("authorization").is_none()));

    // A new client finds out by itself that an address is a member's.
    let credentials = Credentials::default().with_login(Login::Token("t".into()));
    let client = builder().endpoint(&given.address).credentials(credentials).build().unwrap();
    client.at(&member.address).unwrap().get("k").await.unwrap();
    assert_eq!(member.kv()[0].header("authorization"), Some("Bearer t"));
}

#[tokio::test]
async fn a_password_in_a_body_waits_for_the_question_about_tls() {
    let node = StandIn::start(|_| muster_test_support::stand_in::error(401, "unauthenticated", "null")).await;
    let client = builder().endpoint(&node.address).build().unwrap();
    for (_, call) in CALLS_WITH_CREDENTIALS {
        let _: Result<_, _> = call(&client).await;
    }
    assert_eq!(Vec::from_iter(node.all().iter().map(|request| request.target.clone())), ["/version"; 4]);
}
