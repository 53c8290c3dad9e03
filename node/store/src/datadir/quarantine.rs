//! Moves the data of a rolled-back or corrupt node into a quarantine directory, so that the node can start with a new
//! identity without deleting any data.
//!
//! The data directory may be a mount point, which cannot be renamed, so its entries are moved one by one. A marker file
//! with the name of the quarantine directory is written first, so that the next start can finish the move after a
//! crash. Files that don't belong to the node stay in place, such as keys, a configuration file or `lost+found`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Component, Path};

use uuid::Uuid;

use super::identity::Identity;
use crate::files::layout::{IDENTITY, QUARANTINE_MARKER, QUARANTINE_PREFIX, RING, Role, entry_names};
use crate::files::{create_dir_durably, sync_dir};
use crate::ring::RingMember;

/// The suffixes of the quarantine directory's name for corrupt data, without and with the ring. As part of the marker, they tell the next
/// start what to do after a crash.
const CORRUPT: &str = "-corrupt";
const CORRUPT_WITH_RING: &str = "-corrupt-with-ring";
/// The suffix for data with committed writes that the cluster lacks.
pub const DIVERGED: &str = "-diverged";

/// Quarantines the node's data in `dir`, and creates the identity of a new node that joins the same cluster. The caller
/// must hold the lock on `dir`.
///
/// # Errors
/// Fails if an entry cannot be moved. The next start moves the remaining entries.
pub fn quarantine_data_dir(dir: &Path) -> io::Result<()> {
    start_quarantine(dir, "")
}

/// Like [`quarantine_data_dir`], but any of the files may be corrupt or missing, including the identity.
pub fn quarantine_corrupt_data(dir: &Path, includes_ring: bool) -> io::Result<()> {
    start_quarantine(dir, if includes_ring { CORRUPT_WITH_RING } else { CORRUPT })
}

/// Like [`quarantine_data_dir`], for data with committed writes that the cluster lacks.
pub fn quarantine_diverged_data(dir: &Path, includes_ring: bool) -> io::Result<()> {
    start_quarantine(dir, &format!("{}{DIVERGED}", if includes_ring { CORRUPT_WITH_RING } else { "" }))
}

fn start_quarantine(dir: &Path, suffix: &str) -> io::Result<()> {
    let temporary = dir.join(QUARANTINE_MARKER).with_extension("new");
    let mut marker = File::create(&temporary)?;
    write!(marker, "{QUARANTINE_PREFIX}{}{suffix}", Uuid::new_v4())?;
    marker.sync_all()?;
    fs::rename(&temporary, dir.join(QUARANTINE_MARKER))?;
    sync_dir(dir)?;
    finish_quarantine(dir)
}

/// Moves the data into the directory named in the marker file. The caller must hold the lock on `dir`.
///
/// # Errors
/// Fails if an entry cannot be moved, or if the marker does not name a quarantine directory.
pub fn finish_quarantine(dir: &Path) -> io::Result<()> {
    let name = fs::read_to_string(dir.join(QUARANTINE_MARKER))?;
    let plain = matches!(Path::new(&name).components().collect::<Vec<_>>()[..], [Component::Normal(_)]);
    if !plain || !name.starts_with(QUARANTINE_PREFIX) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{QUARANTINE_MARKER} does not name a quarantine directory"),
        ));
    }
    let into = dir.join(&name);
    let includes_ring = name.contains(CORRUPT_WITH_RING);
    move_entries(dir, &into, includes_ring)?;
    // The ring's member number tells the cluster that the old member's records will never return, so that it need not
    // keep tombstones for them.
    if includes_ring && let Ok(Some(member)) = RingMember::read(&into.join(RING)) {
        create_dir_durably(&dir.join(RING))?;
        member.write(&dir.join(RING))?;
    }
    if name.contains(CORRUPT) || into.join(IDENTITY).try_exists()? {
        Identity::create_replacement_identity(&into, dir).map_err(io::Error::other)?;
    }
    fs::remove_file(dir.join(QUARANTINE_MARKER))?;
    sync_dir(dir)
}

/// Moves the node's data and the ring out of the way of a restore, which has its own marker file and identity.
pub(super) fn quarantine_for_restore(dir: &Path) -> io::Result<()> {
    move_entries(dir, &dir.join(format!("{QUARANTINE_PREFIX}{}", Uuid::new_v4())), true)
}

fn move_entries(dir: &Path, into: &Path, includes_ring: bool) -> io::Result<()> {
    fs::create_dir_all(into)?;
    for name in entry_names(Role::Replica).chain(includes_ring.then_some(RING)) {
        let here = dir.join(name);
        let there = into.join(name);
        // After a crash, the identity in `dir` may already be the new identity, which must stay in place.
        if here.try_exists()? && !there.try_exists()? {
            fs::rename(here, there)?;
        }
    }
    sync_dir(into)?;
    sync_dir(dir)?;
    log::warn!(
        event = "quarantined", path:% = into.display();
        "quarantined the old data in {}; delete it when you are sure that you do not need it",
        into.display()
    );
    Ok(())
}

