//! Tests of the ring's records on a real disk.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use muster_ring_core::{Actor, CausalContext, Metadata, Write};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::options::Thresholds;
use crate::state::tests::roomy_disk;

mod formats;
mod random;

fn open(dir: &Path) -> RingStore {
    open_with(dir, &StorageOptions { segment_bytes: 1 << 20, ..StorageOptions::small() })
}

fn open_with(dir: &Path, options: &StorageOptions) -> RingStore {
    let member = RingMember::new(&Default::default(), NodeNumber(1));
    let in_use = Arc::new(tokio::sync::Mutex::new(())).try_lock_owned().unwrap();
    RingStore::open(dir, member, Instant::now(), options, Arc::default(), in_use, Arc::default()).unwrap()
}

fn write(id: u64, now: u64, value: Option<&str>) -> Write {
    let value = value.map(|value| Bytes::copy_from_slice(value.as_bytes()));
    Write {
        id,
        is_repeated: false,
        actor: Actor(id),
        now,
        seen: CausalContext::All,
        value,
        metadata: Default::default(),
    }
}

pub(crate) fn record(id: u64, value: &str) -> Record {
    let mut record = Record::default();
    record.apply_write(write(id, 1, Some(value))).unwrap();
    record
}

#[tokio::test]
async fn large_records_are_compared_and_collected() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let space = RingSpace::default();
    space.track_store(&store);
    let disk = crate::disk::DiskState { free_bytes: 1 << 40, ..Default::default() };
    let value_bytes = || store.shared.generation.engine().unwrap().value_log().bytes();
    let keys: Vec<RingKey> = (0..40).map(|hash| RingKey::new(hash, b"k")).collect();
    let mut large = record(1, &"v".repeat(1_000));
    for key in &keys {
        store.merge(key.clone(), &large).unwrap().await.unwrap();
    }
    // Move half of the records into the tree, as if they were below the threshold of the value log.
    let engine = store.shared.generation.engine().unwrap();
    let inline = keys[20..].iter().map(|key| (key.0.to_vec(), engine.get(&key.0).unwrap()));
    engine.commit_without_log_entry(&inline.collect()).unwrap();
    assert!(value_bytes() > 40_000);
    let digests = keys.iter().map(|key| (key.clone(), key.record_digest(&large))).collect();
    assert_eq!(store.read_key_digests(HashRange::containing(0, 4096)).await, Ok(digests));
    let all = Vec::from_iter(keys.iter().map(|key| (key.clone(), large.clone())));
    assert_eq!(store.read_page((0, None), None, usize::MAX).await.unwrap().0, all);

    large.apply_write(write(2, 50, None)).unwrap();
    join_all(keys[1..].iter().map(|key| store.merge(key.clone(), &large).unwrap())).await;
    store.shared.purge_log().unwrap();
    space.collect_value_garbage(disk).unwrap();
    assert!(value_bytes() < 10_000);
    store.close().await;
    assert_eq!(open(dir.path()).get(&keys[0]).unwrap(), all[0].1);
}

#[tokio::test]
async fn deletes_are_forgotten_behind_the_horizon() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let keys: Vec<RingKey> = (0..3).map(|hash| RingKey::new(hash << 56, b"k")).collect();
    let mut deleted = record(1, "red");
    deleted.apply_write(write(2, 50, None)).unwrap();
    for key in &keys {
        store.merge(key.clone(), &deleted).unwrap().await.unwrap();
    }
    let mut again = deleted.clone();
    again.apply_write(write(3, 60, Some("blue"))).unwrap();
    store.merge(keys[1].clone(), &again).unwrap().await.unwrap();
    store.purge_tombstones(50).await.unwrap();
    assert_eq!(
        (store.oldest_tombstone_timestamp().await.unwrap(), store.get(&keys[0]).unwrap()),
        (Some(50), deleted.clone())
    );
    store.purge_tombstones(51).await.unwrap();
    assert_eq!(store.oldest_tombstone_timestamp().await.unwrap(), None);
    assert_eq!(store.read_page((0, None), None, usize::MAX).await.unwrap().0, [(keys[1].clone(), again)]);
    // Another owner may still have the tombstone.
    store.merge(keys[0].clone(), &deleted).unwrap().await.unwrap();
    assert_eq!(store.get(&keys[0]).unwrap(), Record::default());
    assert_eq!(store.read_key_digests(HashRange::containing(0, 4096)).await.unwrap(), BTreeMap::new());
    assert!(!store.is_empty().unwrap());
    assert_eq!(store.list_keys(b"", None, 10, 0, |_| true).await.unwrap(), (vec![Bytes::from("k")], false));
}

