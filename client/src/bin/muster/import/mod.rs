//! `muster import`
//!
//! ```text
//! raise the revision ──> copy the keys at one revision ──> apply the events after it ──> compare both stores
//! ```
//!
//! It uses etcd's API on both sides, because only that API lets it choose the ids of leases.

mod leases;
mod store;

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use muster_client::api::key::MAX_STORED_KEY;
use muster_client::http::Credentials;
use muster_etcd::messages::{
    DeleteRangeRequest, DeleteRangeResponse, EventType, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use muster_etcd::{Method, Stream};
use tokio::time::timeout;

use crate::child::Signals;
use crate::connect::{self, Connect};
use crate::failure::{Failure, Status};
use crate::output;
use leases::Leases;
use store::Store;

/// As a key and as the end of a range, it means all keys.
const ALL: Bytes = Bytes::from_static(&[0]);
/// Keys in a page. With the largest values, that is 750 MiB.
const PAGE: i64 = 500;
/// A transaction has up to 128 operations, and up to 1 MiB unless one operation is longer.
const OPERATIONS: usize = 128;
const BYTES: usize = 1 << 20;
/// Muster's revision starts a billion above etcd's. So it stays above every revision that etcd's clients have seen.
const AHEAD: u64 = 1_000_000_000;
/// After 10 s without an event, the watch starts anew. Its member may be cut off.
const SILENCE: Duration = Duration::from_secs(10);

/// Copy the keys and leases of a running etcd cluster
///
/// With --follow, it then applies each change until you stop it. To switch over, stop etcd's clients, press ctrl-C, wait
/// for the exit status 0, and start the clients with Muster's addresses. Users are not copied; `muster restore` reads
/// them from a snapshot file of etcd. See docs/etcd.md.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster import --from-etcd http://10.0.0.1:2379,http://10.0.0.2:2379 --follow")]
pub(crate) struct Import {
    /// A client URL of etcd; repeatable
    #[arg(long, value_name = "URL", required = true, value_delimiter = ',')]
    from_etcd: Vec<String>,

    /// Keep up with etcd until ctrl-C or SIGTERM
    #[arg(long)]
    follow: bool,

    /// Delete all keys that Muster has. Without this flag, it must have none
    #[arg(long)]
    replace: bool,

    /// A user of etcd who may read all keys. Without a password here or in ETCDCTL_PASSWORD, the command asks for it
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    etcd_user: Option<String>,

    /// The authorities that may sign etcd's certificates, in PEM
    #[arg(long, value_name = "FILE")]
    etcd_ca: Option<PathBuf>,

    /// A client certificate for etcd, in PEM
    #[arg(long, value_name = "FILE")]
    etcd_cert: Option<PathBuf>,

    /// The private key of --etcd-cert, in PEM
    #[arg(long, value_name = "FILE")]
    etcd_key: Option<PathBuf>,
}

/// An import under way.
struct Copier {
    etcd: Store,
    muster: Store,
    leases: Leases,
    /// Operations for the next transaction, their keys, and their bytes.
    batch: (Vec<RequestOp>, HashSet<Bytes>, usize),
}

impl Import {
    pub(crate) async fn run(self, connect: &Connect) -> Result<(), Failure> {
        let login = self.etcd_user.as_deref().map(|user| connect::login(user, "ETCDCTL_PASSWORD")).transpose()?;
        let identity = connect::identity(&self.etcd_cert, &self.etcd_key)?;
        let mut etcd =
            Store::etcd(self.from_etcd, Credentials { ca: self.etcd_ca, identity, login, registry_token: None });
        let client = connect.client()?;
        client.members().await?;
        let mut muster = Store::muster(client.endpoints(), connect.credentials()?);

        let (source, target) = (glance(&mut etcd).await?, glance(&mut muster).await?);
        if source.header.as_ref().map(|header| header.cluster_id)
            == target.header.as_ref().map(|header| header.cluster_id)
        {
            return Err(Failure::new(Status::Usage, "--from-etcd names this cluster itself; nothing was changed"));
        }
        if target.count > 0 && !self.replace {
            return Err(Failure::new(
                Status::Failed,
                "Muster has keys already; nothing was changed. --replace deletes them",
            ));
        }
        let start = revision(&source);
        client.raise_revision(start as u64 + AHEAD).await?;
        let everything = DeleteRangeRequest { key: ALL, range_end: ALL, prev_kv: false };
        muster.call::<DeleteRangeResponse>(Method::DeleteRange, &everything).await?;

        let leases = Leases::default();
        let renewals = leases.clone().renew(etcd.clone(), muster.clone());
        let mut copier = Copier { etcd, muster, leases, batch: Default::default() };
        let copy = async {
            say(&format!(
                "copying {} at revision {start} of etcd",
                output::count(source.count as usize, "key", "keys")
            ));
            copier.copy(start).await?;
            let end = if self.follow { copier.follow(start).await? } else { start };
            copier.finish(end).await
        };
        tokio::select! {
            copied = copy => copied,
            failure = renewals => Err(failure),
        }
    }
}

impl Copier {
    async fn copy(&mut self, revision: i64) -> Result<(), Failure> {
        let (mut from, mut leased) = (Some(ALL), Vec::new());
        while let Some(page) = page(&mut self.etcd, &mut from, revision).await? {
            for kv in page {
                if kv.lease == 0 {
                    self.write(EventType::PUT, kv).await?;
                } else {
                    // Copied, because they are slices of the whole page.
                    leased.push(KeyValue { key: kv.key.to_vec().into(), value: kv.value.to_vec().into(), ..kv });
                }
            }
        }
        // The oldest key holds a lock or wins an election, so these keys keep their order.
        leased.sort_by_key(|kv| kv.create_revision);
        for kv in leased {
            self.write(EventType::PUT, kv).await?;
        }
        self.flush().await
    }

    /// Applies events until a signal, and then up to the revision that etcd has at that moment. Returns the last revision.
    async fn follow(&mut self, mut applied: i64) -> Result<i64, Failure> {
        let (mut signals, mut end, mut watch) = (Signals::catch()?, None, None::<Stream>);
        say("following etcd; to switch over, stop its clients and then press ctrl-C");
        while end.is_none_or(|end| applied < end) {
            let stream = match &mut watch {
                Some(stream) => stream,
                None => {
                    // From the applied revision itself: after a compaction at the next one, etcd 3.5 would omit its deletes.
                    let create =
                        WatchCreateRequest { key: ALL, range_end: ALL, start_revision: applied, ..Default::default() };
                    watch.insert(
                        self.etcd.watch(&WatchRequest { create_request: Some(create), ..Default::default() }).await?,
                    )
                }
            };
            let response = tokio::select! {
                response = timeout(SILENCE, stream.next::<WatchResponse>()) => response,
                signal = signals.next() => match end.replace(revision(&glance(&mut self.etcd).await?)) {
                    None => continue,
                    Some(_) => return Err(Failure::of_signal(signal, format!("stopped at revision {applied} of etcd; the copy is incomplete"))),
                },
            };
            match response {
                Ok(Ok(Some(response))) if response.canceled => {
                    let why = if response.compact_revision > 0 {
                        "it has compacted the next revision"
                    } else {
                        &response.cancel_reason
                    };
                    return Err(Failure::new(
                        Status::Failed,
                        format!("etcd has ended the watch: {why}; begin again with --replace"),
                    ));
                }
                Ok(Ok(Some(response))) => {
                    let (events, before) =
                        (response.events.into_iter().filter_map(|event| Some((event.kind, event.kv?))), applied);
                    for (kind, kv) in events.filter(|(_, kv)| kv.mod_revision > before) {
                        applied = kv.mod_revision;
                        self.write(kind, kv).await?;
                    }
                    self.flush().await?;
                }
                Ok(Ok(None) | Err(_)) | Err(_) => {
                    watch = None;
                    self.etcd.reconnect().await;
                }
            }
        }
        Ok(applied)
    }

    async fn write(&mut self, kind: i32, KeyValue { key, value, lease, .. }: KeyValue) -> Result<(), Failure> {
        if key.len() > MAX_STORED_KEY {
            return Err(Failure::new(
                Status::Failed,
                format!("the key {}... is longer than {MAX_STORED_KEY} bytes", key[..60].escape_ascii()),
            ));
        }
        let ((operations, keys, bytes), size) = (&self.batch, key.len() + value.len());
        // A key with a lease gets a revision of its own, which keeps the order of waiters.
        if operations.len() == OPERATIONS || keys.contains(&key) || bytes + size > BYTES || lease != 0 {
            self.flush().await?;
        }
        self.leases.copy(lease, &mut self.etcd, &mut self.muster).await?;
        self.batch.1.insert(key.clone());
        self.batch.2 += size;
        self.batch.0.push(match kind {
            EventType::PUT => PutRequest { key, value, lease, ..Default::default() }.into(),
            _ => DeleteRangeRequest { key, ..Default::default() }.into(),
        });
        if lease == 0 { Ok(()) } else { self.flush().await }
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        let (success, ..) = std::mem::take(&mut self.batch);
        if !success.is_empty() {
            self.muster.call::<TxnResponse>(Method::Txn, &TxnRequest { success, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Compares Muster with etcd at the revision `end`.
    async fn finish(&mut self, end: i64) -> Result<(), Failure> {
        self.leases.copy_all(&mut self.etcd, &mut self.muster).await?;
        let (expected, found) = tokio::try_join!(digest(&mut self.etcd, end), digest(&mut self.muster, 0))?;
        if expected != found {
            let why = format!(
                "the copy differs from etcd, with {} keys instead of {}; has another client written to Muster?",
                found.0, expected.0
            );
            return Err(Failure::new(Status::Failed, why));
        }
        self.leases.renew_all(&mut self.muster).await?;
        output::line(&format!(
            "Muster has the {} that etcd had at revision {end}",
            output::count(found.0, "key", "keys")
        ))?;
        match revision(&glance(&mut self.etcd).await?) {
            latest if latest > end => Err(Failure::new(
                Status::ConditionNotMet,
                format!(
                    "etcd has advanced to revision {latest}: a client is still writing, or a lease has ended. Muster lacks those changes"
                ),
            )),
            _ => Ok(()),
        }
    }
}

/// The revision of a store, and the number of its keys.
async fn glance(store: &mut Store) -> Result<RangeResponse, Failure> {
    store.call(Method::Range, &RangeRequest { key: ALL, range_end: ALL, count_only: true, ..Default::default() }).await
}

fn revision(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// Reads the page that starts at `from`. `None` after the last page.
async fn page(store: &mut Store, from: &mut Option<Bytes>, revision: i64) -> Result<Option<Vec<KeyValue>>, Failure> {
    let Some(key) = from.take() else { return Ok(None) };
    let page: RangeResponse = store
        .call(Method::Range, &RangeRequest { key, range_end: ALL, revision, limit: PAGE, ..Default::default() })
        .await?;
    *from = page.kvs.last().filter(|_| page.more).map(|last| [&last.key, &[0][..]].concat().into());
    Ok(Some(page.kvs))
}

/// The number of keys, and a hash of them with their values and leases.
async fn digest(store: &mut Store, revision: i64) -> Result<(usize, u64), Failure> {
    let (mut from, mut count, mut hasher) = (Some(ALL), 0, DefaultHasher::new());
    while let Some(page) = page(store, &mut from, revision).await? {
        count += page.len();
        page.iter().for_each(|kv| (&kv.key, &kv.value, kv.lease).hash(&mut hasher));
    }
    Ok((count, hasher.finish()))
}

fn say(text: &str) {
    let _ = writeln!(io::stderr(), "muster: {text}");
}
