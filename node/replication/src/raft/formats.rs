//! The layouts of what replication stores and sends; see [`muster_test_support::formats`].

use bytes::BytesMut;
use muster_test_support::formats::Section;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};

use super::transport::snapshot_space::OfferResponse;
use super::transport::snapshot_stream;
use super::types::{NodeId, Payload, StoredMembership, TypeConfig, Vote};
use super::vote_guard;
use super::wire::{AppendFrame, AppendResponse, Call, ControlCall, DiskReport, LeaderRefusal, Response};
use crate::member_list::{NodeMetadata, Phase};
use crate::peers::frame::encode_frame;
use crate::peers::tagged::Tagged;

#[test]
fn the_records_of_raft_keep_their_layout() {
    let mut section = Section::new("Raft's records");
    section
        .layout::<Payload>("an entry of the log")
        .layout::<Vote>("the vote")
        .layout::<StoredMembership>("the row mmembership")
        .bytes("the file witness", vote_guard::sample_file(3))
        .refers_to(&["Write"]);
    section.assert_reviewed();
}

#[test]
fn compact_messages_keep_their_layout() {
    let mut frame = BytesMut::new();
    encode_frame(&mut frame, 7, &Call::Ping).unwrap();
    // This message is valid both as a control request and as its response.
    let report = ControlCall::Report(DiskReport { mark: Default::default(), full: true });
    let control = postcard::from_bytes(&postcard::to_vec(&Tagged(report)).unwrap()).unwrap();
    // openraft encodes the node of a leader id as an `Option`, but refuses `None`.
    let leader_id = Vote::new(1, NodeId::default()).leader_id;
    let mut section = Section::with_samples("Messages of replication", control, leader_id);
    section
        .bytes("a frame", frame)
        .layout::<AppendFrame<AppendEntriesRequest<TypeConfig>>>("stream 16, request")
        .layout::<AppendResponse>("stream 16, response")
        .layout::<Call>("stream 17, request")
        .layout_with_results::<Response>("stream 17, response", "Response")
        .layout::<snapshot_stream::Message>("stream 18, request")
        .layout::<OfferResponse>("stream 18, response to the offer")
        .layout::<SnapshotResponse<TypeConfig>>("stream 18, response to the end")
        .layout::<NodeMetadata>("a node's metadata in gossip");
    section.variants::<LeaderRefusal>().variants::<Phase>();
    section.refers_to(&["EntryPayload", "LogId", "Outcome", "StoredMembership", "Vote", "Write"]);
    section.assert_reviewed();
}
