//! Validates the files that lsm-tree 3.1 would read without verifying their checksums.
//!
//! - `v<m>` lists the tables in use. `current` names that list and holds its XXH3-128, which the engine never verifies.
//!   A single flipped bit can make the engine delete whole levels or mistake old rows for new ones.
//! - `tables/<m>` are the tables. The engine allocates memory for a table of contents before it verifies the checksum.
//!   A single flipped bit can make the engine request 80 GiB, which aborts the process.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_128;

use super::foreign::list_tables;
use crate::files::media::{Retries, read_uncached};
use crate::files::{OpenError, media};

/// The size of a table file's trailer: the magic and versions, then the checksum, offset and length of the table of
/// contents.
const TABLE_END: usize = 4 + 2 + 16 + 8 + 8;
/// The size of the header of a table of contents: the magic and the number of entries.
const CONTENTS_HEAD: usize = 4 + 4;
/// The minimum size of an entry in a table of contents: offset, length and name length.
const CONTENTS_ENTRY: u64 = 8 + 8 + 2;

/// Checks the directory of an engine before it is opened. The engine detects other corruption itself.
pub(crate) fn check_engine_files(engine: &Path) -> Result<(), OpenError> {
    check_table_list(engine)?;
    for table in list_tables(engine)? {
        check_table_of_contents(&table).map_err(|error| OpenError::io("read", &table, error))??;
    }
    Ok(())
}

/// Returns the id and the path of a table with a bad block, if such a table can explain `error`. The errors of
/// `lsm-tree` name no file, so this may read all tables.
pub(crate) fn find_unreadable_table(engine: &Path, error: &io::Error) -> Option<(u64, PathBuf)> {
    if !media::is_media_error(error) {
        return None;
    }
    let paths = list_dir_paths(&engine.join("tables")).ok()?.into_iter();
    let mut tables = paths.filter_map(|path| Some((path.file_name()?.to_str()?.parse().ok()?, path)));
    tables.find(|(_, path)| media::has_bad_block(path))
}

pub(crate) fn list_dir_paths(dir: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let listed = std::fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    match listed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| OpenError::io("list", dir, error)),
    }
}

pub(crate) fn check_table_list(engine: &Path) -> Result<(), OpenError> {
    let read = |path: &Path| match read_uncached(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|error| OpenError::io("read", path, error)),
    };
    // `current` holds the version, the version's checksum, and a 0 for the checksum type.
    let pointer = engine.join("current");
    let Some(current) = read(&pointer)? else {
        // Without this file, the engine would start over as an empty one.
        if list_tables(engine)?.is_empty() {
            return Ok(());
        }
        return Err(OpenError::corrupt(&pointer, 0, "the file is missing, but tables exist"));
    };
    let Some((version, [checksum @ .., 0])) = current.split_first_chunk() else {
        return Err(OpenError::corrupt(&pointer, 0, "the file does not name a list of tables"));
    };
    let path = engine.join(format!("v{}", u64::from_le_bytes(*version)));
    if read(&path)?.is_none_or(|list| xxh3_128(&list).to_le_bytes() != *checksum) {
        return Err(OpenError::corrupt(
            &path,
            0,
            "the list of tables is missing or does not match its checksum in `current`",
        ));
    }
    Ok(())
}

/// Checks that a table of contents is long enough for its entries. Incomplete tables may remain from a crash, and are
/// ignored.
fn check_table_of_contents(path: &Path) -> io::Result<Result<(), OpenError>> {
    let file = File::open(path)?;
    let Some(end) = file.metadata()?.len().checked_sub(TABLE_END as u64) else { return Ok(Ok(())) };
    let mut trailer = [0; TABLE_END];
    let mut head = [0; CONTENTS_HEAD];
    trailer.copy_from_slice(&media::read_exact_at(&file, path, end, TABLE_END, Retries::Spread)?);
    let [b'S', b'F', b'A', b'!', 1, 0, rest @ ..] = trailer else { return Ok(Ok(())) };
    let begin = rest[16..].first_chunk().map_or(end, |begin| u64::from_le_bytes(*begin));
    let Some(room) = end.checked_sub(begin).and_then(|left| left.checked_sub(CONTENTS_HEAD as u64)) else {
        return Ok(Ok(()));
    };
    head.copy_from_slice(&media::read_exact_at(&file, path, begin, CONTENTS_HEAD, Retries::Spread)?);
    match head {
        [b'T', b'O', b'C', b'!', count @ ..] if u64::from(u32::from_le_bytes(count)) > room / CONTENTS_ENTRY => {
            Ok(Err(OpenError::corrupt(path, begin, "its table of contents is too short for its number of entries")))
        }
        _ => Ok(Ok(())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::{entry, open, put};

    /// A closed state with a table.
    fn filled() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let state = open(&dir);
        for index in 1..=40 {
            let write = put(&format!("key{index}"), &"x".repeat(2_000)).into();
            state.apply(&[entry(index, 1, vec![write])]).unwrap();
        }
        drop(state);
        let engine = dir.path().join("1");
        (dir, engine)
    }

    fn said(engine: &Path) -> String {
        check_engine_files(engine).map_or_else(|error| error.to_string(), |()| "nothing".to_owned())
    }

    #[test]
    fn every_flipped_bit_in_the_list_of_tables_is_found() {
        let (_dir, engine) = filled();
        assert_eq!(said(&engine), "nothing");
        let current = std::fs::read(engine.join("current")).unwrap();
        let path = engine.join(format!("v{}", u64::from_le_bytes(current[..8].try_into().unwrap())));
        let list = std::fs::read(&path).unwrap();
        for bit in 0..list.len() * 8 {
            let mut turned = list.clone();
            turned[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, turned).unwrap();
            assert!(said(&engine).contains("list of tables"), "bit {bit} of {}", path.display());
        }
        std::fs::write(&path, list).unwrap();
        assert_eq!(said(&engine), "nothing");
    }

    #[test]
    fn a_table_of_contents_that_is_too_short_is_found() {
        let (_dir, engine) = filled();
        let tables = list_dir_paths(&engine.join("tables")).unwrap();
        let [path, ..] = &tables[..] else { panic!("no table") };
        let table = std::fs::read(path).unwrap();
        let end = table.len() - TABLE_END;
        let begin = u64::from_le_bytes(table[end + 22..end + 30].try_into().unwrap()) as usize;
        assert_eq!((&table[end..end + 4], &table[begin..begin + 4]), (&b"SFA!"[..], &b"TOC!"[..]));
        let entries = u32::from_le_bytes(table[begin + 4..begin + 8].try_into().unwrap());
        for bit in 0..32 {
            let mut turned = table.clone();
            turned[begin + 4 + bit / 8] ^= 1 << (bit % 8);
            std::fs::write(path, &turned).unwrap();
            // With a slightly wrong number, the engine compares the checksum.
            let few = (entries ^ (1 << bit)) as usize <= (end - begin) / 18;
            let found = said(&engine);
            assert!(found.contains("table of contents") || few && found == "nothing", "bit {bit}: {found}");
            assert!(bit < 16 || !few);
        }
        for cut in (0..table.len()).rev().take(200) {
            std::fs::write(path, &table[..cut]).unwrap();
            assert_eq!(said(&engine), "nothing");
        }
        // A crash can leave a table of which only the last sector was written.
        std::fs::write(path, [&vec![0; end][..], &table[end..]].concat()).unwrap();
        assert_eq!(said(&engine), "nothing");
    }
}
