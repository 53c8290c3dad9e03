//! The layouts of the ring's rows and log entries; see [`muster_test_support::formats`].

use bytes::Bytes;
use muster_ring_core::{Actor, CausalContext, Metadata, Record, Write};
use muster_test_support::formats::Section;

use crate::ring::rows::{RingKey, build_index_rows};

#[test]
fn the_rows_of_the_ring_keep_their_layout() {
    let key = RingKey::new(1, b"key");
    let mut section = Section::new("Rows of the ring");
    section.bytes("name of a record", &key.0).layout::<Record>("d").layout::<(Bytes, Record)>("an entry of the log");
    for (label, value, expires) in [("a value", Some("value"), Some(9)), ("a tombstone", None, None)] {
        let (value, metadata) = (value.map(Bytes::from), Metadata { content_type: None, expires });
        let write =
            Write { id: 2, is_repeated: false, actor: Actor(3), now: 4, seen: CausalContext::All, value, metadata };
        let mut record = Record::default();
        record.apply_write(write).unwrap();
        for (name, value) in build_index_rows(&key, &record) {
            section.bytes(&format!("name and value of an index row of {label}"), [&name[..], &value[..]].concat());
        }
        // Owners compare their digests, and clients take a context to any node.
        section.bytes(&format!("digest of {label}"), key.record_digest(&record).to_le_bytes());
        section.text(&format!("context of {label}"), &record.encode_client_context(key.key(), |_| true));
    }
    section.assert_reviewed();
}
