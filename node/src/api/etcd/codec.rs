//! The two encodings of messages.

use bytes::Bytes;
use muster_etcd::json::{self, Json};
use muster_etcd::messages::{Event, KeyValue, RangeResponse, WatchResponse};
use muster_etcd::{Code, Message, Status, grpc};

/// The encoding of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Codec {
    Grpc,
    Json,
}

impl Codec {
    pub(super) fn decode<M: Message>(self, request: Bytes) -> Result<M, Status> {
        match self {
            Self::Grpc => grpc::decode(request),
            Self::Json if request.trim_ascii().is_empty() => Ok(M::default()),
            Self::Json => serde_json::from_slice(&request)
                .map_err(|error| error.to_string())
                .and_then(|value| M::read(&value, &[]))
                .map_err(|error| {
                    Status::new(Code::InvalidArgument, format!("the body is not the JSON of this call: {error:.300}"))
                }),
        }
    }

    /// The only response of a call.
    pub(super) fn encode(self, response: &impl Message) -> Bytes {
        match self {
            Self::Grpc => grpc::frame(response),
            Self::Json => response.to_json().into(),
        }
    }

    /// A response in a stream.
    pub(super) fn encode_item(self, response: &impl Message) -> Bytes {
        match self {
            Self::Grpc => grpc::frame(response),
            Self::Json => [b"{\"result\":", &response.to_json()[..], b"}\n"].concat().into(),
        }
    }

    /// An event for [`Self::encode_events`].
    pub(super) fn encode_event(self, event: Event) -> Bytes {
        match self {
            Self::Grpc => prost::Message::encode_to_vec(&WatchResponse { events: vec![event], ..Default::default() }),
            Self::Json => event.to_json(),
        }
        .into()
    }

    /// The parts of a watch's response. `head` has all of its fields except the events.
    pub(super) fn encode_events(self, head: &WatchResponse, mut events: Vec<Bytes>) -> Vec<Bytes> {
        match self {
            _ if events.is_empty() => vec![self.encode_item(head)],
            Self::Grpc => {
                let head = prost::Message::encode_to_vec(head);
                let prefix = grpc::prefix((head.len() + events.iter().map(Bytes::len).sum::<usize>()) as u32);
                events.insert(0, [&prefix[..], &head].concat().into());
                events
            }
            Self::Json => {
                let mut head = head.to_json();
                head.pop();
                let mut parts = vec![[b"{\"result\":", &head[..], b",\"events\":["].concat().into()];
                parts.extend(events.into_iter().flat_map(|event| [Bytes::from_static(b","), event]).skip(1));
                parts.push(Bytes::from_static(b"]}}\n"));
                parts
            }
        }
    }

    /// The beginning of a long response. Further keys follow, which take `rest` bytes in protobuf.
    pub(super) fn begin_range(self, first: RangeResponse, rest: usize) -> Result<Bytes, Status> {
        use prost::Message;
        Ok(match self {
            Self::Grpc => {
                let too_long = |_| Status::new(Code::ResourceExhausted, "the response exceeds 2 GiB; set a limit");
                let length = i32::try_from(first.encoded_len() + rest).map_err(too_long)?;
                [&grpc::prefix(length as u32), &first.encode_to_vec()[..]].concat().into()
            }
            Self::Json => {
                let mut text = RangeResponse { kvs: Vec::new(), ..first }.to_json();
                text.pop();
                json::write_field("kvs", &first.kvs, &[], &mut text);
                text.pop();
                text.into()
            }
        })
    }

    /// Further keys of a long response. Protobuf appends the items of a field that comes again.
    pub(super) fn continue_range(self, kvs: Vec<KeyValue>, is_last: bool) -> Bytes {
        match self {
            Self::Grpc => prost::Message::encode_to_vec(&RangeResponse { kvs, ..RangeResponse::default() }).into(),
            Self::Json => {
                let array = kvs.to_json();
                [b",", &array[1..array.len() - 1], if is_last { "]}" } else { "" }.as_bytes()].concat().into()
            }
        }
    }
}
