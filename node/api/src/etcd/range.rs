//! `Range` and `RangeStream`, also as steps of a transaction.
//!
//! Keys are filtered by revision, then sorted, then limited. `count` covers the whole range.
//!
//! A large response in key order is streamed in pieces, so that only one piece is in memory at a time. gRPC sends the
//! length first, so the range is scanned twice at the same revision: once to measure it without reading large values,
//! and once to send it. The response pins that revision and reserves memory for one piece up front. Once it has
//! started, neither a compaction nor other clients' memory use can abort it.
//!
//! Encoding a piece takes longer than reading it. The scan's thread does both, so that the connection's thread stays free.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future, stream};
use muster_etcd_wire::messages::{
    DeleteRangeRequest, DeleteRangeResponse, KeyValue, RangeRequest, RangeResponse, RangeStreamResponse, SortOrder,
    SortTarget,
};
use muster_etcd_wire::{Code, Status};
use muster_server::service::etcd::parse_key_range;
use muster_store::model::kv::keys::Span;
use muster_store::model::{Freshness, Keys, ReadError, Versioned};
use muster_store::state::{HistoryGuard, KeyRow, Reader, RevisionView};
use parking_lot::Mutex;
use prost::Message;

use super::error::to_status;
use super::{Call, Messages, Reply};

/// A range response larger than this many bytes is streamed in pieces of this size.
const PIECE_BYTES: usize = 2 << 20;
/// The memory limit for a sorted range, or for all results of a transaction.
pub(super) const MAX_BUFFERED_BYTES: usize = 64 << 20;
/// The number of recent range counts that [`KeyCountCache`] caches.
const MAX_CACHED_COUNTS: usize = 64;

/// Encodes one piece of a large response from its keys, and from whether it is the last piece.
type PieceEncoder = Arc<dyn Fn(Vec<KeyValue>, bool) -> Bytes + Send + Sync>;

/// A validated range request.
#[derive(Debug, Clone)]
pub(super) struct RangeQuery {
    pub(super) keys: Keys,
    request: RangeRequest,
}

/// The number and size of the keys that did not fit into the first piece of a response.
#[derive(Debug, Clone, Default)]
struct RemainingKeys {
    keys: usize,
    /// The total protobuf size of those keys and their values, in bytes.
    bytes: usize,
    /// The last key of the first piece.
    after: Option<Bytes>,
}

/// Caches the key counts of recent listings.
///
/// Kubernetes lists in pages, and each page reports the number of remaining keys. The node starts from an earlier
/// page's count and subtracts the keys in between. A new count would have to read all events since the listing began, or
/// all keys shortly after a start, so the listing would take quadratic time.
#[derive(Debug, Default)]
pub(super) struct KeyCountCache(Mutex<VecDeque<CachedKeyCount>>);

#[derive(Debug)]
struct CachedKeyCount {
    revision: u64,
    span: Span,
    count: i64,
}

/// Handles `Range`.
pub(super) async fn handle_range(call: &Call, request: RangeRequest) -> Result<Reply, Status> {
    let query = RangeQuery::new(request)?;
    // Fast path: a single key at the latest revision needs no scan.
    if let Keys::One(key) = &query.keys
        && query.revision().is_none()
    {
        query.authorize(call).await?;
        let reading = call
            .app
            .keyspace
            .get(key, None, call.freshness_for_read(query.request.serializable), call.timeout)
            .await
            .map_err(to_status)?;
        call.app.gate.check_read_access(&call.caller, &query.keys)?;
        let count = reading.data.is_some().into();
        let kvs = reading
            .data
            .filter(|found| query.matches_filters(found))
            .map(|found| query.strip_value_if_keys_only(to_etcd_key_value(key.clone(), found)));
        return call.read_only_reply(&RangeResponse {
            header: call.response_header(reading.revision),
            kvs: kvs.into_iter().collect(),
            more: false,
            count,
        });
    }
    let hold = call.app.keyspace.pin_history(query.revision());
    let codec = call.codec;
    let encode = move |mut first: RangeResponse, rest: &RemainingKeys| {
        if rest.keys == 0 {
            return Ok(codec.encode(&first));
        }
        let kvs = std::mem::take(&mut first.kvs);
        codec.encode_key_list_start(first, kvs, rest.bytes)
    };
    let (beginning, rest, revision) =
        Box::pin(call.reservation().scope(read_first_piece(call, &query, encode))).await?;
    let beginning = beginning?;
    if rest.keys == 0 {
        return call.encoded_reply(beginning).map_err(|_| Status::OVERLOADED);
    }
    let encode = Arc::new(move |kvs, is_last| codec.encode_next_keys::<RangeResponse>(kvs, is_last));
    let pieces = stream_remaining_pieces(call, query, &rest, revision, hold, encode, beginning.len())?;
    Ok(Reply::Long(stream::iter([Ok(beginning)]).chain(pieces).boxed_local()))
}