#[tokio::test]
async fn a_key_is_listed_while_any_sibling_has_a_value() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let listed = async |store: &RingStore, now| store.list_keys(b"", None, 9, now, |_| true).await.unwrap().0;
    let sibling = |id, value, expires| {
        let metadata = Metadata { content_type: None, expires };
        Write { seen: CausalContext::empty(), metadata, ..write(id, 1, value) }
    };
    let large = "v".repeat(1_000);
    let cases = [("deleted", "v", None), ("expiring", "v", Some("newer")), ("large", large.as_str(), None)];
    for (key, older, newer) in cases {
        let mut record = Record::default();
        record.apply_write(sibling(1, Some(older), Some(200))).unwrap();
        record.apply_write(sibling(2, newer, newer.map(|_| 100))).unwrap();
        store.merge(RingKey::new(0, key.as_bytes()), &record).unwrap().await.unwrap();
    }
    let all = cases.map(|(key, ..)| key);
    assert_eq!(listed(&store, 200).await, all);
    assert_eq!(listed(&store, 201).await, [""; 0]);
    store.expire_values(101).await.unwrap();
    assert_eq!(listed(&store, 200).await, all);

    // Release 5.0 has not indexed such keys.
    let rows = all.map(|key| (live_key_row_name(key.as_bytes()), None));
    store.shared.generation.engine().unwrap().commit_without_log_entry(&rows.into()).unwrap();
    store.close().await;
    let store = open(dir.path());
    assert_eq!(listed(&store, 200).await, [""; 0]);
    store.range_digest(HashRange::containing(0, MIN_RANGES)).await.unwrap();
    assert_eq!(listed(&store, 200).await, all);
}

#[tokio::test]
async fn an_expired_value_goes_without_a_change_of_the_digest() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let key = RingKey::new(0, b"k");
    let mut session = Record::default();
    for expires in [50, 100] {
        let metadata = Metadata { content_type: None, expires: Some(expires) };
        session.apply_write(Write { metadata, ..write(expires, 1, Some("alice")) }).unwrap();
        store.merge(key.clone(), &session).unwrap().await.unwrap();
    }
    assert_eq!(store.next_expiry().await.unwrap(), Some(100));
    store.close().await;
    let store = open(dir.path());
    for (now, is_there) in [(100, true), (101, false)] {
        assert_eq!(store.list_keys(b"", None, 9, now, |_| true).await.unwrap().0.len(), usize::from(is_there));
        store.expire_values(now).await.unwrap();
        let stored = store.get(&key).unwrap();
        assert_eq!((stored.has_live_value(), key.record_digest(&stored)), (is_there, key.record_digest(&session)));
    }
    assert_eq!(
        (store.next_expiry().await.unwrap(), store.oldest_tombstone_timestamp().await.unwrap()),
        (None, Some(100))
    );
    store.purge_tombstones(101).await.unwrap();
    assert!(store.is_empty().unwrap());
}

#[tokio::test]
async fn an_offer_is_taken_once_and_only_if_it_misses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let key = RingKey::new(1, b"k");
    let token = store.issue_token();
    let attempt = |write| Attempt { write, number: 0, age: Duration::ZERO, token };
    let takes = async |record: &Record, id| match store.merge_if_newer(key.clone(), record, attempt(id)).unwrap() {
        OfferResult::Accepted(merging) => merging.await.is_ok(),
        OfferResult::Refused(..) => false,
    };
    let red = record(1, "red");
    assert!(takes(&red, 1).await);
    assert!(!takes(&record(2, "blue"), 2).await, "it does not know red");
    let mut blue = red.clone();
    blue.apply_write(write(2, 5, Some("blue"))).unwrap();
    assert!(takes(&blue, 2).await);
    let mut again = blue.clone();
    again.apply_write(write(1, 9, Some("red"))).unwrap();
    assert!(!takes(&again, 1).await, "red was written before");
    store.close().await;
    assert_eq!(
        open(dir.path()).get_with_retry_status(&key, attempt(1), true).unwrap(),
        (blue, DedupStatus::Known),
        "after a restart"
    );
}

#[tokio::test]
async fn present_keys_are_listed_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for (hash, key) in ["a/1", "a/2", "b", "a/3", "a"].iter().enumerate() {
        store.merge(RingKey::new(hash as u64, key.as_bytes()), &record(1, "red")).unwrap().await.unwrap();
    }
    let mut deleted = record(1, "red");
    deleted.apply_write(write(2, 5, None)).unwrap();
    store.merge(RingKey::new(1, b"a/2"), &deleted).unwrap().await.unwrap();
    let keys = async |after: Option<&str>, limit, owned: u64| {
        let (keys, more) =
            store.list_keys(b"a/", after.map(str::as_bytes), limit, 0, move |hash| hash <= owned).await.unwrap();
        (keys.iter().map(|key| String::from_utf8(key.to_vec()).unwrap()).collect::<Vec<_>>().join(" "), more)
    };
    assert_eq!(keys(None, 9, 9).await, ("a/1 a/3".to_owned(), false));
    assert_eq!(keys(None, 1, 9).await, ("a/1".to_owned(), true));
    assert_eq!(keys(Some("a/1"), 1, 9).await, ("a/3".to_owned(), false));
    assert_eq!(keys(Some("A"), 9, 2).await, ("a/1".to_owned(), false));
}

