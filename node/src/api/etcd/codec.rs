//! The two encodings of messages.

use bytes::Bytes;
use muster_etcd_wire::json::{self, Json};
use muster_etcd_wire::messages::{DeleteRangeResponse, Event, KeyValue, RangeResponse, WatchResponse};
use muster_etcd_wire::{Code, Message, Method, Status, grpc};

use crate::api::complexity;
use crate::api::state::WriteLimits;

/// The encoding of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::api) enum Codec {
    Grpc,
    Json,
}

impl Codec {
    /// Refuses a request that would take far more memory than its length once it is decoded.
    pub(super) fn check_complexity(self, method: Method, request: &[u8], limits: WriteLimits) -> Result<(), Status> {
        let is_too_complex = match self {
            Self::Grpc => method == Method::Txn && complexity::txn_exceeds(request, limits.nested_operations()),
            Self::Json => complexity::json_elements(request) > limits.json_elements(),
        };
        match (is_too_complex, method) {
            (false, _) => Ok(()),
            (true, Method::Txn) => Err(Status::TOO_MANY_OPERATIONS),
            (true, _) => Err(Status::TOO_LARGE),
        }
    }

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
    pub(super) fn encode_events(self, head: &WatchResponse, events: Vec<Bytes>) -> Vec<Bytes> {
        if events.is_empty() {
            return vec![self.encode_item(head)];
        }
        let beginning = self.begin_events(head, events.iter().map(Bytes::len).sum());
        self.continue_events(Some(beginning), events, true)
    }

    /// The beginning of a watch's response whose encoded events take `length` bytes.
    pub(super) fn begin_events(self, head: &WatchResponse, length: usize) -> Bytes {
        match self {
            Self::Grpc => {
                let head = prost::Message::encode_to_vec(head);
                [&grpc::prefix((head.len() + length) as u32)[..], &head].concat().into()
            }
            Self::Json => {
                let mut head = head.to_json();
                head.pop();
                [b"{\"result\":", &head[..], b",\"events\":["].concat().into()
            }
        }
    }

    /// The parts for some events of that response. The first events follow its `beginning`.
    pub(super) fn continue_events(self, beginning: Option<Bytes>, events: Vec<Bytes>, is_last: bool) -> Vec<Bytes> {
        let is_first = beginning.is_some();
        let mut parts = Vec::from_iter(beginning);
        match self {
            Self::Grpc => parts.extend(events),
            Self::Json => {
                let with_commas = events.into_iter().flat_map(|event| [Bytes::from_static(b","), event]);
                parts.extend(with_commas.skip(usize::from(is_first)));
                if is_last {
                    parts.push(Bytes::from_static(b"]}}\n"));
                }
            }
        }
        parts
    }

    /// The beginning of a long response. `head` has all its fields except the keys. After the `first` keys follow more,
    /// which take `rest` bytes in protobuf.
    pub(super) fn begin_keys<R: WithKeys>(self, head: R, first: Vec<KeyValue>, rest: usize) -> Result<Bytes, Status> {
        Ok(match self {
            Self::Grpc => {
                let beginning = [head.encode_to_vec(), R::of_keys(first).encode_to_vec()].concat();
                let too_long =
                    |_| Status::new(Code::ResourceExhausted, "the response exceeds 2 GiB; ask for fewer keys");
                let length = i32::try_from(beginning.len() + rest).map_err(too_long)?;
                [&grpc::prefix(length as u32), &beginning[..]].concat().into()
            }
            Self::Json => {
                let mut text = head.to_json();
                text.pop();
                json::write_field(R::FIELD, &first, &[], &mut text);
                text.pop();
                text.into()
            }
        })
    }

    /// Further keys of a long response. Protobuf appends the items of a field that comes again.
    pub(super) fn continue_keys<R: WithKeys>(self, kvs: Vec<KeyValue>, is_last: bool) -> Bytes {
        match self {
            Self::Grpc => R::of_keys(kvs).encode_to_vec().into(),
            Self::Json => {
                let array = kvs.to_json();
                [b",", &array[1..array.len() - 1], if is_last { "]}" } else { "" }.as_bytes()].concat().into()
            }
        }
    }
}

/// A response with a list of keys that may be sent in pieces.
pub(super) trait WithKeys: Message {
    /// The name of the list in JSON.
    const FIELD: &str;

    /// A response with only these keys.
    fn of_keys(kvs: Vec<KeyValue>) -> Self;
}

impl WithKeys for RangeResponse {
    const FIELD: &str = "kvs";

    fn of_keys(kvs: Vec<KeyValue>) -> Self {
        Self { kvs, ..Self::default() }
    }
}

impl WithKeys for DeleteRangeResponse {
    const FIELD: &str = "prev_kvs";

    fn of_keys(prev_kvs: Vec<KeyValue>) -> Self {
        Self { prev_kvs, ..Self::default() }
    }
}
