//! Asks other nodes about themselves, for views of the whole cluster.
//!
//! The questions use the peer port, because a node has no credentials for the client ports. The answers are JSON, so a
//! later release may add fields.

use std::io;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use crate::model::ClusterVersion;
use crate::peers::rpc::{self, Request, RpcClient, RpcError};
use crate::peers::{ConnectError, PeerStream};
use crate::raft::{ClusterView, Replication};

/// The kind of the connections.
pub(crate) const INSPECT_STREAM: u8 = 20;

/// A node answers from memory, so it is in trouble if it takes longer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A question to a node. New variants go at the end.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Question {
    Ping,
    /// Its status, members, readiness and ring.
    View,
    /// The requests that it has served lately.
    Traffic,
}

/// The part of a node that knows the answers.
pub(crate) trait Respondent: Send + Sync {
    /// Returns JSON.
    fn answer(&self, question: Question) -> BoxFuture<'_, Option<String>>;
}

/// Asks and answers.
#[derive(Debug)]
pub(crate) struct Inspector {
    view: Arc<ClusterView>,
    calls: RpcClient<Question>,
    respondent: OnceLock<Weak<dyn Respondent>>,
}

impl Inspector {
    pub(crate) fn new(replication: &Replication) -> Self {
        let calls = RpcClient::new(replication.peers.clone(), INSPECT_STREAM, TIMEOUT / 4);
        Self { view: replication.view.clone(), calls, respondent: OnceLock::new() }
    }

    /// Begins to answer.
    pub(crate) fn answer_with(&self, respondent: Weak<dyn Respondent>) {
        self.respondent.get_or_init(|| respondent);
    }

    /// Asks any node, including this one. The error says why there is no answer, for people.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, id: Uuid, question: Question) -> Result<T, String> {
        let asked = async {
            if id == self.view.me() { Ok(self.answer(question).await) } else { self.ask_peer(id, question).await }
        };
        let answer =
            timeout(TIMEOUT, asked).await.map_err(|_| format!("no answer within {} s", TIMEOUT.as_secs()))??;
        serde_json::from_str(&answer.ok_or("it is starting or stopping")?).map_err(|error| error.to_string())
    }

    /// Whether a node is alive, but runs a release that knows no questions.
    pub(crate) fn is_too_old(&self, id: Uuid) -> bool {
        self.view
            .member_list()
            .members
            .get(&id)
            .is_some_and(|entry| entry.state.is_live() && entry.metadata.version < ClusterVersion::V3_8)
    }

    /// Serves a connection of a peer, until it ends.
    pub(crate) async fn serve(&self, stream: PeerStream) -> io::Result<()> {
        rpc::serve(stream.into_split(), |question| self.answer(question)).await
    }

    async fn ask_peer(&self, id: Uuid, question: Question) -> Result<Option<String>, String> {
        let member_list = self.view.member_list();
        let metadata = &member_list.members.get(&id).ok_or("its address is unknown")?.metadata;
        // A connection would admit the node, which only the leader may do.
        if metadata.cluster_id.is_none() {
            return Err("it is in no cluster yet".to_owned());
        }
        if metadata.version < ClusterVersion::V3_8 {
            return Err("it runs a release before 3.8".to_owned());
        }
        self.calls.send(id, question).await.map_err(|error| match error {
            RpcError::Unsent(ConnectError::Refused(_)) => "connection refused".to_owned(),
            RpcError::Unsent(why) => why.to_string(),
            error => error.to_string(),
        })
    }

    async fn answer(&self, question: Question) -> Option<String> {
        self.respondent.get()?.upgrade()?.answer(question).await
    }
}

impl Request for Question {
    type Response = Option<String>;

    fn ping() -> Self {
        Self::Ping
    }

    fn is_repeatable(&self) -> bool {
        true
    }
}
