//! Fuzz targets for the data from peers, and for the file `witness`; see `crate::fuzz`.

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::rollback;
use super::transport::snapshot_stream;
use super::types::{Batch, Payload, TypeConfig};
use super::wire::{AdminCall, AppendResponse, Call, DiskReport, FollowerState, PeerRecord, Refusal, Response};
use crate::fuzz::same_again;
use crate::model::{Operation, Write};
use crate::peers::frame::{self, FrameReader};
use crate::peers::greeting::{Hello, Welcome};

/// Reads the bytes as frames of every type that a connection may carry.
pub(crate) fn frames(bytes: &[u8]) {
    read::<Hello>(bytes);
    read::<Welcome>(bytes);
    read::<Call>(bytes);
    read::<Response>(bytes);
    read::<AppendEntriesRequest<TypeConfig>>(bytes);
    read::<AppendResponse>(bytes);
    read::<SnapshotResponse<TypeConfig>>(bytes);
    snapshot_stream::fuzz_decode(bytes);
}

fn read<T: DeserializeOwned + Serialize>(bytes: &[u8]) {
    for mut reader in [FrameReader::new(bytes), FrameReader::for_greeting(bytes)] {
        while let Some(Ok(Some((number, message)))) = reader.next::<T>().now_or_never() {
            let mut again = BytesMut::new();
            frame::put(&mut again, number, &message).expect("a decoded message can be encoded");
            again.advance(12);
            same_again::<T>(&again);
        }
    }
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    fn framed<T: Serialize>(message: &T) -> Vec<u8> {
        let mut buffer = BytesMut::new();
        frame::put(&mut buffer, 7, message).unwrap();
        buffer.to_vec()
    }
    let id = Uuid::from_u128(5);
    let record = PeerRecord { voters: vec![id; 3], membership_index: Some(9), votes: true, ..PeerRecord::default() };
    let mut samples = vec![
        framed(&Hello { cluster_id: Some(id) }),
        framed(&Welcome::Granted),
        framed(&Welcome::NotReady("starting".to_owned())),
        framed(&Call::Ping),
        framed(&Response::Probe(Box::default())),
        framed(&Call::ReadIndex(Some(FollowerState { term: 3, applied: 300 }))),
        framed(&Call::Election(vec![1, 2, 3])),
        framed(&Call::Admin(AdminCall::Leave(id))),
        framed(&Call::Report(DiskReport { mark: Default::default(), full: true })),
        framed(&Call::Write(writes())),
        framed(&Response::Recall(record)),
        framed(&Response::ReadIndex(Err(Refusal::NotLeader(Some(id))))),
        framed(&snapshot_stream::sample_message()),
    ];
    // Several frames in a row.
    samples.push([samples[0].clone(), samples[3].clone(), samples[7].clone()].concat());
    samples
}

fn writes() -> Vec<Write> {
    let delete = Operation::DeletePrefix("a/".into());
    vec![delete.into(); 2]
}

/// Payloads of log entries.
pub(crate) fn payloads() -> Vec<Vec<u8>> {
    let payloads = [Payload::Blank, Payload::Normal(Batch::new(7, writes()))];
    let mut bytes: Vec<Vec<u8>> = payloads.iter().map(|payload| postcard::to_stdvec(payload).unwrap()).collect();
    bytes.push(Vec::new());
    bytes
}

/// Decodes the bytes as a `witness` file.
pub(crate) fn witness(bytes: &[u8]) {
    rollback::fuzz_decode(bytes);
}

pub(crate) fn witness_samples() -> Vec<Vec<u8>> {
    (0..4).map(rollback::sample_file).collect()
}
