//! Moves the data of a rolled-back node into a folder of its own, so that the node can start as a new one and no data
//! is deleted.
//!
//! The data dir may be a mounted volume, which cannot be renamed, so its entries are moved one by one. A note names the
//! folder first. After a crash, the next start moves the rest. Files that do not belong to the node stay: keys, a file
//! with flags, the `lost+found` of a volume.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Component, Path};

use uuid::Uuid;

use crate::members::identity::Identity;

/// The note, which exists until all data is in the folder.
const NOTE: &str = "setting-aside";
/// The folder's name before its id.
const PREFIX: &str = "set-aside-";
/// The node's entries in its data dir (docs/internals/storage.md). The lock stays, because other processes may wait for
/// it. `ring` stays, too: the new node gives its records to their owners.
/// Temporary files that a crash left stay as well, because the node overwrites them.
const OURS: [&str; 8] = ["canary", "format", "identity.json", "log", "recovering", "stamp", "state", "witness"];

/// Sets the node's data in `dir` aside, and leaves the identity of a new node that joins the same cluster. The caller
/// has locked `dir`.
///
/// # Errors
/// When an entry cannot be moved. The next start moves the rest.
pub fn quarantine(dir: &Path) -> io::Result<()> {
    let beside = dir.join(NOTE).with_extension("new");
    let mut note = File::create(&beside)?;
    write!(note, "{PREFIX}{}", Uuid::new_v4())?;
    note.sync_all()?;
    fs::rename(&beside, dir.join(NOTE))?;
    sync(dir)?;
    finish(dir)
}

/// Whether a crash has interrupted [`quarantine`]. An error counts as a yes, because a node must not start on half of its
/// data.
pub fn is_unfinished(dir: &Path) -> bool {
    dir.join(NOTE).try_exists().unwrap_or(true)
}

/// Moves the data into the folder that the note names. The caller has locked `dir`.
///
/// # Errors
/// When an entry cannot be moved, or the note names no folder of this kind.
pub fn finish(dir: &Path) -> io::Result<()> {
    let name = fs::read_to_string(dir.join(NOTE))?;
    let plain = matches!(Path::new(&name).components().collect::<Vec<_>>()[..], [Component::Normal(_)]);
    if !plain || !name.starts_with(PREFIX) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("{NOTE} names no folder that is ours")));
    }
    let into = dir.join(name);
    fs::create_dir_all(&into)?;
    for name in OURS {
        let here = dir.join(name);
        let there = into.join(name);
        // After a crash, the identity in `dir` may already be the new one.
        if here.try_exists()? && !there.try_exists()? {
            fs::rename(here, there)?;
        }
    }
    sync(&into)?;
    sync(dir)?;
    Identity::succeed(&into, dir).map_err(io::Error::other)?;
    fs::remove_file(dir.join(NOTE))?;
    sync(dir)?;
    log::warn!("the old data is in {}; delete it when you are sure that you do not need it", into.display());
    Ok(())
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Fuzzing: with any bytes as the note, all data stays in the data dir.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn take_any(dir: &Path, note: &[u8]) {
    let data = dir.join("data");
    let outside = dir.join("outside");
    for dir in [&data, &outside] {
        let _: io::Result<()> = fs::remove_dir_all(dir);
        fs::create_dir_all(dir).unwrap();
    }
    fs::write(data.join("format"), "kept").unwrap();
    fs::write(data.join(NOTE), note).unwrap();
    let finished = finish(&data);
    assert_eq!(fs::read_dir(dir).unwrap().count(), 2, "{note:?}");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "{note:?}");
    if finished.is_ok() {
        let into = data.join(std::str::from_utf8(note).unwrap());
        assert_eq!(fs::read(into.join("format")).unwrap(), b"kept");
        assert_eq!((into.parent(), fs::read_dir(&data).unwrap().count()), (Some(&*data), 1));
    } else {
        assert_eq!(fs::read(data.join("format")).unwrap(), b"kept", "{note:?}");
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
        identity.keep_peers(vec![PEER.to_owned()]).unwrap();
        dir
    }

    const PEER: &str = "10.0.0.2:8051";

    fn check(dir: &Path) {
        assert!(!is_unfinished(dir));
        let left = names(dir);
        let directory = left.iter().find(|name| name.starts_with(PREFIX) && *name != "set-aside-before").unwrap();
        assert_eq!(names(&dir.join(directory)), set(&OURS));
        let stays = ["lock", "keys", "muster.toml", "lost+found", "set-aside-before"];
        assert_eq!(left, set(&[&stays[..], &[directory, "identity.json"]].concat()));
        let old = Identity::open(&dir.join(directory), true).unwrap();
        let new = Identity::open(dir, true).unwrap();
        assert!(new.id() != old.id() && new.joins() && !old.joins());
        assert_eq!((new.peers(), old.peers()), (&[PEER.to_owned()][..], &[PEER.to_owned()][..]));
    }

    #[test]
    fn everything_goes_but_the_lock_what_is_others_and_what_went_before() {
        let dir = filled();
        quarantine(dir.path()).unwrap();
        check(dir.path());
    }

    #[test]
    fn wherever_a_crash_stops_it_the_rest_goes_to_the_same_place() {
        for moved in 0..=OURS.len() + 1 {
            let dir = filled();
            let into = dir.path().join("set-aside-1");
            fs::write(dir.path().join(NOTE), "set-aside-1").unwrap();
            if moved > 0 {
                fs::create_dir(&into).unwrap();
            }
            for name in OURS.iter().take(moved) {
                fs::rename(dir.path().join(name), into.join(name)).unwrap();
            }
            if moved > OURS.len() {
                Identity::succeed(&into, dir.path()).unwrap();
            }
            assert!(is_unfinished(dir.path()));
            finish(dir.path()).unwrap();
            check(dir.path());
        }
    }

    #[test]
    fn a_note_that_leads_elsewhere_moves_nothing() {
        for note in ["", "log", "/tmp/set-aside-1", "set-aside-1/../..", "../set-aside-1"] {
            let dir = filled();
            fs::write(dir.path().join(NOTE), note).unwrap();
            let before = names(dir.path());
            assert!(finish(dir.path()).is_err(), "{note}");
            assert_eq!(names(dir.path()), before);
        }
    }
}
