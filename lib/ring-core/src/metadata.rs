//! The metadata of a value, and its encoding.

use serde::{Deserialize, Serialize, Serializer};

/// The metadata of a value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Encoded<String>")]
pub struct Metadata {
    /// The `Content-Type` for reads.
    pub content_type: Option<String>,
    /// The wall-clock [timestamp](crate::record::timestamp_from_millis) after which the value counts as deleted.
    pub expires: Option<u64>,
}

/// The serialized form of [`Metadata`]. The first two variants must encode exactly like `None` and `Some`, because
/// releases before 3.6 stored only the content type, as an `Option`. Such old records remain on disk until their keys
/// are written again.
#[derive(Serialize, Deserialize)]
enum Encoded<S> {
    Plain,
    Typed(S),
    Expiring(Option<S>, u64),
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = match (self.content_type.as_deref(), self.expires) {
            (None, None) => Encoded::Plain,
            (Some(content_type), None) => Encoded::Typed(content_type),
            (content_type, Some(expires)) => Encoded::Expiring(content_type, expires),
        };
        encoded.serialize(serializer)
    }
}

impl From<Encoded<String>> for Metadata {
    fn from(encoded: Encoded<String>) -> Self {
        match encoded {
            Encoded::Plain => Self::default(),
            Encoded::Typed(content_type) => Self { content_type: Some(content_type), expires: None },
            Encoded::Expiring(content_type, expires) => Self { content_type, expires: Some(expires) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_value_is_encoded_as_in_older_releases() {
        for content_type in [None, Some("a/b".to_owned())] {
            for expires in [None, Some(7)] {
                let metadata = Metadata { content_type: content_type.clone(), expires };
                let bytes = postcard::to_stdvec(&metadata).unwrap();
                assert_eq!(bytes == postcard::to_stdvec(&content_type).unwrap(), expires.is_none());
                assert_eq!(postcard::from_bytes(&bytes), Ok(metadata));
            }
        }
    }
}
