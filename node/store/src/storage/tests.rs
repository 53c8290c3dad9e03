//! The data directory as a whole.

use super::*;
use crate::log::LogRecord;
use crate::model::Position;
use crate::ring;

fn refusal(dir: &Path) -> OpenError {
    let refusal = Storage::open(dir, &StorageOptions::small()).unwrap_err();
    assert!(!refusal.to_string().contains('\n') && refusal.to_string().contains(';'), "{refusal}");
    refusal
}

#[test]
fn one_process_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), &StorageOptions::small()).unwrap();
    assert!(matches!(refusal(dir.path()), OpenError::Locked(_)));
    drop(storage);
    Storage::open(dir.path(), &StorageOptions::small()).unwrap();
}

#[test]
fn the_data_belongs_to_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let ours = Uuid::from_u128(1);
    let other = Uuid::from_u128(2);
    let storage = Storage::open(dir.path(), &StorageOptions::small()).unwrap();
    assert_eq!(storage.cluster_id(), None);
    storage.set_cluster_id(ours).unwrap();
    drop(storage);
    let storage = Storage::open(dir.path(), &StorageOptions::small()).unwrap();
    assert_eq!(storage.cluster_id(), Some(ours));
    storage.set_cluster_id(ours).unwrap();
    let refusal = storage.set_cluster_id(other).unwrap_err();
    assert!(matches!(&refusal, OpenError::OtherCluster(line) if line.contains(&ours.to_string())), "{refusal}");
}

#[test]
fn a_missing_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    // Nothing was acknowledged before there is a cluster: a first start may have died before the log was there.
    drop(Storage::open(dir.path(), &StorageOptions::small()).unwrap());
    std::fs::remove_dir_all(dir.path().join("log")).unwrap();
    let storage = Storage::open(dir.path(), &StorageOptions::small()).unwrap();
    storage.set_cluster_id(Uuid::new_v4()).unwrap();
    drop(storage);
    drop(Storage::open(dir.path(), &StorageOptions::small()).unwrap());
    std::fs::remove_dir_all(dir.path().join("log")).unwrap();
    let why = refusal(dir.path()).to_string();
    assert!(why.contains("is missing") && why.contains("never delete it"), "{why}");
}

#[test]
fn a_newer_format_and_a_damaged_format_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(Storage::open(dir.path(), &StorageOptions::small()).unwrap());
    std::fs::write(dir.path().join("format"), r#"{"format":99,"cluster_id":{"of":"another shape"}}"#).unwrap();
    assert!(matches!(refusal(dir.path()), OpenError::Newer(_)));
    std::fs::write(dir.path().join("format"), "nonsense").unwrap();
    assert!(matches!(refusal(dir.path()), OpenError::Corrupt(_)));
    std::fs::remove_file(dir.path().join("format")).unwrap();
    assert!(matches!(refusal(dir.path()), OpenError::Corrupt(data) if data.problem.contains("missing")));
}

/// Purges an entry from the log that the state has not applied.
fn purge_unapplied(dir: &Path) {
    let storage = Storage::open(dir, &StorageOptions::small()).unwrap();
    let position = Position { term: 1, index: 0 };
    storage.log().append(vec![LogRecord { position, payload: "x".into() }], Box::new(|_| ())).unwrap();
    let (sender, answer) = std::sync::mpsc::channel();
    storage.log().purge(position, Box::new(move |result| sender.send(result).unwrap()));
    answer.recv().unwrap().unwrap();
}

#[test]
fn a_state_behind_the_purged_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    purge_unapplied(dir.path());
    assert!(matches!(refusal(dir.path()), OpenError::Corrupt(data) if data.problem.contains("begins after entry 0")));
}

#[test]
fn damaged_engine_files_cause_no_panic() {
    let dir = tempfile::tempdir().unwrap();
    drop(Storage::open(dir.path(), &StorageOptions::small()).unwrap());
    let state = dir.path().join("state");
    for (file, content) in [("1/current", &b"nonsense"[..]), ("current", b"x"), ("current", b"77")] {
        let path = state.join(file);
        let before = std::fs::read(&path).unwrap();
        std::fs::write(&path, content).unwrap();
        assert!(
            matches!(refusal(dir.path()), OpenError::Corrupt(_) | OpenError::Newer(_) | OpenError::Io(_)),
            "{file}"
        );
        std::fs::write(&path, before).unwrap();
    }
}

#[test]
fn a_directory_of_an_older_format_is_refused() {
    for format in 0..FIRST_FORMAT {
        for cluster_id in [None, Some(Uuid::max())] {
            let dir = tempfile::tempdir().unwrap();
            write_format(dir.path(), format, cluster_id).unwrap();
            assert_eq!(refusal(dir.path()), OpenError::Older(dir.path().to_owned()));
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "not even the lock file was created");
        }
    }
}

fn flip(path: &Path, offset: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[offset] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

fn corrupt_paths(storage: &Storage) -> Vec<(String, bool)> {
    storage.recheck_corrupt_files().unwrap();
    storage.corrupt_files().into_iter().map(|file| (file.path, file.in_ring)).collect()
}

#[test]
fn a_corrupt_log_segment_is_marked_until_it_verifies_or_is_recycled() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), &StorageOptions::small()).unwrap();
    let (sender, done) = std::sync::mpsc::channel();
    let position = |index| Position { term: 1, index };
    let records = (0..20).map(|index| LogRecord { position: position(index), payload: vec![7; 10_000].into() });
    let appended = sender.clone();
    storage.log().append(records.collect(), Box::new(move |result| appended.send(result).unwrap())).unwrap();
    done.recv().unwrap().unwrap();
    let segment = "log/0000000001.seg";
    flip(&dir.path().join(segment), 9_000);
    assert!(storage.log().read(0, 1, u64::MAX).is_err());
    assert_eq!(corrupt_paths(&storage), [(segment.to_owned(), false)]);
    flip(&dir.path().join(segment), 9_000);
    assert_eq!(corrupt_paths(&storage), []);

    flip(&dir.path().join(segment), 9_000);
    assert!(storage.log().read(0, 1, u64::MAX).is_err());
    storage.log().purge(position(19), Box::new(move |result| sender.send(result).unwrap()));
    done.recv().unwrap().unwrap();
    assert_eq!(corrupt_paths(&storage), []);
}

#[tokio::test]
async fn a_corrupt_value_of_the_ring_is_marked_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let storage = Storage::open(dir.path(), &StorageOptions::small()).unwrap();
    let member = RingMember::new(&Default::default(), muster_ring_core::NodeNumber(1));
    let open = async || storage.open_ring(member, tokio::time::Instant::now(), Arc::default()).await.unwrap();
    let store = open().await;
    let record = ring::tests::record(1, &"v".repeat(300_000));
    store.merge(ring::RingKey::new(1, b"k"), &record).unwrap().await.unwrap();
    // The ring flushes once it has been idle for one call.
    for _ in 0..2 {
        storage.ring_space.reclaim_space(DiskState::default()).unwrap();
    }
    let file = format!("ring/state/1/values/{:020}", 0);
    flip(&dir.path().join(&file), 100);
    assert!(store.read_page((0, None), None, usize::MAX).await.is_err());
    assert_eq!(corrupt_paths(&storage), [(file.clone(), true)]);
    store.close().await;
    let _store = open().await;
    assert_eq!(corrupt_paths(&storage), [(file, true)]);
}
