//! The fuzz targets for backups and for snapshot files of etcd; see `crate::fuzz`.

use std::io::Cursor;

use muster_api::backup::{FORMAT, MAGIC, RingRecord, read_header};
use muster_etcd_wire::messages::KeyValue;
use muster_store::model::backup::Item;
use prost::Message;

use super::bolt::{Bolt, fnv1a_hash};
use super::etcd;
use crate::service::backup::{BackupHeader, append_frame, decode_next_frame};
use crate::service::etcd::from_etcd_key_value;

pub(crate) fn backup(mut bytes: &[u8]) {
    if matches!(read_header(&mut bytes), Ok(true)) && decode_next_frame::<BackupHeader>(&mut bytes).is_ok() {
        while decode_next_frame::<Item>(&mut bytes).is_ok_and(|item| item != Item::End) {}
        while decode_next_frame::<Option<RingRecord>>(&mut bytes).is_ok() {}
    }
}

pub(crate) fn backup_samples() -> Vec<Vec<u8>> {
    let key = Item::Key(
        "a".into(),
        Some(from_etcd_key_value(KeyValue { value: "1".into(), lease: 3, ..KeyValue::default() }).into()),
    );
    let file = |item: &Item| {
        let mut bytes = [&MAGIC[..], &FORMAT.to_le_bytes()].concat();
        append_frame(&BackupHeader { cluster: None, revision: 7, made: 1 }, &mut bytes).unwrap();
        [item, &Item::End].into_iter().for_each(|item| append_frame(item, &mut bytes).unwrap());
        bytes
    };
    [Item::Users(Default::default()), key, Item::Key("deleted".into(), None)].iter().map(file).collect()
}

pub(crate) fn etcd_snapshot(bytes: &[u8]) {
    count_snapshot_items(bytes);
}

fn count_snapshot_items(bytes: &[u8]) -> usize {
    let mut keys = 0;
    if let Ok(Some(mut file)) = Bolt::open(Cursor::new(bytes)) {
        let _ = etcd::read_header(&mut file);
        let _ = etcd::for_each_item(&mut file, &mut |_| {
            keys += 1;
            Ok(())
        });
    }
    keys
}

pub(crate) fn etcd_snapshot_samples() -> Vec<Vec<u8>> {
    [("", 0), ("1", 0), ("1", 3)].map(|(value, lease)| build_etcd_snapshot(value, lease)).into()
}

/// Builds a bbolt file with 128-byte pages: two meta pages, the bucket list, a branch, and a leaf with one key.
pub(super) fn build_etcd_snapshot(value: &'static str, lease: i64) -> Vec<u8> {
    let words = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
    let leaf = |key: &[u8], value: &[u8]| {
        [&words(&[0, 0, 2 | 1 << 16, 0, 0, 16, key.len() as u32, value.len() as u32]), key, value].concat()
    };
    let mut meta = words(&[0, 0, 4, 0, 0xED0C_DAED, 2, 128, 0, 2, 0, 0, 0, 0, 0, 5, 0, 1, 0]);
    meta.extend(fnv1a_hash(&meta[16..]).to_le_bytes());
    let kv = KeyValue { key: "a".into(), value: value.into(), lease, ..KeyValue::default() }.encode_to_vec();
    let pages = [
        meta.clone(),
        meta,
        leaf(b"key", &words(&[3, 0, 0, 0])),
        words(&[3, 0, 1 | 1 << 16, 0, 16, 0, 4, 0]),
        leaf(&[1; 17], &kv),
    ];
    let file: Vec<u8> = pages.into_iter().flat_map(|page| page.into_iter().chain([0; 128]).take(128)).collect();
    assert_eq!(count_snapshot_items(&file), 1);
    file
}
