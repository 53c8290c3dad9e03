//! Transactions, leases, locks and watches on simulated nodes: the clients' [`Transport`], and the nodes' side of it.

use std::sync::Arc;
use std::time::Duration;

use muster_api::txn::Relation;
use muster_server::service::kv::Keyspace;
use muster_server::service::lock::{LockLease, LockName, LockRequest};
use muster_server::service::lock_limit::LockLimit;
use muster_sim_runtime::disk;
use muster_store::model::quota::Owner;
use muster_store::model::{
    Author, Compare, Field, Freshness, Keys, Lifetime, Origin, Page, PageQuery, Put, ReadError, Rejection, Step,
    StepResult, Txn, WriteError,
};
use muster_test_support::history::coordination::{
    ACCOUNTS, Change, Coordination, Invocation, LOCK, Message, Reply, TTL, Transport, WAIT,
};
use muster_test_support::history::impatient::LASTING;
use muster_test_support::history::operation::Micros;
use tokio::sync::mpsc;

use crate::client::{NoResponse, Worker};
use crate::service::{Request, TIMEOUT, found};

/// How often an idle watch reports its progress.
const PROGRESS: Duration = Duration::from_millis(200);
/// Messages that wait for a client, as in the buffer of a socket.
const BUFFER: usize = 64;

impl Transport for Worker {
    fn now(&self) -> Micros {
        self.recorder.now()
    }

    fn record<T>(&self, change: impl FnOnce(&mut Coordination) -> T) -> T {
        self.recorder.with(|record| change(&mut record.coordination))
    }

    async fn send(&self, node: usize, invocation: &Invocation) -> Reply {
        match self
            .nodes
            .send(node % self.nodes.count(), |response| Request::Coordinate(invocation.clone(), response))
            .await
        {
            Ok(reply) => reply,
            Err(NoResponse { why, may_apply: true }) => Reply::Unknown(why.to_owned()),
            Err(NoResponse { why, .. }) => Reply::Failed(why.to_owned()),
        }
    }

    async fn watch(&self, node: usize, prefix: &str, from: u64, mut emit: impl FnMut(Message) + Send) {
        let opened =
            self.nodes.send(node % self.nodes.count(), |response| Request::Watch(prefix.to_owned(), from, response));
        let Ok(mut messages) = opened.await else { return };
        while let Some(message) = messages.recv().await {
            emit(message);
        }
    }
}

/// Carries a request out.
pub(crate) async fn perform(keyspace: &Arc<Keyspace>, invocation: Invocation) -> Reply {
    match try_to_perform(keyspace, invocation).await {
        Ok(reply) => reply,
        Err(
            WriteError::Rejected(Rejection::NoLease(_)) | WriteError::Read(ReadError::Rejected(Rejection::NoLease(_))),
        ) => Reply::Gone,
        Err(error @ (WriteError::Unknown | WriteError::NoResults(..))) => Reply::Unknown(error.to_string()),
        Err(error) => Reply::Failed(error.to_string()),
    }
}

