//! Keys, and how they are written in a path and in JSON.

use std::fmt;

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::kv::Value;

/// The longest key, in bytes.
pub const MAX_KEY: usize = 1024;

/// The longest key that etcd's API can write. Muster's own API shows such keys in listings and watches.
pub const MAX_STORED_KEY: usize = 16 << 10;

/// The characters that are percent-encoded when a key is put into a URL path: all except RFC 3986's unreserved
/// characters. `/` is encoded too, so that proxies do not normalize the path.
pub const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The bytes of a key or a prefix.
///
/// In JSON it is a string if it is UTF-8, and `{"base64":"..."}` otherwise. [`Display`](fmt::Display) shows other bytes
/// as `\xff`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Bytes);

/// Why a key is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum KeyError {
    /// The key is empty.
    #[error("the key is empty; a key has 1 to {MAX_KEY} bytes")]
    Empty,
    /// There are more than [`MAX_KEY`] bytes.
    #[error("the key has {0} bytes; a key has 1 to {MAX_KEY} bytes")]
    TooLong(usize),
    /// The key is `.` or `..`, which HTTP clients remove from paths.
    #[error("`.` and `..` cannot be keys, because HTTP clients remove them from paths")]
    Dots,
    /// The key is not valid UTF-8, which the ring keyspace requires.
    #[error("the decoded key is not UTF-8")]
    NotUtf8,
    /// A `%` is not followed by two hex digits.
    #[error("a `%` in the key is not followed by two hex digits; write a percent sign as %25")]
    BadEscape,
}

impl Key {
    /// Checks a key: 1 to [`MAX_KEY`] bytes, and neither `.` nor `..`, which HTTP clients cannot send.
    ///
    /// # Errors
    /// [`KeyError::Empty`], [`KeyError::TooLong`] or [`KeyError::Dots`].
    pub fn new(key: impl Into<Self>) -> Result<Self, KeyError> {
        let key = key.into();
        match key.as_bytes() {
            b"" => Err(KeyError::Empty),
            b"." | b".." => Err(KeyError::Dots),
            long if long.len() > MAX_KEY => Err(KeyError::TooLong(long.len())),
            _ => Ok(key),
        }
    }

    /// Validates a key that is not sent in a URL path, and may therefore be any key that etcd's API can write: 1 to
    /// [`MAX_STORED_KEY`] bytes.
    ///
    /// # Errors
    /// [`KeyError::Empty`] or [`KeyError::TooLong`].
    pub fn stored(key: impl Into<Self>) -> Result<Self, KeyError> {
        let key = key.into();
        if (1..=MAX_STORED_KEY).contains(&key.as_bytes().len()) { Ok(key) } else { Self::new(key) }
    }

    /// Decodes and checks a key from the raw path after `/kv/`, without any normalisation.
    ///
    /// # Errors
    /// [`KeyError::BadEscape`], and the errors of [`Self::new`].
    pub fn from_path(raw: &str) -> Result<Self, KeyError> {
        let mut rest = raw.bytes();
        while let Some(byte) = rest.next() {
            let two = |rest: &mut std::str::Bytes<'_>| rest.next().zip(rest.next());
            if byte == b'%' && !two(&mut rest).is_some_and(|(a, b)| a.is_ascii_hexdigit() && b.is_ascii_hexdigit()) {
                return Err(KeyError::BadEscape);
            }
        }
        Self::new(std::borrow::Cow::from(percent_decode_str(raw)).into_owned())
    }

    /// The key as one path segment, with all special characters escaped.
    pub fn to_path(&self) -> String {
        percent_encode(&self.0, ESCAPED).to_string()
    }

    /// The bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The key as text, if it is UTF-8.
    ///
    /// # Errors
    /// [`KeyError::NotUtf8`].
    pub fn to_str(&self) -> Result<&str, KeyError> {
        std::str::from_utf8(&self.0).map_err(|_| KeyError::NotUtf8)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.utf8_chunks().try_for_each(|chunk| write!(f, "{}{}", chunk.valid(), chunk.invalid().escape_ascii()))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.to_str() {
            Ok(text) => text.fmt(f),
            Err(_) => self.0.fmt(f),
        }
    }
}

/// A key in JSON: a string if it is UTF-8, and an object otherwise.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(untagged, deny_unknown_fields, expecting = r#"a key is a string or {"base64":"..."}"#)]
enum Json {
    Text(String),
    Binary {
        /// The bytes of the key.
        #[cfg_attr(feature = "openapi", schema(value_type = String, content_encoding = "base64"))]
        base64: Value,
    },
}

#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for Key {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        Json::schema()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for Key {}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.to_str() {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => Json::Binary { base64: Value(self.0.clone()) }.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match Json::deserialize(deserializer)? {
            Json::Text(text) => text.into(),
            Json::Binary { base64 } => Self(base64.0),
        })
    }
}

macro_rules! keys_from {
    (owned: $($owned:ty),*; borrowed: $($borrowed:ty),*) => {
        $(impl From<$owned> for Key {
            fn from(key: $owned) -> Self {
                Self(key.into())
            }
        })*
        $(impl From<&$borrowed> for Key {
            fn from(key: &$borrowed) -> Self {
                Self(Bytes::copy_from_slice(key.as_ref()))
            }
        })*
    };
}

keys_from!(owned: Bytes, String, Vec<u8>; borrowed: str, String, [u8], Key);

impl<const N: usize> From<&[u8; N]> for Key {
    fn from(key: &[u8; N]) -> Self {
        key.as_slice().into()
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Self {
        key.0
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl PartialEq<&str> for Key {
    fn eq(&self, text: &&str) -> bool {
        self.0 == text.as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_survive_a_path() {
        for key in ["a/b", "a//b", "a/../b", "/", "...", "a+b", "a b", "ä/€", "%", "?#&="] {
            let key = Key::new(key).unwrap();
            assert_eq!(Key::from_path(&key.to_path()).unwrap(), key);
        }
        assert_eq!(Key::from_path("a/../b").unwrap(), "a/../b");
        assert_eq!(Key::from_path("a%2Fb+c").unwrap(), "a/b+c");
    }

    #[test]
    fn a_binary_key_survives_a_path_and_json() {
        let key = Key::from_path("a%ff%00").unwrap();
        assert_eq!((key.as_bytes(), key.to_path().as_str()), (&b"a\xff\0"[..], "a%FF%00"));
        assert_eq!(key.to_string(), "a\\xff\0");
        for (key, json) in [(key, r#"{"base64":"Yf8A"}"#), ("ä".into(), r#""ä""#)] {
            assert_eq!(serde_json::to_string(&key).unwrap(), json);
            assert_eq!(serde_json::from_str::<Key>(json).unwrap(), key);
        }
    }

    #[test]
    fn invalid_keys_are_refused_with_the_reason() {
        assert_eq!(Key::from_path(""), Err(KeyError::Empty));
        assert_eq!(Key::from_path("."), Err(KeyError::Dots));
        assert_eq!(Key::from_path("%2e%2E"), Err(KeyError::Dots));
        assert_eq!(Key::from_path("a%2"), Err(KeyError::BadEscape));
        assert_eq!(Key::from_path("a%zz"), Err(KeyError::BadEscape));
        assert_eq!(Key::new("k".repeat(1025)), Err(KeyError::TooLong(1025)));
        assert!(Key::new("k".repeat(1024)).is_ok());
    }
}
