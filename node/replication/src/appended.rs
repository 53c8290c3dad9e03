//! Decodes a field that was appended to a postcard value, and that the previous release does not write.

use serde::{Deserialize, Deserializer};

/// For `#[serde(deserialize_with)]`. Only more such fields may follow the field.
#[allow(clippy::unnecessary_wraps, reason = "serde requires this signature")]
pub fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(T::deserialize(from).unwrap_or_default())
}
