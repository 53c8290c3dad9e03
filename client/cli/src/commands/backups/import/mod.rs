//! `muster import`. The modules `file`, `formats` and `json` import a file. The others import from a running etcd cluster:
//!
//! ```text
//! raise the revision ──> copy the keys at one revision ──> apply the events after it ──> compare both stores
//! ```
//!
//! The import uses etcd's API for both etcd and Muster, because only that API lets a client choose lease ids.

mod file;
mod formats;
mod json;
mod leases;
mod store;
mod writes;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use formats::ReadOptions;
use futures_util::FutureExt;
use leases::LeaseCopier;
use muster_client::{Credentials, Source};
use muster_common::settings::Text;
use muster_etcd_wire::messages::{
    DeleteRangeRequest, DeleteRangeResponse, Event, EventType, KeyValue, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use muster_etcd_wire::{Method, Stream};
use store::{MAX_OPERATIONS, RetryingClient};
use tokio::time::{Instant, timeout};
use writes::{WriteBuffer, WriteKind};

use crate::child::TerminationSignals;
use crate::connect::{self, ConnectOptions};
use crate::failure::{Failure, Status};
use crate::output::{self, Format};
use crate::survey::NODE_TIMEOUT;

/// In etcd's API, using this as both the key and the range end selects all keys.
const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
/// The number of keys to read per range request. If all values have etcd's maximum size, one page takes 750 MiB.
const PAGE_SIZE: i64 = 500;
/// How far above etcd's revision Muster's revision starts. The gap keeps Muster's revision above every revision that
/// etcd's clients have seen.
const REVISION_OFFSET: u64 = 1_000_000_000;
/// The watch reconnects after this long without an event, in case its etcd member is partitioned.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum interval between checks for leases that have ended in etcd.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Import keys from a file or from a running etcd cluster
///
/// Imported keys overwrite existing keys of the same name. A corrupt file is rejected before anything is written. Only
/// an export says when a key expires, so keys with a lease and Consul's locks are skipped in the other formats.
///
/// With --follow, it applies each change of etcd until you stop it. To switch over, stop etcd's clients, press ctrl-C,
/// wait for the exit status 0, and start the clients with Muster's addresses. Users are not copied; `muster restore`
/// reads them from a snapshot file of etcd. See docs/operations/from-etcd.md.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster import config.jsonl
  consul kv export app/ | muster import -
  muster import --from-etcd http://10.0.0.1:2379,http://10.0.0.2:2379 --follow")]
pub(crate) struct Import {
    /// The output of `muster export`, `muster list -o json`, `consul kv export` or `etcdctl get -w json`, or - for
    /// standard input. With --ring, it may also be a backup
    #[arg(required_unless_present = "from_etcd", conflicts_with_all = ["from_etcd", "follow", "replace"])]
    file: Option<PathBuf>,

    /// Import the keys into the ring, even if they were exported from /kv
    #[arg(long, conflicts_with = "from_etcd")]
    ring: bool,

    /// Read a bare field `value` as base64, as in the edited lines of an export of 4.3 or 5.0
    #[arg(long, conflicts_with = "from_etcd")]
    base64: bool,

    /// A client URL of etcd; repeatable
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    from_etcd: Vec<String>,

    /// After the copy, keep applying etcd's changes until ctrl-C or SIGTERM
    #[arg(long)]
    follow: bool,

    /// First delete all keys and leases in Muster. Without this flag, an import from etcd requires an empty cluster
    #[arg(long)]
    replace: bool,

    /// A user of etcd who may read all keys. Without a password here or in ETCDCTL_PASSWORD, the command asks for it
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    etcd_user: Option<Text>,

    /// CA certificates that verify etcd, in PEM
    #[arg(long, value_name = "FILE")]
    etcd_ca: Option<PathBuf>,

    /// A client certificate for etcd, in PEM
    #[arg(long, value_name = "FILE")]
    etcd_cert: Option<PathBuf>,

    /// The private key of --etcd-cert, in PEM
    #[arg(long, value_name = "FILE")]
    etcd_key: Option<PathBuf>,
}

/// The state of a running import from etcd.
struct EtcdImporter {
    etcd: RetryingClient,
    muster: RetryingClient,
    leases: LeaseCopier,
    writes: WriteBuffer,
}

/// A key and a hash of its contents, used to compare etcd with Muster without keeping values in memory.
#[derive(PartialEq, Eq)]
struct Fingerprint {
    key: Bytes,
    /// The hash of the key's value and lease.
    hash: u64,
}

impl Import {
    pub(crate) async fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        if let Some(path) = &self.file {
            let options = ReadOptions { to_ring: self.ring, is_base64: self.base64 };
            return file::import_file(&connect.build_client()?, path, options, format).await;
        }
        let mut credentials = Credentials::default();
        credentials.login =
            self.etcd_user.as_deref().map(|user| connect::parse_login(user, "ETCDCTL_PASSWORD")).transpose()?;
        credentials.identity = connect::pair_cert_and_key(&self.etcd_cert, &self.etcd_key)?;
        credentials.ca = self.etcd_ca.map(Source::File);
        if self.from_etcd.iter().any(|url| url.contains('@')) {
            return Err(Failure::new(Status::Usage, "a URL of etcd cannot contain a user; use --etcd-user"));
        }
        let mut etcd = RetryingClient::for_etcd(self.from_etcd, credentials);
        let client = connect.build_client()?;
        let cluster = client.admin().members().await?.cluster_id;
        // A call of etcd's API cannot name its cluster, so use only the addresses at which this cluster responds.
        let mut nodes = Vec::new();
        for url in client.endpoints() {
            let members = timeout(NODE_TIMEOUT, client.at(&url)?.admin().members()).await;
            if matches!(members, Ok(Ok(members)) if members.cluster_id == cluster) {
                nodes.push(url);
            }
        }
        if nodes.is_empty() {
            return Err(Failure::new(Status::Unavailable, "no node of the cluster responds; nothing was changed"));
        }
        let mut muster = RetryingClient::for_muster(nodes, connect.load_credentials()?);

        // Before changing anything, check that etcd and Muster are different clusters, and that Muster is empty unless
        // `--replace` is given.
        let source = fetch_key_count_and_revision(&mut etcd).await?;
        let target = fetch_key_count_and_revision(&mut muster).await?;
        if source.header.as_ref().map(|header| header.cluster_id)
            == target.header.as_ref().map(|header| header.cluster_id)
        {
            return Err(Failure::new(
                Status::Usage,
                "--from-etcd points to the target cluster itself; nothing was changed",
            ));
        }
        let old_leases = Vec::from_iter(leases::list_lease_ids(&mut muster).await?);
        if (target.count > 0 || !old_leases.is_empty()) && !self.replace {
            return Err(Failure::new(
                Status::Failed,
                "the Muster cluster already has keys or leases; nothing was changed. Use --replace to delete them",
            ));
        }

        // Raise Muster's revision above etcd's, and delete its old keys and leases.
        let start = header_revision(&source);
        client.admin().raise_revision(start as u64 + REVISION_OFFSET).await?;
        // Without the flag, a key that a client has written since the check above must stay.
        if self.replace {
            let everything = DeleteRangeRequest { key: ALL_KEYS, range_end: ALL_KEYS, prev_kv: false };
            muster.call::<DeleteRangeResponse>(Method::DeleteRange, &everything).await?;
        }

        let mut leases = LeaseCopier::new(etcd.clone(), muster.clone());
        leases.revoke(&old_leases).await?;

        // Copy the keys, apply later changes if `--follow` is given, and verify the result. Keep renewing the copied
        // leases meanwhile.
        let renewals = leases.clone().renew_until_failure();
        let mut copier = EtcdImporter { writes: WriteBuffer::new(muster.clone()), etcd, muster, leases };
        let copy = async {
            print_status(&format!(
                "copying {} at revision {start} of etcd",
                output::format_count(source.count as usize, "key", "keys")
            ));
            copier.copy_keys_at_revision(start).await?;
            let end = if self.follow { copier.apply_events_until_signal(start).await? } else { start };
            copier.verify_copy(end).await
        };
        tokio::select! {
            copied = copy => copied,
            failure = renewals => Err(failure),
        }
    }
}

