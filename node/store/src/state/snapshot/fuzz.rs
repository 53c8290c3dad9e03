//! Fuzz entry points for snapshots; see `crate::fuzz`.

use super::frame::{self, Frame};

/// Fuzzes the parsing of one snapshot frame.
pub(crate) fn fuzz_snapshot_frame(bytes: &[u8]) {
    let _ = frame::parse_frame(bytes, 0);
    if bytes.len() < 17 {
        return;
    }
    let bytes = frame::finish_frame(bytes.to_vec());
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[8..16]);
    if let Ok(Frame::Rows(content)) = frame::parse_frame(&bytes, u64::from_le_bytes(number)) {
        let mut read = 0;
        for row in frame::parse_rows(content) {
            let Ok((key, value)) = row else { break };
            read += 8 + key.len() + value.len();
            crate::state::fuzz::fuzz_state_row(value);
        }
        assert!(read <= content.len());
    }
}

pub(crate) fn snapshot_samples() -> Vec<Vec<u8>> {
    let mut rows = frame::begin_rows_frame(1, 100);
    frame::add_row(&mut rows, b"\x00a", b"value");
    frame::add_row(&mut rows, b"\x01", &[]);
    vec![
        frame::encode_head_frame(frame::VERSION),
        frame::encode_events_frame(2, Default::default(), b"record"),
        frame::finish_frame(rows),
        frame::encode_end_frame(2, 2),
    ]
}
