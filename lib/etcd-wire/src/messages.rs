//! The messages, with the numbers and names that etcd gives their fields.
//!
//! Messages with the same fields share a type. The alternatives of a `oneof` are plain fields, which look the same on
//! the wire.

#![allow(missing_docs, reason = "etcd documents these fields, and docs/guide/etcd.md lists the differences")]

use bytes::Bytes;

use crate::json::{self, enumerations, messages};

enumerations! {
    SortOrder { NONE = 0, ASCEND = 1, DESCEND = 2 }
    SortTarget { KEY = 0, VERSION = 1, CREATE = 2, MOD = 3, VALUE = 4 }
    CompareResult { EQUAL = 0, GREATER = 1, LESS = 2, NOT_EQUAL = 3 }
    CompareTarget { VERSION = 0, CREATE = 1, MOD = 2, VALUE = 3, LEASE = 4 }
    EventType { PUT = 0, DELETE = 1 }
    Filter { NOPUT = 0, NODELETE = 1 }
    AlarmAction { GET = 0, ACTIVATE = 1, DEACTIVATE = 2 }
    AlarmType { NONE = 0, NOSPACE = 1, CORRUPT = 2 }
    DowngradeAction { VALIDATE = 0, ENABLE = 1, CANCEL = 2 }
    PermissionType { READ = 0, WRITE = 1, READWRITE = 2 }
    ServingStatus { UNKNOWN = 0, SERVING = 1, NOT_SERVING = 2, SERVICE_UNKNOWN = 3 }
}