impl EtcdImporter {
    async fn copy_keys_at_revision(&mut self, revision: i64) -> Result<(), Failure> {
        let keys = fetch_fingerprints_in_creation_order(
            &mut self.etcd,
            RangeRequest { keys_only: true, ..all_keys_request(revision) },
        )
        .await?;
        let get = |found: &Fingerprint| RangeRequest { key: found.key.clone(), revision, ..Default::default() }.into();
        for keys in keys.chunks(MAX_OPERATIONS) {
            let request = TxnRequest { success: keys.iter().map(get).collect(), ..Default::default() };
            let read: TxnResponse = self.etcd.call(Method::Txn, &request).await?;
            let ranges = read.responses.into_iter().filter_map(|response| response.response_range);
            self.apply_changes(ranges.flat_map(|range| range.kvs).map(|kv| (WriteKind::Create, kv)).collect()).await?;
        }
        Ok(())
    }

    /// Applies etcd's events until a signal arrives, and then catches up to the revision that etcd had at that moment.
    /// Returns the last applied revision.
    async fn apply_events_until_signal(&mut self, mut applied: i64) -> Result<i64, Failure> {
        let mut signals = TerminationSignals::install_handlers()?;
        let mut end = None;
        let mut watch = None::<Stream>;
        print_status("following etcd; to switch over, stop its clients and then press ctrl-C");
        let mut leases_checked = Instant::now();
        while end.is_none_or(|end| applied < end) {
            if leases_checked.elapsed() >= LEASE_CHECK_INTERVAL {
                self.leases.revoke_ended_leases().await?;
                leases_checked = Instant::now();
            }

            // Open the watch, or reopen it after a failure.
            let stream = match &mut watch {
                Some(stream) => stream,
                None => {
                    // Start the watch at the last applied revision rather than the next one. If etcd 3.5 has compacted
                    // at exactly the start revision, it silently omits that revision's deletes. Starting one revision
                    // earlier turns this case into an error.
                    let create = WatchCreateRequest {
                        key: ALL_KEYS,
                        range_end: ALL_KEYS,
                        start_revision: applied,
                        ..Default::default()
                    };
                    watch.insert(
                        self.etcd
                            .open_watch(&WatchRequest { create_request: Some(create), ..Default::default() })
                            .await?,
                    )
                }
            };

            // Wait for events. The first signal fixes the revision to stop at, and a second signal aborts.
            let response = tokio::select! {
                response = timeout(WATCH_IDLE_TIMEOUT, receive_event_batch(stream)) => response,
                signal = signals.recv() => match end.replace(header_revision(&fetch_key_count_and_revision(&mut self.etcd).await?)) {
                    None => continue,
                    Some(_) => {
                        let message = format!("stopped at revision {applied} of etcd; the copy is incomplete");
                        return Err(Failure::from_signal(signal, message));
                    }
                },
            };

            // Apply the new events. If the stream failed or went quiet, move on to the next etcd member.
            match response {
                Ok(Ok(Some(response))) if response.canceled => {
                    let why = if response.compact_revision > 0 {
                        "the next revision has been compacted"
                    } else {
                        &response.cancel_reason
                    };
                    return Err(Failure::new(
                        Status::Failed,
                        format!("etcd canceled the watch: {why}; rerun the import with --replace"),
                    ));
                }
                Ok(Ok(Some(response))) => {
                    let mut changes = Vec::from_iter(response.events.into_iter().filter_map(event_to_write));
                    changes.retain(|(_, kv)| kv.mod_revision > applied);
                    // Sort by key within each revision. The final verification lists both stores by create revision and
                    // then by key. A large etcd revision is split into several revisions in Muster, so the two lists
                    // match only if its keys are written in key order.
                    changes.sort_by_key(|(_, kv)| (kv.mod_revision, kv.key.clone()));
                    applied = changes.last().map_or(applied, |(_, kv)| kv.mod_revision);
                    self.apply_changes(changes).await?;
                }
                Ok(Ok(None) | Err(_)) | Err(_) => {
                    watch = None;
                    self.etcd.switch_to_next_address().await;
                }
            }
        }
        Ok(applied)
    }

