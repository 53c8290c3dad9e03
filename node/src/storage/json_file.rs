//! Small JSON files of a data dir. Each is an object that contains its own checksum, since an id with a flipped bit may
//! still be a valid id.
//!
//! A new version is written to another file, synced, and renamed. A crash leaves the old version or the new one.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use serde::Serialize;
use serde::de::Error as _;
use serde_json::{Error, Map, Value};

use super::log::sync_dir;

/// The member with the checksum: CRC-32 (IEEE) of all other members as compact JSON, in eight hexadecimal digits.
/// Releases before 2.4 ignore it.
const SUM: &str = "sum";

/// Parses a file. Returns the object, and whether it had a checksum.
///
/// # Errors
/// When it is not an object, or its checksum is wrong.
pub(crate) fn parse(text: &[u8]) -> Result<(Value, bool), Error> {
    let mut object: Map<String, Value> = serde_json::from_slice(text)?;
    let Some(said) = object.remove(SUM) else { return Ok((Value::Object(object), false)) };
    if said != sum(&object)? {
        return Err(Error::custom(format_args!(
            "its checksum is wrong: the disk has damaged it, or it was edited (remove `{SUM}` after an edit)"
        )));
    }
    Ok((Value::Object(object), true))
}

fn sum(object: &Map<String, Value>) -> Result<String, Error> {
    Ok(format!("{:08x}", crc32fast::hash(&serde_json::to_vec(object)?)))
}

/// Replaces the file. The new version is on disk when this returns.
///
/// # Errors
/// When the system refuses. The file is unchanged then.
pub(crate) fn replace(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let Value::Object(mut object) = serde_json::to_value(content)? else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "only objects can contain a checksum"));
    };
    object.insert(SUM.to_owned(), sum(&object)?.into());
    let beside = path.with_extension("new");
    let mut file = File::create(&beside)?;
    serde_json::to_writer_pretty(&mut file, &object)?;
    file.write_all(b"\n")?;
    file.sync_all()?;
    #[cfg(simulated)]
    muster_cluster::world::disk::reached()?;
    std::fs::rename(&beside, path)?;
    path.parent().map_or(Ok(()), sync_dir)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_flipped_bit_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let content =
            json!({"version": 1, "id": "00000000-0000-0000-0000-000000000001", "left": false, "peers": ["[::1]:8051"]});
        replace(&path, &content).unwrap();
        let text = std::fs::read(&path).unwrap();
        assert_eq!(parse(&text).unwrap(), (content.clone(), true));
        for bit in 0..text.len() * 8 {
            let mut turned = text.clone();
            turned[bit / 8] ^= 1 << (bit % 8);
            // A flipped bit in the name of the checksum leaves the content unchanged.
            if let Ok((mut read, vouched)) = parse(&turned) {
                read.as_object_mut().unwrap().retain(|name, _| content.get(name).is_some());
                assert_eq!((read, vouched), (content.clone(), vouched), "bit {bit}");
            }
        }
    }

    #[test]
    fn files_of_earlier_releases_and_edited_ones_read() {
        assert_eq!(parse(br#"{"format": 1}"#).unwrap(), (json!({"format": 1}), false));
        let edited = parse(br#"{"format": 1, "sum": "00000000"}"#).unwrap_err().to_string();
        assert!(edited.contains("remove `sum`"), "{edited}");
        assert!(parse(b"[]").is_err() && parse(b"").is_err());
    }
}