/// Replies to a range delete with `response` plus the deleted values, which are read from the history. The caller must
/// acquire `hold` before the delete, so that those values cannot be compacted in between.
pub(super) async fn reply_with_deleted_values(
    call: &Call,
    DeleteRangeRequest { key, range_end, .. }: DeleteRangeRequest,
    response: DeleteRangeResponse,
    hold: HistoryGuard,
) -> Result<Reply, Status> {
    let revision = response.header.as_ref().map_or(0, |header| header.revision as u64);
    let query = RangeQuery::new(RangeRequest { key, range_end, ..RangeRequest::default() })?;
    let own = query.clone();
    let read =
        move |reader: &Reader| own.read_range(&reader.view_at_guarded_revision(revision - 1)?, None, PIECE_BYTES);
    // The delete has been applied, so from here on an error must not suggest that the call had no effect.
    let applied = |status: Status| {
        Status::new(
            Code::Unknown,
            format!("the keys were deleted, but returning their values failed: {}", status.message),
        )
    };
    let read = call.app.keyspace.read_txn_results(revision, call.client_timeout, read);
    let (first, rest) = call.reservation().scope(read).await.map_err(to_status)?;
    call.app.gate.check_read_access(&call.caller, &query.keys).map_err(|denial| applied(denial.into()))?;
    if rest.keys == 0 {
        return call.unary_reply(&DeleteRangeResponse { prev_kvs: first.kvs, ..response });
    }
    let codec = call.codec;
    let encode = Arc::new(move |kvs, is_last| codec.encode_next_keys::<DeleteRangeResponse>(kvs, is_last));
    let beginning = codec.encode_key_list_start(response, first.kvs, rest.bytes).map_err(applied)?;
    let pieces = stream_remaining_pieces(call, query, &rest, revision - 1, hold, encode, beginning.len());
    let pieces = pieces.map_err(applied)?;
    Ok(Reply::Long(stream::iter([Ok(beginning)]).chain(pieces.map_err(applied)).boxed_local()))
}

/// Handles `RangeStream`. Only the last response has the header and the count.
pub(super) async fn handle_range_stream(call: &Call, request: RangeRequest) -> Result<Reply, Status> {
    let query = RangeQuery::new(request)?;
    let hold = call.app.keyspace.pin_history(query.revision());
    let codec = call.codec;
    let encode = move |last: &RangeResponse, kvs: Vec<KeyValue>, is_last: bool| {
        let others = if is_last { last.clone() } else { RangeResponse::default() };
        codec.encode_stream_item(&RangeStreamResponse { range_response: Some(RangeResponse { kvs, ..others }) })
    };
    let encode_first = move |mut last: RangeResponse, rest: &RemainingKeys| {
        let kvs = std::mem::take(&mut last.kvs);
        (encode(&last, kvs, rest.keys == 0), last)
    };
    let ((first, last), rest, revision) =
        call.reservation().scope(read_first_piece(call, &query, encode_first)).await?;
    let encode_next = Arc::new(move |kvs, is_last| encode(&last, kvs, is_last));
    let pieces = stream_remaining_pieces(call, query, &rest, revision, hold, encode_next, first.len())?;
    let responses = stream::once(future::ok(first)).chain(pieces).map_ok(|piece| vec![piece]);
    Ok(Reply::Many(responses.boxed_local()))
}

/// Returns the whole response to a request whose result fits in one piece.
pub(super) async fn read_small_range(call: &Call, request: RangeRequest) -> Result<RangeResponse, Status> {
    Ok(read_first_piece(call, &RangeQuery::new(request)?, |response, _| response).await?.0)
}