    async fn apply_changes(&mut self, changes: Vec<(WriteKind, KeyValue)>) -> Result<(), Failure> {
        self.leases.copy_missing_leases(changes.iter().map(|(_, kv)| kv.lease)).await?;
        for (change, kv) in changes {
            self.writes.buffer_write(change, kv).await?;
        }
        self.writes.flush().await
    }

    /// Compares Muster with etcd at the revision `end`.
    async fn verify_copy(&mut self, end: i64) -> Result<(), Failure> {
        let (expected, found) = tokio::try_join!(
            fetch_fingerprints_in_creation_order(&mut self.etcd, all_keys_request(end)),
            fetch_fingerprints_in_creation_order(&mut self.muster, all_keys_request(0))
        )?;
        let same = expected.iter().zip(&found).take_while(|(expected, found)| expected == found).count();
        if let Some(first) = expected.get(same).or(found.get(same)) {
            return Err(copy_mismatch_failure(&format!("the key {}", first.key.escape_ascii())));
        }
        let differing_lease = self.leases.reconcile().await?;
        output::print_line(&format!(
            "Muster has the {} that etcd had at revision {end}",
            output::format_count(same, "key", "keys")
        ))?;
        let latest = header_revision(&fetch_key_count_and_revision(&mut self.etcd).await?);
        if latest > end {
            let why = format!(
                "etcd has advanced to revision {latest}: a client is still writing, or a lease has ended. Muster lacks \
                 those changes"
            );
            return Err(Failure::new(Status::ConditionNotMet, why));
        }
        differing_lease.map_or(Ok(()), |id| Err(copy_mismatch_failure(&format!("the lease {id:x}"))))
    }
}

