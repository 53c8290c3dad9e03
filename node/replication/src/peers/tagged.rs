//! The encoding of control messages: MessagePack, with the names of all fields and variants.
//!
//! ```text
//! Hello { cluster_id: None }   ──>   {"cluster_id": nil}
//! ```
//!
//! postcard identifies a field by its position, so a compact message can only grow at its end. In a tagged message, a
//! later release can add a field to any struct. A node skips the fields that it does not know, and a field with
//! `#[serde(default)]` may be missing. In return, the names are part of the protocol. `CONTRIBUTING.md` has the recipe.

use bytes::Bytes;
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::rpc::Request;

/// How deeply a message may be nested. Skipping an unknown field is recursive, so a peer could overflow the stack.
const MAX_DEPTH: usize = 32;

/// A message with tagged fields. In a frame, it is a byte string.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tagged<T>(pub T);

impl<T: Serialize> Serialize for Tagged<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&rmp_serde::to_vec_named(&self.0).map_err(S::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Tagged<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = Bytes::deserialize(deserializer)?;
        let mut decoder = rmp_serde::Deserializer::from_read_ref(&bytes);
        decoder.set_max_depth(MAX_DEPTH);
        T::deserialize(&mut decoder).map(Self).map_err(D::Error::custom)
    }
}

/// A protocol that has only control messages.
impl<Q: Request> Request for Tagged<Q> {
    type Response = Tagged<Q::Response>;

    fn ping() -> Self {
        Self(Q::ping())
    }

    fn is_repeatable(&self) -> bool {
        self.0.is_repeatable()
    }

    fn size_hint(&self) -> usize {
        self.0.size_hint()
    }
}

/// Describes a message for a transcript, with the names that are on the wire. Also checks that the message can be
/// decoded.
#[cfg(test)]
pub(crate) fn describe<T: Serialize + DeserializeOwned>(message: T) -> String {
    let frame = postcard::to_vec(&Tagged(&message)).unwrap();
    let decoded: Tagged<T> = postcard::from_bytes(&frame).unwrap();
    assert_eq!(postcard::to_vec(&decoded).unwrap(), frame);
    format!("{}\n", rmp_serde::to_vec_named(&message).unwrap().escape_ascii())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use postcard::{DeserializerError, UnexpectedEnd};

    use super::*;

    fn send<T: DeserializeOwned>(message: impl Serialize) -> Result<T, DeserializerError<UnexpectedEnd, Infallible>> {
        postcard::from_bytes(&postcard::to_vec(&Tagged(message)).unwrap()).map(|Tagged(message)| message)
    }

    #[test]
    fn the_next_release_can_add_a_field_anywhere() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum Current {
            Probe { reports: Vec<Report>, last: u8 },
            Recall {},
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Report {
            lag: u8,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum Next {
            Recall {
                #[serde(default)]
                added: bool,
            },
            Probe {
                reports: Vec<NextReport>,
                #[serde(default)]
                added: String,
                last: u8,
            },
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct NextReport {
            #[serde(default)]
            added: Vec<u64>,
            lag: u8,
        }

        let current = || Current::Probe { reports: vec![Report { lag: 1 }], last: 2 };
        let next = |text: &str, added| Next::Probe {
            reports: vec![NextReport { added, lag: 1 }],
            added: text.into(),
            last: 2,
        };
        assert_eq!(send(next("new", vec![7])), Ok(current()));
        assert_eq!(send(current()), Ok(next("", Vec::new())));
        assert_eq!(send(Next::Recall { added: true }), Ok(Current::Recall {}));
        assert_eq!(send(Current::Recall {}), Ok(Next::Recall { added: false }));
    }

    #[test]
    fn a_deeply_nested_field_is_an_error() {
        #[derive(Debug, Deserialize)]
        struct Empty {}
        // {"x": [[[ ... nil ]]]}
        let decode = |depth| {
            let message = [&b"\x81\xa1x"[..], &vec![0x91; depth], b"\xc0"].concat();
            postcard::from_bytes::<Tagged<Empty>>(&postcard::to_vec(&Bytes::from(message)).unwrap())
        };
        assert!(decode(5).is_ok() && decode(1_000_000).is_err());
    }
}
