//! The parameters that several calls share or that have a default, and the values that a parameter can have.
#![allow(dead_code, reason = "only utoipa reads these types")]

use utoipa::{IntoParams, ToSchema};

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct KeyPath {
    /// 1 to 1,024 bytes, except `.` and `..`. Escape other bytes with `%`. Write a `/` as it is or as `%2F`. The path
    /// is not normalised.
    #[param(min_length = 1, max_length = 1024, pattern = r"[^.]|\.{3}")]
    key: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub(crate) struct RingKeyPath {
    /// 1 to 1,024 bytes of UTF-8, except `.` and `..`. Write a `/` as it is or as `%2F`. The path is not normalised.
    #[param(min_length = 1, max_length = 1024, pattern = r"[^.]|\.{3}")]
    key: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct Conditions {
    /// `*`: the key exists. `"5"` or `"5", "7"`: its modify revision is one of these. `W/"5"` and `"5-gzip"`, which
    /// compressing proxies make of `"5"`, count as `"5"`.
    #[param(
        rename = "If-Match",
        nullable = false,
        pattern = r#"^(\*|(W/)?"[!#-~]*"( *, *(W/)?"[!#-~]*")*)$"#,
        example = "\"5\""
    )]
    if_match: Option<String>,
    /// `*`: the key is absent. Revisions: the key is at none of these. A read returns 304 if the condition fails. A
    /// write cannot combine this header with If-Match.
    #[param(
        rename = "If-None-Match",
        nullable = false,
        pattern = r#"^(\*|(W/)?"[!#-~]*"( *, *(W/)?"[!#-~]*")*)$"#,
        example = "\"5\""
    )]
    if_none_match: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct IdempotencyKey {
    /// Retries of a write with the same key apply once, for ten minutes. Visible ASCII text.
    #[param(
        rename = "Idempotency-Key",
        nullable = false,
        min_length = 1,
        max_length = 128,
        pattern = "^[!-~]([ -~]*[!-~])?$"
    )]
    idempotency_key: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Session {
    /// Numbers the write in a session of the client, so that a retry applies once: `SESSION-NUMBER-SETTLED`. Not
    /// together with `Idempotency-Key`.
    #[param(pattern = "^[0-9a-f]{32}-[1-9][0-9]{0,17}-[1-9][0-9]{0,17}$")]
    session: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Freshness {
    /// `linearizable`: the read includes every write that was acknowledged before it.
    #[param(inline, default = "local")]
    consistency: Option<Consistency>,
    /// The data is at most this old. If the node cannot prove that, the read becomes linearizable.
    #[param(pattern = "^[0-9]{1,9}(ms|s|m|h)$")]
    max_staleness: Option<String>,
    /// Wait until this node has applied this revision. So a client can read its own writes from every node.
    min_revision: Option<u64>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Timeout {
    /// How long to wait for a leader or for fresh data, up to 1m.
    #[param(pattern = "^([0-9]{1,4}ms|[1-5][0-9]{4}ms|60000ms|[1-5]?[0-9]s|60s|[01]m|0h)$", default = "5s")]
    timeout: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Revision {
    /// Read the state as of this revision.
    revision: Option<u64>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Time {
    /// Use the last revision before this time: an age such as `10m`, or a time such as `2026-12-29T09:30:00Z`.
    time: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Listing {
    /// List only keys with this prefix.
    #[param(default = "")]
    prefix: Option<String>,
    /// List only keys after this one: `next` of the previous page.
    start_after: Option<String>,
    /// The maximum number of keys. A page also ends at 4 MiB.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// List the keys without their values.
    #[param(default = false)]
    keys_only: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct PrefixDelete {
    /// An empty prefix is refused without `all=true`.
    #[param(default = "")]
    prefix: Option<String>,
    /// Confirms that an empty prefix deletes every key.
    #[param(default = false)]
    all: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RingListing {
    /// List only keys with this prefix.
    #[param(default = "")]
    prefix: Option<String>,
    /// List only keys after this one: `next` of the previous page.
    start_after: Option<String>,
    /// The maximum number of keys.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RingConsistency {
    /// How many owners must respond: `one`, `quorum` (a majority), `all`, or a number. Reads and writes of a key are
    /// linearizable only if both use a majority or more. With `one`, each side of a partition that has an owner takes
    /// writes.
    #[param(pattern = "^(one|quorum|all|[123])$", default = "quorum")]
    consistency: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RingRead {
    /// Return all values: as `multipart/mixed` if `Accept` prefers that, and otherwise as JSON.
    #[param(inline)]
    siblings: Option<AllSiblings>,
    /// The same as `consistency`, for a read. Send one of the two.
    #[param(pattern = "^(one|quorum|all|[123])$")]
    r: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct RingWriteHeaders {
    /// The context from an earlier response. The write replaces the values that it covers, and newer values are kept as
    /// siblings. With `none`, it replaces nothing. Without this header, it replaces all current values.
    #[param(rename = "Muster-Context", nullable = false)]
    muster_context: Option<String>,
    /// Identifies the write. A retry with the same key applies once. Send `sent_before` with it. Visible ASCII text.
    #[param(
        rename = "Idempotency-Key",
        nullable = false,
        min_length = 1,
        max_length = 128,
        pattern = "^[!-~]([ -~]*[!-~])?$"
    )]
    idempotency_key: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RingWrite {
    /// Marks a retry: how long ago the write was first sent. Round up. Owners then check whether they have applied it
    /// already. Needs the `Idempotency-Key` of the first attempt.
    #[param(pattern = "^[0-9]+(ms|s|m|h)$", example = "2s")]
    sent_before: Option<String>,
    /// The same as `consistency`, for a write. Send one of the two.
    #[param(pattern = "^(one|quorum|all|[123])$")]
    w: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Verbose {
    /// Lists the checks as text, as etcd does.
    verbose: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Exclude {
    /// Skips these checks. The response is text, as in etcd.
    exclude: Option<Vec<String>>,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum Consistency {
    Local,
    Linearizable,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum AllSiblings {
    All,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum Setting {
    Voters,
    ReplaceAfter,
    HistoryKeep,
    HistorySize,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum Show {
    Repair,
    Slots,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum LiveCheck {
    SerializableRead,
}

#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
pub(crate) enum ReadyCheck {
    DataCorruption,
    NonLearner,
    SerializableRead,
    LinearizableRead,
    Disk,
    Ring,
}