/// Reads the first piece of a range response, and passes it through `encode`. Also returns the number and size of the
/// remaining keys, and the revision that was read.
async fn read_first_piece<T: Send + 'static>(
    call: &Call,
    query: &RangeQuery,
    encode: impl Fn(RangeResponse, &RemainingKeys) -> T + Send + Sync + 'static,
) -> Result<(T, RemainingKeys, u64), Status> {
    query.authorize(call).await?;
    let own = query.clone();
    let counts = call.app.etcd.key_counts.clone();
    let identity = call.app.identity.clone();
    let read = move |reader: &Reader| {
        let (response, rest) = own.read_range(&reader.view_at_revision(own.revision())?, Some(&counts), PIECE_BYTES)?;
        let header = super::response_header(&identity, reader.revision());
        Ok((encode(RangeResponse { header, ..response }, &rest), rest))
    };
    let freshness = call.freshness_for_read(query.request.serializable);
    let reading = call.read_from_snapshot(query.revision(), freshness, read).await?;
    call.app.gate.check_read_access(&call.caller, &query.keys)?;
    let (response, rest) = reading.data;
    Ok((response, rest, query.revision().unwrap_or(reading.revision)))
}

/// Streams the keys that come after the first piece, one piece at a time. Keeps the memory of the first piece, which
/// has `first_bytes`, for the others.
fn stream_remaining_pieces(
    call: &Call,
    query: RangeQuery,
    rest: &RemainingKeys,
    revision: u64,
    hold: HistoryGuard,
    encode: PieceEncoder,
    first_bytes: usize,
) -> Result<Messages, Status> {
    let share = call.reservation().take_share(first_bytes).map_err(|_| Status::OVERLOADED)?;
    let pieces = stream::try_unfold(
        (call.clone(), Arc::new(query), encode, rest.after.clone(), rest.keys),
        move |(call, query, encode, after, left)| async move {
            if left == 0 {
                return Ok(None);
            }
            let own = query.clone();
            let own_encode = encode.clone();
            let read = move |reader: &Reader| {
                let mut kvs = Vec::new();
                let mut bytes = 0;
                reader.view_at_guarded_revision(revision)?.scan(&own.keys, after.as_deref(), |row| {
                    if own.matches_filters(&row.without_value()) {
                        let kv = row_to_key_value(row, !own.request.keys_only)?;
                        bytes += encoded_size(&kv);
                        kvs.push(kv);
                    }
                    Ok(if bytes < PIECE_BYTES && kvs.len() < left { Continue(()) } else { Break(()) })
                })?;
                let after = kvs.last().map(|last| last.key.clone());
                let left = left - kvs.len();
                Ok((own_encode(kvs, left == 0), after, left))
            };
            let (piece, after, left) = call.read_from_snapshot(Some(revision), Freshness::default(), read).await?.data;
            call.app.gate.check_read_access(&call.caller, &query.keys)?;
            let after = after.ok_or(Status::COMPACTED)?;
            Ok(Some((piece, (call, query, encode, Some(after), left))))
        },
    );
    Ok(muster_listener::GuardedStream::new(pieces.boxed_local(), (share, hold)).boxed_local())
}

impl RangeQuery {
    pub(super) fn new(request: RangeRequest) -> Result<Self, Status> {
        let keys = parse_key_range(&request.key, &request.range_end)?;
        let is_valid = (0..=SortOrder::DESCEND).contains(&request.sort_order)
            && (0..=SortTarget::VALUE).contains(&request.sort_target);
        if is_valid { Ok(Self { keys, request }) } else { Err(Status::INVALID_SORT) }
    }

    pub(super) fn revision(&self) -> Option<u64> {
        (self.request.revision > 0).then_some(self.request.revision as u64)
    }

    /// Returns the most keys that the response can have.
    pub(super) fn max_keys(&self) -> usize {
        match self.keys {
            _ if self.request.count_only => 0,
            Keys::One(_) => 1,
            Keys::Prefix(_) | Keys::Range { .. } => self.limit(),
        }
    }

    async fn authorize(&self, call: &Call) -> Result<(), Status> {
        let check = || call.app.gate.check_read_access(&call.caller, &self.keys);
        Ok(call.authorize(self.request.serializable, check).await?)
    }

    fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    fn matches_filters(&self, found: &Versioned) -> bool {
        let within = |revision: u64, min: i64, max: i64| revision as i64 >= min && (max == 0 || revision as i64 <= max);
        let request = &self.request;
        !request.count_only
            && within(found.modify_revision, request.min_mod_revision, request.max_mod_revision)
            && within(found.create_revision, request.min_create_revision, request.max_create_revision)
    }

