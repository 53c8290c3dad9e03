//! The fuzz targets for requests of etcd's API, and for passwords and tokens; see `crate::fuzz`.

use bytes::Bytes;
use muster_etcd_wire::grpc::{self, Deframer};
use muster_etcd_wire::json::Json;
use muster_etcd_wire::messages::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RoleGrantPermissionRequest, TxnRequest, WatchRequest,
};
use muster_server::service::etcd::parse_permission;
use muster_store::model::auth::users::{Secrets, UserChange, Users};

use super::{Codec, kv};
use crate::login::{self, Authenticator};
use crate::state::WriteLimits;

const LIMITS: WriteLimits = WriteLimits { value_size: 64, txn_operations: 128 };

/// Fuzzes request decoding. `bytes` is parsed as a gRPC stream that arrives in small chunks, and again as JSON.
pub(crate) fn request(bytes: &[u8]) {
    let mut deframer = Deframer::default();
    for piece in bytes.chunks(7) {
        deframer.push(piece);
        while let Ok(Some(message)) = deframer.try_next_message(1 << 10) {
            fuzz_message(Codec::Grpc, message);
        }
    }
    fuzz_message(Codec::Json, Bytes::copy_from_slice(bytes));
    let _ = grpc::parse_timeout_header(bytes);
}

fn fuzz_message(codec: Codec, bytes: Bytes) {
    let _ = codec.decode::<WatchRequest>(bytes.clone());
    let _ = codec
        .decode::<RoleGrantPermissionRequest>(bytes.clone())
        .map(|request| request.perm.as_ref().map(parse_permission));
    let Ok(request) = codec.decode::<TxnRequest>(bytes) else { return };
    assert_eq!(grpc::decode_message(grpc::encode_frame(&request).slice(5..)).as_ref(), Ok(&request));
    assert_eq!(Codec::Json.decode(request.to_json().into()).as_ref(), Ok(&request));
    // Every replica must decode the same transaction from the log.
    if let Ok((txn, _)) = kv::validate_txn(request, LIMITS) {
        assert_eq!(postcard::from_bytes(&postcard::to_vec(&txn).unwrap()), Ok(txn));
    }
}

pub(crate) fn request_samples() -> Vec<Vec<u8>> {
    let key = Bytes::from("a");
    let range_end = Bytes::from("c");
    let range =
        RangeRequest { key: key.clone(), range_end: range_end.clone(), limit: 2, sort_target: 3, ..Default::default() };
    let put = PutRequest { key: key.clone(), value: "1".into(), lease: 7, prev_kv: true, ..Default::default() };
    let compare = vec![Compare { key: key.clone(), target: 2, mod_revision: 9, ..Default::default() }];
    let inner = TxnRequest { compare, success: vec![put.into(), range.into()], failure: Vec::new() };
    let delete = DeleteRangeRequest { key, range_end, prev_kv: true };
    let outer = TxnRequest { compare: Vec::new(), success: vec![inner.clone().into()], failure: vec![delete.into()] };
    assert!(kv::validate_txn(outer.clone(), LIMITS).is_ok());
    vec![
        grpc::encode_frame(&inner).into(),
        grpc::encode_frame(&outer).into(),
        inner.to_json(),
        outer.to_json(),
        b"500m".into(),
    ]
}

/// Fuzzes the parsing of the `Authorization` header. No input may pass as a valid token, because the fuzzer does not
/// know the signing key.
pub(crate) fn credentials(bytes: &[u8]) {
    let user = UserChange::AddUser("alice".to_owned(), Secrets { hash: None, signer: [7; 32] });
    assert!(
        Authenticator::new(None, Default::default())
            .check_token(bytes, &Users::default().apply_changes(&[user]).unwrap())
            .is_none()
    );
    let _ = (login::parse_basic_credentials(bytes), login::parse_password_hash(&String::from_utf8_lossy(bytes)));
}

pub(crate) fn credentials_samples() -> Vec<Vec<u8>> {
    let hash = "JDJhJDEwJE45cW84dUxPaWNrZ3gyWk1SWm9NeWVJalpBZ2NmbDdwOTJsZEd4YWQ2OExKWmRMMTdsaFd5";
    assert!(login::parse_password_hash(hash).is_ok());
    ["Basic YWxpY2U6c2VjcmV0", "Bearer AAAA_____wBhbGljZQ.AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA", hash]
        .map(Vec::from)
        .to_vec()
}