#[tokio::test]
async fn merged_records_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let keys: Vec<RingKey> = (0..100).map(|hash| RingKey::new(hash << 56, b"k")).collect();
    let store = open(dir.path());
    let merges: Vec<_> = keys.iter().map(|key| store.merge(key.clone(), &record(1, "red"))).collect();
    assert_eq!(store.get_including_pending(&keys[7]).unwrap(), record(1, "red"));
    for merge in merges {
        merge.unwrap().await.unwrap();
    }
    store.merge(keys[7].clone(), &record(2, "blue")).unwrap().await.unwrap();
    assert_eq!(store.get(&keys[7]).unwrap().versions().len(), 2);
    assert_eq!(store.record_count(), Some(100));
    store.close().await;
    let store = open(dir.path());
    assert_eq!(store.get(&keys[7]).unwrap().versions().len(), 2);
    let (page, more) = store.read_page((10 << 56, Some(20 << 56)), None, usize::MAX).await.unwrap();
    assert_eq!((page.len(), more), (10, false));
    let (rest, more) = store.read_page((10 << 56, Some(20 << 56)), Some(&page[3].0), 1).await.unwrap();
    assert_eq!((rest, more), (page[4..5].to_vec(), true));
    let ranges = |count| (0..count).map(move |number| HashRange { number, count });
    let digests = async |store: &RingStore| store.range_digests(ranges(4096).collect()).await.unwrap();
    let before = digests(&store).await;
    let halves = store.range_digests(ranges(8192).collect()).await.unwrap();
    assert_eq!(halves.chunks(2).map(|halves| halves[0] ^ halves[1]).collect::<Vec<_>>(), before);
    store.merge(keys[60].clone(), &record(3, "green")).unwrap().await.unwrap();
    assert_ne!(digests(&store).await, before);
    let handed_off =
        join_all(ranges(4096).take(800).map(async |range| (range, store.read_key_digests(range).await.unwrap()))).await;
    store.merge(keys[20].clone(), &record(4, "white")).unwrap().await.unwrap();
    for (range, records) in handed_off {
        store.remove_handed_off(range, xor_key_digests(&records), records).unwrap();
    }
    let kept = (digests(&store).await, store.record_count());
    store.shared.waiting.lock().digests.fill(Default::default());
    assert_eq!((digests(&store).await, store.record_count()), kept, "kept up to date, and computed anew");
    assert_eq!(store.record_count(), Some(51));
    assert_eq!(store.read_page((0, None), None, usize::MAX).await.unwrap().0.len(), 51, "one has changed meanwhile");
    store.persist_removals().await.unwrap();
    store.close().await;
    assert_eq!(
        open(dir.path()).read_page((0, None), None, usize::MAX).await.unwrap().0.len(),
        51,
        "the others stay away"
    );
}

#[tokio::test]
async fn deleted_records_leave_the_disk_while_writes_continue_and_their_tombstones_stay() {
    const WITHOUT_DELAY: Thresholds = Thresholds { garbage_delay: Duration::ZERO, ..Thresholds::SMALL };
    // The first size stays in the tables, and the second goes into the value log.
    for size in [200, 2_000] {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with(dir.path(), &StorageOptions { thresholds: &WITHOUT_DELAY, ..StorageOptions::small() });
        let space = RingSpace::default();
        space.track_store(&store);
        let engine = store.shared.generation.engine().unwrap();
        let keys = Vec::from_iter((0..1_000).map(|hash| RingKey::new(hash, b"k")));
        let mut dice = StdRng::seed_from_u64(0);
        let mut random_record = || record(1, &String::from_iter((0..size).map(|_| dice.random_range('!'..='~'))));
        join_all(keys.iter().map(|key| store.merge(key.clone(), &random_record()).unwrap())).await;
        engine.flush().unwrap();
        let full = engine.disk_usage_bytes();

        let mut deleted = record(1, "");
        deleted.apply_write(write(2, 50, None)).unwrap();
        join_all(keys.iter().map(|key| store.merge(key.clone(), &deleted).unwrap())).await;
        space.reclaim_space(roomy_disk()).unwrap();
        space.collect_value_garbage(roomy_disk()).unwrap();
        assert!(engine.disk_usage_bytes() < full / 3, "{} of {full} bytes", engine.disk_usage_bytes());
        assert_eq!(store.read_page((0, None), None, usize::MAX).await.unwrap().0.len(), keys.len());
    }
}
