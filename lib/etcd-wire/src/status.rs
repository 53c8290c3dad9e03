//! gRPC errors. Clients recognize etcd's errors by their messages, so these must match etcd's byte for byte.

use std::borrow::Cow;
use std::fmt;

macro_rules! codes {
    ($($code:ident $http:literal,)*) => {
        /// A status code of gRPC.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Code {
            $(#[doc = concat!("The JSON gateway responds with ", $http, ".")] $code,)*
        }

        impl Code {
            /// All codes, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$code,)*];

            /// The HTTP status in the JSON gateway.
            pub fn http_status(self) -> u16 {
                match self { $(Self::$code => $http,)* }
            }
        }
    };
}

codes! {
    Ok 200, Canceled 408, Unknown 500, InvalidArgument 400, DeadlineExceeded 504, NotFound 404, AlreadyExists 409,
    PermissionDenied 403, ResourceExhausted 429, FailedPrecondition 400, Aborted 409, OutOfRange 400, Unimplemented 501,
    Internal 500, Unavailable 503, DataLoss 500, Unauthenticated 401,
}

/// Why a call failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The kind of error.
    pub code: Code,
    /// The error message.
    pub message: Cow<'static, str>,
}

macro_rules! errors {
    ($($name:ident $code:ident $text:literal,)*) => {
        $(#[doc = concat!("`etcdserver: ", $text, "`")]
        pub const $name: Self = Self { code: Code::$code, message: Cow::Borrowed(concat!("etcdserver: ", $text)) };)*
    };
}

impl Status {
    errors! {
        EMPTY_KEY InvalidArgument "key is not provided",
        NO_KEY InvalidArgument "key not found",
        VALUE_PROVIDED InvalidArgument "value is provided",
        LEASE_PROVIDED InvalidArgument "lease is provided",
        TOO_MANY_OPERATIONS InvalidArgument "too many operations in txn request",
        DUPLICATE_KEY InvalidArgument "duplicate key given in txn request",
        INVALID_SORT InvalidArgument "invalid sort option",
        TOO_LARGE InvalidArgument "request is too large",
        COMPACTED OutOfRange "mvcc: required revision has been compacted",
        FUTURE OutOfRange "mvcc: required revision is a future revision",
        NO_SPACE ResourceExhausted "mvcc: database space exceeded",
        OVERLOADED ResourceExhausted "too many requests",
        NO_LEASE NotFound "requested lease not found",
        LEASE_EXISTS FailedPrecondition "lease already exists",
        TTL_TOO_LARGE OutOfRange "too large lease TTL",
        NO_MEMBER NotFound "member not found",
        NOT_A_LEARNER FailedPrecondition "can only promote a learner member",
        BAD_TRANSFEREE FailedPrecondition "bad leader transferee",
        NO_DOWNGRADE FailedPrecondition "no inflight downgrade job",
        NO_ROOT_USER FailedPrecondition "root user does not exist",
        NO_ROOT_ROLE FailedPrecondition "root user does not have root role",
        USER_EXISTS FailedPrecondition "user name already exists",
        EMPTY_USER InvalidArgument "user name is empty",
        NO_USER FailedPrecondition "user name not found",
        ROLE_EXISTS FailedPrecondition "role name already exists",
        EMPTY_ROLE InvalidArgument "role name is empty",
        NO_ROLE FailedPrecondition "role name not found",
        ROLE_NOT_GRANTED FailedPrecondition "role is not granted to the user",
        NO_PERMISSION_GIVEN InvalidArgument "permission not given",
        PERMISSION_NOT_GRANTED FailedPrecondition "permission is not granted to the role",
        WRONG_PASSWORD InvalidArgument "authentication failed, invalid user ID or password",
        DENIED PermissionDenied "permission denied",
        AUTH_DISABLED FailedPrecondition "authentication is not enabled",
        INVALID_TOKEN Unauthenticated "invalid auth token",
        INVALID_AUTH_CHANGE InvalidArgument "invalid auth management",
        NO_LEADER Unavailable "no leader",
        STOPPED Unavailable "server stopped",
        TIMEOUT Unavailable "request timed out",
    }

    /// Creates an error that etcd does not define.
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Self {
        Self { code, message: message.into() }
    }
}

/// Formats the status as Go's gRPC library does. When the server rejects a watch, it sends this text as the
/// `cancel_reason`.
impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rpc error: code = {:?} desc = {}", self.code, self.message)
    }
}

impl std::error::Error for Status {}

impl From<h2::Error> for Status {
    fn from(error: h2::Error) -> Self {
        Self::new(Code::Unavailable, error.to_string())
    }
}