fn copy_mismatch_failure(place: &str) -> Failure {
    Failure::new(
        Status::Failed,
        format!("the copy differs from etcd at {place}; has another client written to Muster?"),
    )
}

fn event_to_write(event: Event) -> Option<(WriteKind, KeyValue)> {
    let kv = event.kv?;
    let change = match event.kind {
        EventType::PUT if kv.version == 1 => WriteKind::Create,
        EventType::PUT => WriteKind::Update,
        _ => WriteKind::Delete,
    };
    Some((change, kv))
}

/// Waits for a response and merges any others that have already arrived, so that many revisions share one fsync.
async fn receive_event_batch(stream: &mut Stream) -> Result<Option<WatchResponse>, muster_etcd_wire::Status> {
    let Some(mut merged) = stream.next::<WatchResponse>().await? else { return Ok(None) };
    while !merged.canceled
        && merged.events.len() < PAGE_SIZE as usize
        && let Some(arrived) = stream.next::<WatchResponse>().now_or_never()
    {
        // The stream has ended. Dropping the merged events is safe, because the next watch delivers them again.
        let Some(response) = arrived? else { return Ok(None) };
        merged.events.extend(response.events);
        merged = WatchResponse { events: merged.events, ..response };
    }
    Ok(Some(merged))
}

/// Builds a range request for all keys at `revision`. Revision 0 means the latest.
fn all_keys_request(revision: i64) -> RangeRequest {
    RangeRequest { key: ALL_KEYS, range_end: ALL_KEYS, revision, ..Default::default() }
}

/// Requests a store's number of keys. The response's header also has the store's current revision.
async fn fetch_key_count_and_revision(store: &mut RetryingClient) -> Result<RangeResponse, Failure> {
    store.call(Method::Range, &RangeRequest { count_only: true, ..all_keys_request(0) }).await
}

fn header_revision(response: &RangeResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// Reads a range page by page, and returns its keys' fingerprints, sorted by create revision and then by key.
async fn fetch_fingerprints_in_creation_order(
    store: &mut RetryingClient,
    range: RangeRequest,
) -> Result<Vec<Fingerprint>, Failure> {
    let mut request = RangeRequest { limit: PAGE_SIZE, ..range };
    let mut found = Vec::new();
    loop {
        let page: RangeResponse = store.call(Method::Range, &request).await?;
        found.extend(page.kvs.iter().map(|kv| (kv.create_revision, compute_fingerprint(kv))));
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key, &[0][..]].concat().into(),
            _ => break,
        }
    }
    found.sort_by_key(|(create_revision, _)| *create_revision);
    Ok(found.into_iter().map(|(_, fingerprint)| fingerprint).collect())
}

fn compute_fingerprint(kv: &KeyValue) -> Fingerprint {
    let mut hasher = DefaultHasher::new();
    (&kv.value, kv.lease).hash(&mut hasher);
    // Copy the key so that it does not keep the whole page alive.
    Fingerprint { key: Bytes::copy_from_slice(&kv.key), hash: hasher.finish() }
}

fn print_status(text: &str) {
    output::print_to_stderr(&format!("muster: {text}"));
}