async fn try_to_perform(keyspace: &Arc<Keyspace>, invocation: Invocation) -> Result<Reply, WriteError> {
    let accounts = PageQuery::from(Keys::Prefix(ACCOUNTS.into()));
    let listed = |page: &Page| page.items.iter().map(|(key, versioned)| (text(key), found(versioned))).collect();
    Ok(match invocation {
        Invocation::Txn(expected, writes) => {
            let compare = |(key, revision): (String, u64)| Compare {
                keys: Keys::One(key.into()),
                relation: Relation::Equal,
                field: Field::Modify(revision),
            };
            let write = |(key, value): (String, Option<String>)| match value {
                Some(value) => Step::Put(Put::new(key, value)),
                None => Step::Delete(Keys::One(key.into())),
            };
            let then = [Step::Read(accounts.clone())].into_iter().chain(writes.into_iter().map(write)).collect();
            let txn = Txn {
                compares: expected.into_iter().map(compare).collect(),
                then,
                otherwise: vec![Step::Read(accounts)],
            };
            let done = keyspace.run_txn(Arc::new(txn), Origin::NODE, TIMEOUT).await?;
            let StepResult::Read(page) = &done.results[0] else { panic!("no listing in {done:?}") };
            Reply::Listed(done.path[0], done.revision, listed(page))
        }
        Invocation::ListAt(revision) => {
            let page = keyspace
                .list(PageQuery { revision: Some(revision), ..accounts }, Freshness::default(), TIMEOUT)
                .await?
                .data;
            Reply::Listed(true, page.revision, listed(&page))
        }
        Invocation::Compact(revision) => {
            keyspace.compact(revision, &Author::Node, TIMEOUT).await.map(|()| Reply::Done)?
        }
        Invocation::Grant => Reply::Granted(keyspace.grant_lease(None, TTL, Owner::Node, Origin::NODE, TIMEOUT).await?),
        Invocation::Attach(key, lease) => {
            let lifetime = lease.map_or(Lifetime::Ttl(TTL.as_millis() as u64), Lifetime::Lease);
            keyspace
                .write(Put { lifetime, ..Put::new(key, "") }.into(), Origin::NODE, TIMEOUT)
                .await
                .map(|_| Reply::Done)?
        }
        Invocation::Renew(lease) => keyspace.renew_lease(lease, TIMEOUT).await.map(|_| Reply::Done)?,
        Invocation::Lock => match keyspace.acquire_lock(&lock_request(LOCK, LockLease::New(TTL), Some(WAIT))).await? {
            Some(holder) => Reply::Locked(holder.token, holder.lease),
            None => Reply::Failed("the lock is taken".to_owned()),
        },
        Invocation::Unlock(token) => unlock(keyspace, LOCK, token).await?,
        Invocation::GrantLasting => {
            Reply::Granted(keyspace.grant_lease(None, LASTING, Owner::Node, Origin::NODE, TIMEOUT).await?)
        }
        Invocation::LockWithin(name, lease, time_limit) => {
            // Both APIs drop the future when their client hangs up.
            let request = lock_request(&name, LockLease::Given(lease), None);
            let locked = tokio::time::timeout(time_limit, keyspace.acquire_lock(&request)).await;
            locked.unwrap_or(Ok(None))?.map_or(Reply::GaveUp, |holder| Reply::Held(holder.token))
        }
        Invocation::Release(name, token) => unlock(keyspace, &name, token).await?,
    })
}

fn lock_request(name: &str, lease: LockLease, wait: Option<Duration>) -> LockRequest {
    LockRequest {
        name: LockName::new(&name.into()),
        author: Author::Node,
        owner: Owner::Node,
        lease,
        value: None,
        limit: LockLimit::EXCLUSIVE,
        wait,
        timeout: TIMEOUT,
    }
}

async fn unlock(keyspace: &Keyspace, name: &str, token: u64) -> Result<Reply, WriteError> {
    let released = keyspace.release_lock(&LockName::new(&name.into()), token, &Author::Node, TIMEOUT).await?;
    Ok(released.map_or(Reply::Gone, |_| Reply::Done))
}

/// Starts a watch, which ends when its client drops the receiver.
pub(crate) fn watch(keyspace: Arc<Keyspace>, prefix: String, from: u64) -> mpsc::Receiver<Message> {
    let (client, messages) = mpsc::channel(BUFFER);
    tokio::spawn(async move {
        let emit = async |message| !disk::is_lost() && client.send(message).await.is_ok();
        let follow = async {
            let mut watcher =
                keyspace.watch(Keys::Prefix(prefix.into()), Some(from), Freshness::default(), TIMEOUT).await?;
            while emit(Message::Completed(watcher.delivered_revision())).await {
                for event in tokio::time::timeout(PROGRESS, watcher.next_events()).await.unwrap_or(Ok(Vec::new()))? {
                    let value = event.current.as_ref().map(|current| text(&current.value));
                    let previous = event.previous.as_ref().map(found);
                    if !emit(Message::Event(Change {
                        revision: event.at.revision,
                        key: text(&event.key),
                        value,
                        previous,
                    }))
                    .await
                    {
                        return Ok(());
                    }
                }
            }
            Ok(())
        };
        if let Err(ReadError::Rejected(Rejection::Compacted { oldest })) = follow.await {
            emit(Message::Compacted(oldest)).await;
        }
    });
    messages
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
