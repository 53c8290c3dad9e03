//! The layouts of the log's files; see [`muster_test_support::formats`].

use muster_test_support::formats::Section;

use crate::log::control::{LogWatermarks, encode_slot};
use crate::log::record::{Kind, RecordHeader, SegmentTag, encode_record};
use crate::log::segment::{FIRST_RECORD_OFFSET, Header};

#[test]
fn the_files_of_the_log_keep_their_layout() {
    let tag = SegmentTag { reuse_count: 1, salt: 0xa7_a6a5_a4a3_a2a1 };
    let mut section = Section::new("Log files");
    section.bytes("a segment's header", Header { tag, size: 2, previous_end: 3, previous_checksum: 4 }.encode().0);
    section.text("the offset of the first record", &FIRST_RECORD_OFFSET.to_string());
    for (label, kind, payload) in [("an entry", Kind::Entry, "ab"), ("a truncation", Kind::Truncate, "")] {
        let mut record = Vec::new();
        let head = RecordHeader { kind, tag, index: 3, term: 4, previous: 5, synced: 6 };
        encode_record(&head, payload.as_bytes(), &mut record);
        section.bytes(label, record);
    }
    section.bytes("a slot of the control file", encode_slot(2, 3, b"content"));
    section.layout::<LogWatermarks>("the watermarks").refers_to(&["Position"]);
    section.assert_reviewed();
}