    fn strip_value_if_keys_only(&self, kv: KeyValue) -> KeyValue {
        if self.request.keys_only { KeyValue { value: Bytes::new(), ..kv } } else { kv }
    }

    fn compare_for_sort(&self, a: &KeyValue, b: &KeyValue) -> Ordering {
        let order = match self.request.sort_target {
            SortTarget::VERSION => a.version.cmp(&b.version),
            SortTarget::CREATE => a.create_revision.cmp(&b.create_revision),
            SortTarget::MOD => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::VALUE => a.value.cmp(&b.value),
            _ => a.key.cmp(&b.key),
        };
        if self.request.sort_order == SortOrder::DESCEND { order.reverse() } else { order }
    }

    /// Reads the complete response, without its header. `room` is the remaining size allowance in bytes: this subtracts
    /// the response's size from it, or fails if the response does not fit.
    pub(super) fn read_whole_response(
        &self,
        moment: &RevisionView<'_>,
        room: &mut usize,
    ) -> Result<RangeResponse, ReadError> {
        let (response, rest) = self.read_range(moment, None, *room)?;
        if rest.keys > 0 {
            return Err(result_too_large_error());
        }
        *room = room.checked_sub(response.encoded_len()).ok_or_else(result_too_large_error)?;
        Ok(response)
    }

    /// Reads the range and builds the response, without its header. For ascending key order, only about the first
    /// `piece` bytes are loaded, and the remaining keys are just measured in the returned [`RemainingKeys`].
    fn read_range(
        &self,
        moment: &RevisionView<'_>,
        counts: Option<&KeyCountCache>,
        piece: usize,
    ) -> Result<(RangeResponse, RemainingKeys), ReadError> {
        if self.request.count_only {
            let count = moment.count_keys(&self.keys, None)? as i64;
            return Ok((RangeResponse { count, ..Default::default() }, RemainingKeys::default()));
        }
        if self.request.sort_target != SortTarget::KEY || self.request.sort_order == SortOrder::DESCEND {
            return Ok((self.read_sorted_range(moment)?, RemainingKeys::default()));
        }
        // Scan up to the limit. Load the keys of the first piece, and only measure the rest.
        let mut response = RangeResponse::default();
        let mut rest = RemainingKeys::default();
        let mut first_omitted = None;
        let mut bytes = 0;
        moment.scan(&self.keys, None, |row| {
            response.count += 1;
            if self.matches_filters(&row.without_value()) {
                if response.kvs.len() + rest.keys == self.limit() {
                    first_omitted = Some(row.key.to_vec());
                    return Ok(Break(()));
                } else if bytes < piece {
                    let kv = row_to_key_value(row, !self.request.keys_only)?;
                    bytes += encoded_size(&kv);
                    response.kvs.push(kv);
                } else {
                    rest.keys += 1;
                    let value_len = if self.request.keys_only { 0 } else { row.value_len() };
                    let kv = to_etcd_key_value(Bytes::copy_from_slice(row.key), row.without_value());
                    rest.bytes += protobuf_field_size(kv.encoded_len() + protobuf_field_size(value_len));
                }
            }
            Ok(Continue(()))
        })?;
        rest.after = response.kvs.last().map(|last| last.key.clone());
        // If the limit cut the scan short, the count must still cover the whole range.
        let Some(first_omitted) = first_omitted else { return Ok((response, rest)) };
        response.more = true;
        response.count =
            match counts.map(|counts| counts.derive_count_from_cache(moment, &self.keys)).transpose()?.flatten() {
                Some(known) => known,
                None => response.count + moment.count_keys(&self.keys, Some(&first_omitted))? as i64,
            };
        if let Some(counts) = counts
            && let Some(revision) = moment.revision()
        {
            counts.insert(CachedKeyCount { revision, span: Span::from_keys(&self.keys), count: response.count });
        }
        Ok((response, rest))
    }

