//! Counts the elements of a request before it is decoded.
//!
//! A two-byte element, such as an empty condition, takes over a hundred bytes once it is decoded, so limiting a
//! request's length does not bound its memory. Malformed input is left for the decoder to reject.

use prost::encoding::{WireType, decode_key, decode_varint};

/// The field of a `RequestOp` that holds a nested transaction.
const NESTED_TXN: u32 = 4;
/// The field of a `TxnRequest` that holds its conditions. The other fields hold operations.
const COMPARE: u32 = 1;

/// Returns the approximate number of array items and object members in a JSON text.
pub(super) fn count_json_elements(text: &[u8]) -> usize {
    let mut count = 0;
    let mut rest = text;
    while let Some(byte) = rest.split_off_first() {
        match byte {
            b'"' => rest = skip_json_string(rest),
            b',' | b'[' | b'{' => count += 1,
            _ => {}
        }
    }
    count
}

/// Returns the text after the quote that ends a string. A large request is mostly one string, so this must be fast.
fn skip_json_string(mut text: &[u8]) -> &[u8] {
    while let Some(at) = memchr::memchr2(b'"', b'\\', text) {
        if text[at] == b'"' {
            return &text[at + 1..];
        }
        text = text.get(at + 2..).unwrap_or_default();
    }
    &[]
}

/// Returns whether a protobuf `TxnRequest` has more than `limit` conditions and operations, including nested ones.
pub(super) fn txn_exceeds_operation_limit(request: &[u8], limit: usize) -> bool {
    let mut count = 0;
    let mut transactions = vec![request];
    while let Some(mut txn) = transactions.pop() {
        while let Some((field, mut content)) = next_protobuf_field(&mut txn) {
            count += 1;
            while field != COMPARE
                && count <= limit
                && let Some((kind, operation)) = next_protobuf_field(&mut content)
            {
                if kind == NESTED_TXN {
                    transactions.push(operation);
                }
            }
            if count > limit {
                return true;
            }
        }
    }
    false
}

/// Consumes the next field and returns its number and content. The content is empty unless it is length-delimited.
fn next_protobuf_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (field, wire_type) = decode_key(message).ok()?;
    let length = match wire_type {
        WireType::LengthDelimited => usize::try_from(decode_varint(message).ok()?).ok()?,
        WireType::Varint => decode_varint(message).ok().map(|_| 0)?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    let content = message.split_off(..length)?;
    Some((field, if wire_type == WireType::LengthDelimited { content } else { &[] }))
}

#[cfg(test)]
mod tests {
    use muster_etcd_wire::messages::{Compare, RequestOp, TxnRequest};
    use prost::Message;

    use super::*;

    #[test]
    fn punctuation_in_json_strings_is_not_counted() {
        assert_eq!(count_json_elements(br#"{"a":[1,2,{}],"b":"\",[{\\"}"#), 6);
        assert_eq!(count_json_elements(br#"["unfinished,\"#), 1);
    }

    #[test]
    fn nested_transactions_are_counted() {
        let inner = TxnRequest { compare: vec![Compare::default(); 3], ..TxnRequest::default() };
        let nested = RequestOp { request_txn: Some(inner.into()), ..RequestOp::default() };
        let request = TxnRequest { failure: vec![nested; 2], ..TxnRequest::default() }.encode_to_vec();
        assert!(!txn_exceeds_operation_limit(&request, 8));
        assert!(txn_exceeds_operation_limit(&request, 7));
        // The decoder skips an unknown field, so that field must not end the count.
        assert!(txn_exceeds_operation_limit(&[b"\x48\x01", &request[..]].concat(), 8));
    }
}
