//! Fuzz targets for the data from peers, and for the file `witness`; see `crate::fuzz`.

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use muster_store::model::{Author, Operation, Write};
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::transport::snapshot_stream;
use super::types::{Batch, Payload, TypeConfig};
use super::vote_guard;
use super::wire::{
    AdminCall, AppendResponse, Call, ControlCall, ControlResponse, DiskReport, FollowerState, LeaderRefusal,
    PeerRecord, Response,
};
use crate::fuzz::assert_encoding_round_trips;
use crate::peers::frame::{self, FrameReader};
use crate::peers::greeting::{Hello, Welcome};
use crate::peers::tagged::Tagged;

/// Reads the bytes as frames of every type that a connection may carry.
pub(crate) fn fuzz_peer_frames(bytes: &[u8]) {
    decode_frames_as::<Tagged<Hello>>(bytes);
    decode_frames_as::<Tagged<Welcome>>(bytes);
    decode_frames_as::<Call>(bytes);
    decode_frames_as::<Response>(bytes);
    decode_frames_as::<AppendEntriesRequest<TypeConfig>>(bytes);
    decode_frames_as::<AppendResponse>(bytes);
    decode_frames_as::<SnapshotResponse<TypeConfig>>(bytes);
    snapshot_stream::fuzz_decode(bytes);
}

fn decode_frames_as<T: DeserializeOwned + Serialize>(bytes: &[u8]) {
    for mut reader in [FrameReader::new(bytes), FrameReader::for_handshake(bytes)] {
        while let Some(Ok(Some((number, message)))) = reader.next_frame::<T>().now_or_never() {
            let mut again = BytesMut::new();
            frame::encode_frame(&mut again, number, &message).expect("a decoded message can be encoded");
            again.advance(12);
            assert_encoding_round_trips::<T>(&again);
        }
    }
}

pub(crate) fn frame_samples() -> Vec<Vec<u8>> {
    fn to_frame_bytes<T: Serialize>(message: &T) -> Vec<u8> {
        let mut buffer = BytesMut::new();
        frame::encode_frame(&mut buffer, 7, message).unwrap();
        buffer.to_vec()
    }
    let call = |call| Call::Control(Tagged(call));
    let response = |response| Response::Control(Tagged(response));
    let id = Uuid::from_u128(5);
    let record = PeerRecord { voters: vec![id; 3], membership_index: Some(9), votes: true, ..PeerRecord::default() };
    let mut samples = vec![
        to_frame_bytes(&Tagged(Hello { cluster_id: Some(id), ..Hello::default() })),
        to_frame_bytes(&Tagged(Welcome::Granted {})),
        to_frame_bytes(&Tagged(Welcome::NotReady { why: "starting".to_owned() })),
        to_frame_bytes(&Call::Ping),
        to_frame_bytes(&response(ControlResponse::Probe(Box::default()))),
        to_frame_bytes(&Call::ReadIndex(Some(FollowerState { term: 3, applied: 300, leader_run_id: Some(7) }))),
        to_frame_bytes(&call(ControlCall::Election { message: "123".into() })),
        to_frame_bytes(&call(ControlCall::Admin { call: AdminCall::Leave(id), author: Author::Node })),
        to_frame_bytes(&call(ControlCall::Report(DiskReport { mark: Default::default(), full: true }))),
        to_frame_bytes(&Call::Write(sample_writes(), Default::default())),
        to_frame_bytes(&response(ControlResponse::Recall(record.into()))),
        to_frame_bytes(&Response::ReadIndex(Err(LeaderRefusal::NotLeader(Some(id))))),
        to_frame_bytes(&snapshot_stream::sample_message()),
    ];
    // Several frames in a row.
    samples.push([samples[0].clone(), samples[3].clone(), samples[7].clone()].concat());
    samples
}

fn sample_writes() -> Vec<Write> {
    let delete = Operation::DeletePrefix("a/".into());
    vec![delete.into(); 2]
}

/// Returns encoded log entry payloads, as seeds for the fuzzer.
pub(crate) fn payload_samples() -> Vec<Vec<u8>> {
    let payloads = [Payload::Blank, Payload::Normal(Batch::new(7, sample_writes()))];
    let mut bytes: Vec<Vec<u8>> = payloads.iter().map(|payload| postcard::to_vec(payload).unwrap()).collect();
    bytes.push(Vec::new());
    bytes
}

/// Decodes the bytes as a `witness` file.
pub(crate) fn fuzz_witness_file(bytes: &[u8]) {
    vote_guard::fuzz_decode(bytes);
}

pub(crate) fn witness_samples() -> Vec<Vec<u8>> {
    (0..4).map(vote_guard::sample_file).collect()
}