/// Returns the size of all quarantined files in the data directory `dir`. Files that cannot be read are not counted.
pub fn quarantined_bytes(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(QUARANTINE_PREFIX)).map(total_bytes).sum()
}

/// Returns the names of the quarantine directories in `dir` that end with `suffix`.
pub fn list_quarantines(dir: &Path, suffix: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(QUARANTINE_PREFIX) && name.ends_with(suffix)).collect()
}

fn total_bytes(entry: fs::DirEntry) -> u64 {
    match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => {
            fs::read_dir(entry.path()).into_iter().flatten().flatten().map(total_bytes).sum()
        }
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    }
}

/// Fuzz target: whatever the marker contains, all data stays inside the data directory.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn fuzz_marker_file(dir: &Path, marker: &[u8]) {
    let data = dir.join("data");
    let outside = dir.join("outside");
    for dir in [&data, &outside] {
        let _: io::Result<()> = fs::remove_dir_all(dir);
        fs::create_dir_all(dir).unwrap();
    }
    fs::write(data.join("format"), "kept").unwrap();
    fs::write(data.join(QUARANTINE_MARKER), marker).unwrap();
    let finished = finish_quarantine(&data);
    assert_eq!(fs::read_dir(dir).unwrap().count(), 2, "{marker:?}");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "{marker:?}");
    if finished.is_ok() {
        let into = data.join(std::str::from_utf8(marker).unwrap());
        assert_eq!(fs::read(into.join("format")).unwrap(), b"kept");
        assert_eq!((into.parent(), fs::read_dir(&data).unwrap().count()), (Some(&*data), 1));
    } else {
        assert_eq!(fs::read(data.join("format")).unwrap(), b"kept", "{marker:?}");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn names(dir: &Path) -> BTreeSet<String> {
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(ToString::to_string).collect()
    }

    /// A data dir with everything that a node leaves there, and what others do.
    fn filled() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for file in ["lock", "canary", "format", "recovering", "stamp", "witness", "keys", "muster.toml"] {
            fs::write(dir.path().join(file), file).unwrap();
        }
        for directory in ["log", "state", "set-aside-before", "lost+found"] {
            fs::create_dir(dir.path().join(directory)).unwrap();
        }
        let mut identity = Identity::open(dir.path(), false).unwrap();
        identity.set_peer_addresses(vec![PEER.to_owned()]).unwrap();
        dir
    }

    const NODE_ENTRIES: [&str; 8] =
        ["canary", "format", "identity.json", "log", "recovering", "stamp", "state", "witness"];
    const PEER: &str = "10.0.0.2:8051";

    fn check(dir: &Path) {
        assert!(!dir.join(QUARANTINE_MARKER).exists());
        let left = names(dir);
        let directory =
            left.iter().find(|name| name.starts_with(QUARANTINE_PREFIX) && *name != "set-aside-before").unwrap();
        assert_eq!(names(&dir.join(directory)), set(&NODE_ENTRIES));
        let stays = ["lock", "keys", "muster.toml", "lost+found", "set-aside-before"];
        assert_eq!(left, set(&[&stays[..], &[directory, "identity.json"]].concat()));
        let old = Identity::open(&dir.join(directory), true).unwrap();
        let new = Identity::open(dir, true).unwrap();
        assert!(new.id() != old.id() && new.must_rejoin_cluster() && !old.must_rejoin_cluster());
        assert_eq!((new.peer_addresses(), old.peer_addresses()), (&[PEER.to_owned()][..], &[PEER.to_owned()][..]));
    }

    #[test]
    fn everything_goes_but_the_lock_what_is_others_and_what_went_before() {
        let dir = filled();
        quarantine_data_dir(dir.path()).unwrap();
        check(dir.path());
    }

    #[test]
    fn wherever_a_crash_stops_it_the_rest_goes_to_the_same_place() {
        for moved in 0..=NODE_ENTRIES.len() + 1 {
            let dir = filled();
            let into = dir.path().join("set-aside-1");
            fs::write(dir.path().join(QUARANTINE_MARKER), "set-aside-1").unwrap();
            if moved > 0 {
                fs::create_dir(&into).unwrap();
            }
            for name in NODE_ENTRIES.iter().take(moved) {
                fs::rename(dir.path().join(name), into.join(name)).unwrap();
            }
            if moved > NODE_ENTRIES.len() {
                Identity::create_replacement_identity(&into, dir.path()).unwrap();
            }
            assert!(dir.path().join(QUARANTINE_MARKER).exists());
            finish_quarantine(dir.path()).unwrap();
            check(dir.path());
        }
    }

    #[test]
    fn a_note_that_leads_elsewhere_moves_nothing() {
        for marker in ["", "log", "/tmp/set-aside-1", "set-aside-1/../..", "../set-aside-1"] {
            let dir = filled();
            fs::write(dir.path().join(QUARANTINE_MARKER), marker).unwrap();
            let before = names(dir.path());
            assert!(finish_quarantine(dir.path()).is_err(), "{marker}");
            assert_eq!(names(dir.path()), before);
        }
    }
}