    fn read_sorted_range(&self, moment: &RevisionView<'_>) -> Result<RangeResponse, ReadError> {
        let mut response = RangeResponse::default();
        let mut bytes = 0;
        // Sorts the keys, drops all beyond the limit, and returns the memory size of those that remain. Calling this
        // repeatedly during the scan bounds the memory use.
        let keep_first = |response: &mut RangeResponse| {
            response.kvs.sort_by(|a, b| self.compare_for_sort(a, b));
            response.more |= response.kvs.len() > self.limit();
            for dropped in response.kvs.drain(self.limit().min(response.kvs.len())..) {
                moment.forget_result(dropped.key.len() + dropped.value.len());
            }
            response.kvs.iter().map(memory_size).sum()
        };
        // Queues and elections ask for the first or the last key of a prefix. Read only that key's value.
        let sorts_by_value = self.request.sort_target == SortTarget::VALUE;
        let reads_all_values = sorts_by_value || (!self.request.keys_only && self.limit() > 1);
        moment.scan(&self.keys, None, |row| {
            response.count += 1;
            if self.matches_filters(&row.without_value()) {
                let kv = row_to_key_value(row, reads_all_values)?;
                bytes += memory_size(&kv);
                response.kvs.push(kv);
            }
            if response.kvs.len() / 2 > self.limit() || bytes > MAX_BUFFERED_BYTES {
                bytes = keep_first(&mut response);
            }
            Ok(if bytes > MAX_BUFFERED_BYTES { Break(()) } else { Continue(()) })
        })?;
        if bytes > MAX_BUFFERED_BYTES {
            return Err(result_too_large_error());
        }
        keep_first(&mut response);
        if !reads_all_values
            && !self.request.keys_only
            && let [only] = &mut response.kvs[..]
        {
            moment.scan(&Keys::One(only.key.clone()), None, |row| {
                only.value = row.read_result(true)?.value;
                Ok(Break(()))
            })?;
        }
        Ok(RangeResponse {
            kvs: response.kvs.into_iter().map(|kv| self.strip_value_if_keys_only(kv)).collect(),
            ..response
        })
    }
}

impl KeyCountCache {
    /// Computes the number of keys in `keys` from the cached count of an earlier page of the same listing. The cached
    /// range must have the same revision and the same end, and must not start after `keys`. Returns `None` if no such
    /// range is cached.
    fn derive_count_from_cache(&self, moment: &RevisionView<'_>, keys: &Keys) -> Result<Option<i64>, ReadError> {
        let Span { start, end } = Span::from_keys(keys);
        let fits = |old: &&CachedKeyCount| {
            Some(old.revision) == moment.revision() && old.span.end == end && old.span.start <= start
        };
        let nearest = self.0.lock().iter().filter(fits).map(|old| (old.span.start.clone(), old.count)).max();
        let Some((earlier, mut count)) = nearest else { return Ok(None) };
        if Span::from_keys(keys).is_empty() {
            return Ok(None);
        }
        if earlier < start {
            count -= moment.count_keys(&Keys::Range { start: earlier, end: Some(start) }, None)? as i64;
        }
        Ok(Some(count))
    }

    fn insert(&self, counted: CachedKeyCount) {
        let mut all = self.0.lock();
        all.truncate(MAX_CACHED_COUNTS - 1);
        all.push_front(counted);
    }
}

fn row_to_key_value(row: KeyRow<'_>, with_value: bool) -> Result<KeyValue, ReadError> {
    let found = row.read_result(with_value)?;
    Ok(to_etcd_key_value(Bytes::copy_from_slice(row.key), found))
}

pub(super) fn to_etcd_key_value(key: Bytes, found: Versioned) -> KeyValue {
    KeyValue {
        key,
        create_revision: found.create_revision as i64,
        mod_revision: found.modify_revision as i64,
        version: found.version as i64,
        value: found.value,
        lease: found.lease.map_or(0, |lease| lease.0.get() as i64),
    }
}

/// Returns the number of bytes that `kv` adds to a protobuf response.
fn encoded_size(kv: &KeyValue) -> usize {
    protobuf_field_size(kv.encoded_len())
}

/// Returns the encoded size of a length-delimited protobuf field with `content` bytes. An empty field is omitted, so
/// its size is 0.
fn protobuf_field_size(content: usize) -> usize {
    if content == 0 { 0 } else { 1 + prost::length_delimiter_len(content) + content }
}

/// Returns the number of bytes that `kv` occupies in memory.
fn memory_size(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

fn result_too_large_error() -> ReadError {
    ReadError::TooLarge(format!(
        "a sorted range or a transaction may return at most {} MiB; request fewer keys, or sort by ascending key",
        MAX_BUFFERED_BYTES >> 20
    ))
}
