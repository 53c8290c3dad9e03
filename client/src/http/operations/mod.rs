//! The public operations of a [`Client`](super::Client). Each builds a request and passes it to the retry loop.

pub(crate) mod backup;
pub(crate) mod cache;
pub(crate) mod cluster;
pub(crate) mod forward;
pub(crate) mod history;
pub(crate) mod lease;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod overviews;
pub(crate) mod read;
pub(crate) mod registration;
pub(crate) mod ring;
pub(crate) mod ring_list;
pub(crate) mod update;
pub(crate) mod users;
pub(crate) mod values;
mod versions;
pub(crate) mod watch;
pub(crate) mod write;
