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
    /// `*` requires that the key exists. A list such as `"5", "7"` requires that the key's modify revision is in the
    /// list, where `"0"` stands for an absent key. Compressing proxies may rewrite `"5"` as `W/"5"` or `"5-gzip"`, so those forms also mean revision 5.
    #[param(
        rename = "If-Match",
        nullable = false,
        pattern = r#"^(\*|(W/)?"[!#-~]*"( *, *(W/)?"[!#-~]*")*)$"#,
        example = "\"5\""
    )]
    if_match: Option<String>,
    /// `*` requires that the key is absent. A list of revisions requires that the key's modify revision is none of
    /// them. A read returns 304 if the condition fails. A write cannot combine this header with If-Match.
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
    /// Makes a write safe to retry: for ten minutes, requests with the same idempotency key are applied only once.
    /// Visible ASCII text.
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
    /// Makes a write safe to retry by giving it a sequence number in a client session. The format is
    /// `SESSION-NUMBER-SETTLED`, where the client promises not to retry writes numbered below `SETTLED`. Cannot be
    /// combined with `Idempotency-Key`.
    #[param(pattern = "^[0-9a-f]{32}-[1-9][0-9]{0,17}-[1-9][0-9]{0,17}$")]
    session: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Message {
    /// Why the change is made: one line of up to 200 bytes. It is stored only with kept versions. Until the upgrade to 6.0
    /// is finalized, a write with a message fails with 409 `upgrade_pending`.
    #[param(max_length = 200)]
    message: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Freshness {
    /// `linearizable`: the read includes every write that was acknowledged before it. `local`: the node responds from its
    /// own copy, even without a quorum. The default is `linearizable`, except for the start of a watch without
    /// `initial`, and with `min_revision`, `max_staleness` or `revision`.
    #[param(inline)]
    consistency: Option<Consistency>,
    /// The maximum age of the returned data. If the node cannot guarantee this bound, it performs a linearizable read.
    #[param(pattern = "^[0-9]{1,9}(ms|s|m|h|d)$")]
    pub max_staleness: Option<String>,
    /// Wait until this node has applied this revision. This lets a client read its own writes on any node.
    pub min_revision: Option<u64>,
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
pub(crate) struct WithTtl {
    /// Also return the time until each key expires. For keys with a TTL or a lease, this asks the leader, even in a local
    /// read.
    #[param(default = false)]
    with_ttl: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct Listing {
    /// List only keys with this prefix.
    #[param(default = "")]
    prefix: Option<String>,
    /// List only keys after this key. Pass the `next` field of the previous page.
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
    /// List only keys after this key. Pass the `next` field of the previous page.
    start_after: Option<String>,
    /// The maximum number of keys.
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u64>,
    /// Return a page even if some slots have no quorum. Its `complete` is then `false`.
    partial: Option<bool>,
    /// Also return the values and their TTLs, as `items`. A page then ends at about 2 MiB.
    #[param(default = false)]
    with_values: Option<bool>,
    /// With `with_values=true`, return all concurrent values of each key.
    #[param(inline)]
    siblings: Option<AllSiblings>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RingConsistency {
    /// How many owners must respond: `one`, `quorum` (a majority), `all`, or a number. Reads and writes of a key are
    /// linearizable only if both use a majority or more. With `one`, writes succeed on every side of a network
    /// partition that has an owner of the key.
    #[param(pattern = "^(one|quorum|all|[123])$", default = "quorum")]
    consistency: Option<String>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct RingRead {
    /// Return all values: as `multipart/mixed` if `Accept` prefers that, and otherwise as JSON.
    #[param(inline)]
    siblings: Option<AllSiblings>,
    /// Also return the time until the latest value expires.
    #[param(default = false)]
    with_ttl: Option<bool>,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(crate) struct RingWriteHeaders {
    /// The `Muster-Context` of an earlier response, which identifies the values that the client has read. The write
    /// replaces those values, and keeps newer values as siblings. With `none`, the write replaces nothing. Without this
    /// header, it replaces all current values.
    #[param(rename = "Muster-Context", nullable = false)]
    muster_context: Option<String>,
    /// Identifies the write. Requests with the same idempotency key are applied only once. A retry must also send
    /// `sent_before`. Visible ASCII text.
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
    /// Set this on a retry to how long ago the write was first sent, rounded up. The key's owners then check whether
    /// they have already applied the write. Requires the `Idempotency-Key` of the first attempt.
    #[param(pattern = "^[0-9]+(ms|s|m|h|d)$", example = "2s")]
    sent_before: Option<String>,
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

pub(crate) struct Setting;

impl ToSchema for Setting {}

impl utoipa::PartialSchema for Setting {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        let names = muster_api::settings::ALL.iter().map(|setting| setting.name);
        utoipa::openapi::ObjectBuilder::new().schema_type(utoipa::openapi::Type::String).enum_values(Some(names)).into()
    }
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
