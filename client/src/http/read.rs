//! Reads of one key, and how fresh a read must be.

use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;
use reqwest::StatusCode;
use reqwest::header::CONTENT_TYPE;
use uuid::Uuid;

use super::client::Client;
use super::error::Error;
use super::routes::Aim;
use super::target::Target;
use super::transport::{Answer, Request};
use super::write::Call;
use crate::api::cluster::Revision;
use crate::api::kv::PauseRetention;
use crate::api::lease::LeaseId;
use crate::api::quantity::Span;
use crate::api::time::Time;
use crate::api::watch::History;
use crate::api::{Key, header};

/// A key's value and its revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Key,
    /// The value; empty in a listing without values.
    pub value: Bytes,
    /// The content type of the value.
    pub content_type: Option<String>,
    /// The revision that created the key.
    pub create_revision: u64,
    /// The revision that last wrote it. [`Put::if_revision`](super::Put::if_revision) compares it.
    pub modify_revision: u64,
    /// The number of writes since the key was created, from 1.
    pub version: u64,
    /// The lease with which the key ends.
    pub lease: Option<LeaseId>,
    /// Where it was read, and how fresh it is.
    pub read: ReadInfo,
}

/// Where something was read, and how fresh it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadInfo {
    /// The node that answered.
    pub node: Option<Uuid>,
    /// The revision that the node had applied.
    pub revision: u64,
    /// The upper bound of how stale it is; `None` if the node has no proof.
    pub staleness: Option<Duration>,
}

impl ReadInfo {
    pub(super) fn of(answer: &Answer) -> Self {
        Self {
            node: answer.id(header::NODE),
            revision: answer.number(header::REVISION).unwrap_or_default(),
            staleness: answer.number(header::STALENESS_MS).map(Duration::from_millis),
        }
    }
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Freshness {
    pub(super) linearizable: bool,
    pub(super) max_staleness: Option<Duration>,
    pub(super) min_revision: Option<u64>,
}

impl Freshness {
    /// Adds the query parameters. A local read also asks for the revision that the client has seen.
    pub(super) fn query(self, target: Target, client: &Client) -> Target {
        let session = client.shared.settings.read_your_writes && !self.linearizable;
        let seen = if session { client.revision() } else { 0 };
        let least = self.min_revision.unwrap_or(0).max(seen);
        target
            .query_if("consistency", self.linearizable.then_some("linearizable"))
            .query_if("max_staleness", self.max_staleness.map(Span))
            .query_if("min_revision", (least > 0).then_some(least))
    }

    /// Linearizable reads go to the leader, because other nodes have to ask it.
    pub(super) fn aim(self) -> Aim {
        if self.linearizable { Aim::Leader } else { Aim::Any }
    }
}

/// Options that every read has.
macro_rules! read_options {
    ($type:ident) => {
        impl $type {
            /// Has a majority confirm that there is no newer state.
            pub fn linearizable(mut self) -> Self {
                self.freshness.linearizable = true;
                self
            }

            /// Limits how stale the data may be. A node that cannot prove it asks the majority.
            pub fn max_staleness(mut self, age: Duration) -> Self {
                self.freshness.max_staleness = Some(age);
                self
            }

            /// Reads the state as of this revision. Fails with [`Error::Compacted`] if the history no longer has it.
            pub fn revision(mut self, revision: u64) -> Self {
                self.revision = Some(revision);
                self
            }

            /// Sets how long the call may take with all its attempts; in a listing, each page.
            pub fn timeout(mut self, timeout: Duration) -> Self {
                self.timeout = Some(timeout);
                self
            }
        }
    };
}

pub(super) use read_options;

read_options!(Get);

/// A read of a key; await it. The result is `None` if the key is absent. See [`Client::get`].
#[derive(Debug, Clone)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Get {
    client: Client,
    key: Result<Key, Error>,
    revision: Option<u64>,
    freshness: Freshness,
    timeout: Option<Duration>,
}

