//! The metadata of a value.

use serde::{Deserialize, Serialize};

/// The metadata of a value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// The `Content-Type` for reads.
    pub content_type: Option<String>,
    /// The wall-clock [timestamp](crate::record::timestamp_from_millis) after which the value counts as deleted.
    pub expires: Option<u64>,
}