messages! {
    /// A request without fields.
    Empty {}
    /// A response with only a header.
    Done { 1 header: Header }
    Header { 1 cluster_id: uint64, 2 member_id: uint64, 3 revision: int64, 4 raft_term: uint64 }
    KeyValue {
        1 key: bytes, 2 create_revision: int64, 3 mod_revision: int64, 4 version: int64, 5 value: bytes, 6 lease: int64,
    }

    RangeRequest {
        1 key: bytes, 2 range_end: bytes, 3 limit: int64, 4 revision: int64,
        5 sort_order: (enum SortOrder), 6 sort_target: (enum SortTarget),
        7 serializable: bool, 8 keys_only: bool, 9 count_only: bool,
        10 min_mod_revision: int64, 11 max_mod_revision: int64,
        12 min_create_revision: int64, 13 max_create_revision: int64,
    }
    RangeResponse { 1 header: Header, 2 kvs: [KeyValue], 3 more: bool, 4 count: int64 }
    RangeStreamResponse { 1 range_response: RangeResponse }
    PutRequest {
        1 key: bytes, 2 value: bytes, 3 lease: int64, 4 prev_kv: bool, 5 ignore_value: bool, 6 ignore_lease: bool,
    }
    PutResponse { 1 header: Header, 2 prev_kv: KeyValue }
    DeleteRangeRequest { 1 key: bytes, 2 range_end: bytes, 3 prev_kv: bool }
    DeleteRangeResponse { 1 header: Header, 2 deleted: int64, 3 prev_kvs: [KeyValue] }
    Compare {
        1 result: (enum CompareResult), 2 target: (enum CompareTarget), 3 key: bytes,
        4 version: int64, 5 create_revision: int64, 6 mod_revision: int64, 7 value: bytes, 8 lease: int64,
        64 range_end: bytes,
    }
    RequestOp {
        1 request_range: (boxed RangeRequest), 2 request_put: (boxed PutRequest),
        3 request_delete_range: (boxed DeleteRangeRequest), 4 request_txn: (boxed TxnRequest),
    }
    ResponseOp {
        1 response_range: RangeResponse, 2 response_put: PutResponse,
        3 response_delete_range: DeleteRangeResponse, 4 response_txn: TxnResponse,
    }
    TxnRequest { 1 compare: [Compare], 2 success: [RequestOp], 3 failure: [RequestOp] }
    TxnResponse { 1 header: Header, 2 succeeded: bool, 3 responses: [ResponseOp] }
    CompactionRequest { 1 revision: int64, 2 physical: bool }

    WatchRequest { 1 create_request: WatchCreateRequest, 2 cancel_request: WatchCancelRequest,
        3 progress_request: Empty }
    WatchCreateRequest {
        1 key: bytes, 2 range_end: bytes, 3 start_revision: int64, 4 progress_notify: bool, 5 filters: [enum Filter],
        6 prev_kv: bool, 7 watch_id: int64, 8 fragment: bool,
    }
    WatchCancelRequest { 1 watch_id: int64 }
    WatchResponse {
        1 header: Header, 2 watch_id: int64, 3 created: bool, 4 canceled: bool, 5 compact_revision: int64,
        6 cancel_reason: string, 7 fragment: bool, 11 events: [Event],
    }
    Event { 1 kind "type": (enum EventType), 2 kv: KeyValue, 3 prev_kv: KeyValue }

    LeaseGrantRequest { 1 ttl "TTL": int64, 2 id "ID": int64 }
    /// The request of `LeaseRevoke` and `LeaseKeepAlive`, and an item in the response of `LeaseLeases`.
    Lease { 1 id "ID": int64 }
    /// The response of `LeaseGrant` and `LeaseKeepAlive`.
    LeaseResponse { 1 header: Header, 2 id "ID": int64, 3 ttl "TTL": int64 }
    LeaseTimeToLiveRequest { 1 id "ID": int64, 2 keys: bool }
    LeaseTimeToLiveResponse {
        1 header: Header, 2 id "ID": int64, 3 ttl "TTL": int64, 4 granted_ttl "grantedTTL": int64, 5 keys: [bytes],
    }
    LeaseLeasesResponse { 1 header: Header, 2 leases: [Lease] }

    Member {
        1 id "ID": uint64, 2 name: string, 3 peer_urls "peerURLs": [string], 4 client_urls "clientURLs": [string],
        5 is_learner "isLearner": bool,
    }
    /// The request to remove, update or promote a member.
    MemberRequest { 1 id "ID": uint64 }
    MemberListRequest { 1 linearizable: bool }
    MembersResponse { 1 header: Header, 2 members: [Member] }

    AlarmRequest { 1 action: (enum AlarmAction), 2 member_id "memberID": uint64, 3 alarm: (enum AlarmType) }
    Alarm { 1 member_id "memberID": uint64, 2 alarm: (enum AlarmType) }
    AlarmResponse { 1 header: Header, 2 alarms: [Alarm] }
    StatusResponse {
        1 header: Header, 2 version: string, 3 db_size "dbSize": int64, 4 leader: uint64,
        5 raft_index "raftIndex": uint64, 6 raft_term "raftTerm": uint64,
        7 raft_applied_index "raftAppliedIndex": uint64,
        8 errors: [string], 9 db_size_in_use "dbSizeInUse": int64, 10 is_learner "isLearner": bool,
        11 storage_version "storageVersion": string, 12 db_size_quota "dbSizeQuota": int64,
        13 downgrade_info "downgradeInfo": Empty,
    }
    HashRequest { 1 revision: int64 }
    HashResponse { 1 header: Header, 2 hash: uint32, 3 compact_revision: int64, 4 hash_revision: int64 }
    SnapshotResponse { 1 header: Header, 2 remaining_bytes: uint64, 3 blob: bytes, 4 version: string }
    MoveLeaderRequest { 1 target_id "targetID": uint64 }
    DowngradeRequest { 1 action: (enum DowngradeAction), 2 version: string }

    AuthStatusResponse { 1 header: Header, 2 enabled: bool, 3 auth_revision "authRevision": uint64 }
    AuthenticateRequest { 1 name: string, 2 password: string }
    AuthenticateResponse { 1 header: Header, 2 token: string }
    /// The request to get or delete a user, or to add a role.
    NameRequest { 1 name: string }
    /// The request to get or delete a role.
    RoleRequest { 1 role: string }
    UserAddRequest { 1 name: string, 2 password: string, 3 options: UserOptions,
        4 hashed_password "hashedPassword": string }
    UserOptions { 1 no_password: bool }
    UserChangePasswordRequest { 1 name: string, 2 password: string, 3 hashed_password "hashedPassword": string }
    UserGrantRoleRequest { 1 user: string, 2 role: string }
    UserRevokeRoleRequest { 1 name: string, 2 role: string }
    UsersResponse { 1 header: Header, 2 users: [string] }
    RolesResponse { 1 header: Header, 2 roles: [string] }
    Permission { 1 kind "permType": (enum PermissionType), 2 key: bytes, 3 range_end: bytes }
    RoleGrantPermissionRequest { 1 name: string, 2 perm: Permission }
    RoleRevokePermissionRequest { 1 role: string, 2 key: bytes, 3 range_end: bytes }
    RoleGetResponse { 1 header: Header, 2 perm: [Permission] }

    /// The request of `Campaign`, and of `Lock`, which leaves `value` empty.
    CampaignRequest { 1 name: bytes, 2 lease: int64, 3 value: bytes }
    LockResponse { 1 header: Header, 2 key: bytes }
    UnlockRequest { 1 key: bytes }
    LeaderKey { 1 name: bytes, 2 key: bytes, 3 rev: int64, 4 lease: int64 }
    CampaignResponse { 1 header: Header, 2 leader: LeaderKey }
    /// The request of `Proclaim`, and of `Resign`, which leaves `value` empty.
    ProclaimRequest { 1 leader: LeaderKey, 2 value: bytes }
    LeaderRequest { 1 name: bytes }
    LeaderResponse { 1 header: Header, 2 kv: KeyValue }

    HealthRequest { 1 service: string }
    HealthResponse { 1 status: (enum ServingStatus) }

    /// A lease in a snapshot file of etcd.
    StoredLease { 1 id: int64, 2 ttl: int64 }
    /// A user in a snapshot file of etcd.
    StoredUser { 1 name: string, 2 password: string, 3 roles: [string] }
    /// A role in a snapshot file of etcd.
    StoredRole { 1 name: string, 2 permissions: [Permission] }
}

/// The `range_end` that covers all keys with a prefix.
pub fn range_end_for_prefix(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat().into(),
        None => Bytes::from_static(&[0]),
    }
}

macro_rules! operations {
    ($($field:ident: $request:ty),*) => {$(
        impl From<$request> for RequestOp {
            fn from(request: $request) -> Self {
                Self { $field: Some(Box::new(request)), ..Self::default() }
            }
        }
    )*};
}

operations!(request_range: RangeRequest, request_put: PutRequest,
    request_delete_range: DeleteRangeRequest, request_txn: TxnRequest);