impl Client {
    /// Reads a key. Any node answers from its own copy, which includes everything that this client has written or seen.
    pub fn get(&self, key: impl Into<Key>) -> Get {
        let key = Key::new(key).map_err(Error::from);
        Get { client: self.clone(), key, revision: None, freshness: Freshness::default(), timeout: None }
    }

    /// Returns a page of the changes of a key, newest first, up to `revision` or the latest. For the next page, pass
    /// [`History::next`].
    pub async fn history(&self, key: impl Into<Key>, revision: Option<u64>) -> Result<History, Error> {
        let target = Target::new(format!("/history/{}", Key::new(key)?.to_path())).query_if("revision", revision);
        self.read(Freshness::default().query(target, self), Aim::Any).await?.into_json()
    }

    /// Returns the last revision before a time, or else the latest one. Fails with `BadRequest` if the time is ambiguous,
    /// in the future or before the history.
    pub async fn revision_at(&self, time: Option<Time>) -> Result<u64, Error> {
        let answer = self.read(Target::new("/revision").query_if("time", time), Aim::Leader).await?;
        answer.into_json().map(|Revision { revision }| revision)
    }

    /// Lets the history grow for the next hour, up to four times its size. The client must be allowed to read and
    /// write the keys with this prefix.
    pub async fn pause_retention(&self, prefix: impl Into<Key>) -> Result<(), Error> {
        self.change("/retention/pause".to_owned(), &PauseRetention { prefix: prefix.into() }).await
    }

    /// Sends a read that may wait for a leader or a revision.
    pub(super) async fn read(&self, target: Target, aim: Aim) -> Result<Answer, Error> {
        self.call(&Request { waits: true, ..Request::get(target.into_string()) }, aim, None).await
    }
}

impl Get {
    /// Waits until the answering node has applied this revision.
    pub fn min_revision(mut self, revision: u64) -> Self {
        self.freshness.min_revision = Some(revision);
        self
    }

    async fn send(self) -> Result<Option<Entry>, Error> {
        let key = self.key?;
        let target = Target::new(format!("/kv/{}", key.to_path())).query_if("revision", self.revision);
        let target = self.freshness.query(target, &self.client);
        let request = Request { waits: true, ..Request::get(target.into_string()) };
        let answer = self.client.call(&request, self.freshness.aim(), self.timeout).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let (Some(modified), Some(created)) = (answer.etag(), answer.number(header::CREATE_REVISION)) else {
            return Err(answer.garbled(false, "a value without its revisions".to_owned()));
        };
        Ok(Some(Entry {
            key,
            content_type: answer.text(CONTENT_TYPE.as_str()).map(str::to_owned),
            create_revision: created,
            modify_revision: modified,
            version: answer.number(header::KEY_VERSION).unwrap_or_default(),
            lease: answer.text(header::LEASE).and_then(|id| id.parse().ok()),
            read: ReadInfo::of(&answer),
            value: answer.body,
        }))
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<Entry>, Error>;
    type IntoFuture = Call<Option<Entry>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(session: bool) -> Client {
        let client = Client::builder().endpoint("127.0.0.1:1").read_your_writes(session).build().unwrap();
        client.saw(Some(7));
        client.saw(Some(5));
        client
    }

    fn target(client: &Client, freshness: Freshness) -> String {
        freshness.query(Target::new("/"), client).into_string()
    }

    #[test]
    fn a_local_read_asks_for_what_was_seen_before() {
        let local = Freshness::default();
        assert_eq!(target(&client(true), local), "/?min_revision=7");
        assert_eq!(target(&client(true).clone(), Freshness { min_revision: Some(9), ..local }), "/?min_revision=9");
        assert_eq!(target(&client(false), local), "/");
    }

    #[test]
    fn a_linearizable_read_needs_no_revision() {
        let freshness = Freshness { linearizable: true, ..Freshness::default() };
        assert_eq!(target(&client(true), freshness), "/?consistency=linearizable");
        assert_eq!(freshness.aim(), Aim::Leader);
    }
}
