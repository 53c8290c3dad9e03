//! The calls of the API.

macro_rules! methods {
    ($($service:literal { $($method:ident $name:literal $($path:literal)*,)* })*) => {
        /// An RPC method of etcd's API.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Method {
            $($(#[doc = concat!("`", $service, "/", $name, "`")] $method,)*)*
        }

        impl Method {
            /// All methods, ordered so that `method as usize` is an index into this list.
            pub const ALL: &[Self] = &[$($(Self::$method,)*)*];

            /// Returns the method's unique name, for logs and metrics.
            pub fn name(self) -> &'static str {
                match self { $($(Self::$method => stringify!($method),)*)* }
            }

            /// Returns the method's gRPC path, such as `/etcdserverpb.KV/Range`.
            pub fn grpc_path(self) -> &'static str {
                match self { $($(Self::$method => concat!("/", $service, "/", $name),)*)* }
            }

            /// Returns the method's paths in the JSON gateway, without the `/v3/` prefix. A few methods have none.
            pub fn json_paths(self) -> &'static [&'static str] {
                match self { $($(Self::$method => &[$($path),*],)*)* }
            }
        }
    };
}

methods! {
    "etcdserverpb.KV" {
        Range "Range" "kv/range",
        Put "Put" "kv/put",
        Txn "Txn" "kv/txn",
        DeleteRange "DeleteRange" "kv/deleterange",
        RangeStream "RangeStream",
        Compact "Compact" "kv/compaction",
    }
    "etcdserverpb.Watch" {
        Watch "Watch" "watch",
    }
    "etcdserverpb.Lease" {
        LeaseGrant "LeaseGrant" "lease/grant",
        LeaseRevoke "LeaseRevoke" "lease/revoke" "kv/lease/revoke",
        LeaseKeepAlive "LeaseKeepAlive" "lease/keepalive",
        LeaseTimeToLive "LeaseTimeToLive" "lease/timetolive" "kv/lease/timetolive",
        LeaseLeases "LeaseLeases" "lease/leases" "kv/lease/leases",
    }
    "etcdserverpb.Cluster" {
        MemberAdd "MemberAdd" "cluster/member/add",
        MemberRemove "MemberRemove" "cluster/member/remove",
        MemberUpdate "MemberUpdate" "cluster/member/update",
        MemberList "MemberList" "cluster/member/list",
        MemberPromote "MemberPromote" "cluster/member/promote",
    }
    "etcdserverpb.Maintenance" {
        Alarm "Alarm" "maintenance/alarm",
        Status "Status" "maintenance/status",
        Defragment "Defragment" "maintenance/defragment",
        Hash "Hash" "maintenance/hash",
        HashKv "HashKV" "maintenance/hashkv",
        Snapshot "Snapshot" "maintenance/snapshot",
        MoveLeader "MoveLeader" "maintenance/transfer-leadership",
        Downgrade "Downgrade" "maintenance/downgrade",
    }
    "etcdserverpb.Auth" {
        AuthEnable "AuthEnable" "auth/enable",
        AuthDisable "AuthDisable" "auth/disable",
        AuthStatus "AuthStatus" "auth/status",
        Authenticate "Authenticate" "auth/authenticate",
        UserAdd "UserAdd" "auth/user/add",
        UserGet "UserGet" "auth/user/get",
        UserList "UserList" "auth/user/list",
        UserDelete "UserDelete" "auth/user/delete",
        UserChangePassword "UserChangePassword" "auth/user/changepw",
        UserGrantRole "UserGrantRole" "auth/user/grant",
        UserRevokeRole "UserRevokeRole" "auth/user/revoke",
        RoleAdd "RoleAdd" "auth/role/add",
        RoleGet "RoleGet" "auth/role/get",
        RoleList "RoleList" "auth/role/list",
        RoleDelete "RoleDelete" "auth/role/delete",
        RoleGrantPermission "RoleGrantPermission" "auth/role/grant",
        RoleRevokePermission "RoleRevokePermission" "auth/role/revoke",
    }
    "v3lockpb.Lock" {
        Lock "Lock" "lock/lock",
        Unlock "Unlock" "lock/unlock",
    }
    "v3electionpb.Election" {
        Campaign "Campaign" "election/campaign",
        Proclaim "Proclaim" "election/proclaim",
        Leader "Leader" "election/leader",
        Observe "Observe" "election/observe",
        Resign "Resign" "election/resign",
    }
    "grpc.health.v1.Health" {
        HealthCheck "Check",
        HealthWatch "Watch",
    }
}

impl Method {
    /// Looks up a call by its gRPC path.
    pub fn from_grpc_path(path: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|method| method.grpc_path() == path)
    }

    /// Looks up a call by its JSON gateway path after `/v3/`.
    pub fn from_json_path(path: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|method| method.json_paths().contains(&path))
    }

    /// Whether the server responds with a stream.
    pub fn has_streaming_response(self) -> bool {
        use Method::{HealthWatch, LeaseKeepAlive, Observe, RangeStream, Snapshot, Watch};
        matches!(self, RangeStream | Watch | LeaseKeepAlive | Snapshot | Observe | HealthWatch)
    }
}
