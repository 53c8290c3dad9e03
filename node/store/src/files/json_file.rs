//! Small JSON files in the data directory. Each is an object that embeds its own checksum, because an id with a flipped
//! bit may still be a valid id.
//!
//! An update is written to a temporary file, fsynced and renamed, so a crash leaves either the old or the new version.

use std::io::{self};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::Error as _;
use serde_json::{Error, Map, Value};

use super::{OpenError, replace_atomically};

/// The checksum field: the CRC-32 (IEEE) of all other fields as compact JSON, in eight hexadecimal digits.
const SUM: &str = "sum";

/// Parses a JSON file and verifies its checksum. Returns the object, and whether the file had a checksum.
///
/// # Errors
/// When the file is not a JSON object, or its checksum is wrong.
pub fn parse_and_verify(text: &[u8]) -> Result<(Value, bool), Error> {
    let mut object: Map<String, Value> = serde_json::from_slice(text)?;
    let Some(stored) = object.remove(SUM) else { return Ok((Value::Object(object), false)) };
    if stored != checksum_of_fields(&object)? {
        return Err(Error::custom(format_args!(
            "wrong checksum: the file is corrupt or was edited (remove the field `{SUM}` after an edit)"
        )));
    }
    Ok((Value::Object(object), true))
}

fn checksum_of_fields(object: &Map<String, Value>) -> Result<String, Error> {
    Ok(format!("{:08x}", crc32fast::hash(&serde_json::to_vec(object)?)))
}

/// Atomically replaces the JSON file at `path` with `content` and its checksum. The new version is on disk when this
/// returns.
///
/// # Errors
/// Fails on an I/O error, which leaves the file unchanged.
pub fn write_atomically(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let Value::Object(mut object) = serde_json::to_value(content)? else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "failed to add a checksum: not a JSON object"));
    };
    object.insert(SUM.to_owned(), checksum_of_fields(&object)?.into());
    let mut text = serde_json::to_vec_pretty(&object)?;
    text.push(b'\n');
    replace_atomically(path, &text)
}

/// Writes `content` to the file at `path` if that file is corrupt or missing, and returns the path in that case.
pub(crate) fn rewrite_if_corrupt(path: &Path, content: &impl Serialize) -> Result<Option<PathBuf>, OpenError> {
    match super::media::read_uncached(path) {
        Ok(text) if parse_and_verify(&text).is_ok() => return Ok(None),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(OpenError::io("read", path, error)),
        Ok(_) | Err(_) => {}
    }
    write_atomically(path, content).map_err(|error| OpenError::io("write", path, error))?;
    Ok(Some(path.to_owned()))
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
        write_atomically(&path, &content).unwrap();
        let text = std::fs::read(&path).unwrap();
        assert_eq!(parse_and_verify(&text).unwrap(), (content.clone(), true));
        for bit in 0..text.len() * 8 {
            let mut turned = text.clone();
            turned[bit / 8] ^= 1 << (bit % 8);
            // A flipped bit in the name of the checksum leaves the content unchanged.
            if let Ok((mut read, vouched)) = parse_and_verify(&turned) {
                read.as_object_mut().unwrap().retain(|name, _| content.get(name).is_some());
                assert_eq!((read, vouched), (content.clone(), vouched), "bit {bit}");
            }
        }
    }

    #[test]
    fn an_edited_file_is_read_once_its_checksum_is_removed() {
        assert_eq!(parse_and_verify(br#"{"format": 1}"#).unwrap(), (json!({"format": 1}), false));
        let edited = parse_and_verify(br#"{"format": 1, "sum": "00000000"}"#).unwrap_err().to_string();
        assert!(edited.contains("remove the field `sum`"), "{edited}");
        assert!(parse_and_verify(b"[]").is_err() && parse_and_verify(b"").is_err());
    }
}
