//! Encodes and decodes messages as protobuf or JSON.

use bytes::Bytes;
use muster_etcd_wire::json::{self, Json};
use muster_etcd_wire::messages::{DeleteRangeResponse, Event, KeyValue, RangeResponse, WatchResponse};
use muster_etcd_wire::{Code, Message, Method, Status, grpc};

use crate::complexity;
use crate::state::WriteLimits;

/// The encoding of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Codec {
    Grpc,
    Json,
}

impl Codec {
    /// Rejects a request that would take far more memory once decoded than its length suggests.
    pub(super) fn check_complexity(self, method: Method, request: &[u8], limits: WriteLimits) -> Result<(), Status> {
        let is_too_complex = match self {
            Self::Grpc => {
                method == Method::Txn
                    && complexity::txn_exceeds_operation_limit(request, limits.max_nested_operations())
            }
            Self::Json => complexity::count_json_elements(request) > limits.max_json_elements(),
        };
        match (is_too_complex, method) {
            (false, _) => Ok(()),
            (true, Method::Txn) => Err(Status::TOO_MANY_OPERATIONS),
            (true, _) => Err(Status::TOO_LARGE),
        }
    }

    pub(super) fn decode<M: Message>(self, request: Bytes) -> Result<M, Status> {
        match self {
            Self::Grpc => grpc::decode_message(request),
            Self::Json if request.trim_ascii().is_empty() => Ok(M::default()),
            Self::Json => {
                let value: serde_json::Value = serde_json::from_slice(&request).map_err(invalid_json_status)?;
                M::read(&value, &[]).map_err(invalid_json_status)
            }
        }
    }

    /// Encodes the response to a unary call.
    pub(super) fn encode(self, response: &impl Message) -> Bytes {
        match self {
            Self::Grpc => grpc::encode_frame(response),
            Self::Json => {
                // A buffer that grows would need twice the memory while it is copied.
                let mut text = Vec::with_capacity(response.encoded_len() / 2 * 3);
                response.write(&[], &mut text);
                text.into()
            }
        }
    }

    /// Encodes one response of a stream.
    pub(super) fn encode_stream_item(self, response: &impl Message) -> Bytes {
        match self {
            Self::Grpc => grpc::encode_frame(response),
            Self::Json => [b"{\"result\":", &response.to_json()[..], b"}\n"].concat().into(),
        }
    }

    /// Encodes an event for [`Self::encode_watch_response`].
    pub(super) fn encode_event(self, event: Event) -> Bytes {
        match self {
            Self::Grpc => prost::Message::encode_to_vec(&WatchResponse { events: vec![event], ..Default::default() }),
            Self::Json => event.to_json(),
        }
        .into()
    }

    /// Encodes a watch response as a list of byte buffers to be sent in order. `head` holds all fields except the
    /// events.
    pub(super) fn encode_watch_response(self, head: &WatchResponse, events: Vec<Bytes>) -> Vec<Bytes> {
        if events.is_empty() {
            return vec![self.encode_stream_item(head)];
        }
        let beginning = self.encode_watch_response_start(head, events.iter().map(Bytes::len).sum());
        self.encode_next_events(Some(beginning), events, true)
    }

    /// Encodes the opening bytes of a watch response: `head`, and the framing for events whose encoded size totals
    /// `length` bytes.
    pub(super) fn encode_watch_response_start(self, head: &WatchResponse, length: usize) -> Bytes {
        match self {
            Self::Grpc => {
                let head = prost::Message::encode_to_vec(head);
                [&grpc::encode_length_prefix((head.len() + length) as u32)[..], &head].concat().into()
            }
            Self::Json => {
                let mut head = head.to_json();
                head.pop();
                [b"{\"result\":", &head[..], b",\"events\":["].concat().into()
            }
        }
    }

    /// Encodes the next events of a response that was started with [`Self::encode_watch_response_start`]. Pass the
    /// result of that call as `beginning` with the first events, and `None` afterwards.
    pub(super) fn encode_next_events(self, beginning: Option<Bytes>, events: Vec<Bytes>, is_last: bool) -> Vec<Bytes> {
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

    /// Encodes the start of a range or delete response that is too large to send at once. `head` is the response
    /// without its keys, and `first` is the first batch of keys. `rest` is the protobuf size of all remaining keys,
    /// which is needed because gRPC sends the total length first.
    pub(super) fn encode_key_list_start<R: WithKeys>(
        self,
        head: R,
        first: Vec<KeyValue>,
        rest: usize,
    ) -> Result<Bytes, Status> {
        Ok(match self {
            Self::Grpc => {
                let (head, keys) = (head.encode_to_vec(), R::from_keys(first).encode_to_vec());
                let too_long =
                    |_| Status::new(Code::ResourceExhausted, "the response exceeds 2 GiB; ask for fewer keys");
                let length = i32::try_from(head.len() + keys.len() + rest).map_err(too_long)?;
                [&grpc::encode_length_prefix(length as u32), &head[..], &keys[..]].concat().into()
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

    /// Encodes the next keys of a response that was started with [`Self::encode_key_list_start`]. For protobuf, this is
    /// simply a message with only these keys, because decoders concatenate repeated fields.
    pub(super) fn encode_next_keys<R: WithKeys>(self, kvs: Vec<KeyValue>, is_last: bool) -> Bytes {
        match self {
            Self::Grpc => R::from_keys(kvs).encode_to_vec().into(),
            Self::Json => {
                let array = kvs.to_json();
                [b",", &array[1..array.len() - 1], if is_last { "]}" } else { "" }.as_bytes()].concat().into()
            }
        }
    }
}

/// Returns the status for an unparsable JSON request. The message may quote the request, so it is truncated.
fn invalid_json_status(error: impl std::fmt::Display) -> Status {
    Status::new(Code::InvalidArgument, format!("the body is not valid JSON for this call: {:.300}", error.to_string()))
}

/// A response with a list of keys that may be sent in pieces.
pub(super) trait WithKeys: Message {
    /// The JSON name of the field that contains the keys.
    const FIELD: &str;

    /// Creates a response that contains `kvs` and leaves all other fields at their defaults.
    fn from_keys(kvs: Vec<KeyValue>) -> Self;
}

impl WithKeys for RangeResponse {
    const FIELD: &str = "kvs";

    fn from_keys(kvs: Vec<KeyValue>) -> Self {
        Self { kvs, ..Self::default() }
    }
}

impl WithKeys for DeleteRangeResponse {
    const FIELD: &str = "prev_kvs";

    fn from_keys(prev_kvs: Vec<KeyValue>) -> Self {
        Self { prev_kvs, ..Self::default() }
    }
}
