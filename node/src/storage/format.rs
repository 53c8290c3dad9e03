//! The `format` file, which holds the data directory's format version and the id of the cluster that it belongs to.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{OpenError, in_place, json_file};
use crate::model::ClusterVersion;

/// The name of the format file, which is created on a node's first start.
pub(super) const FORMAT_FILE: &str = "format";

/// The data directory's format at cluster version 0. Release 3.3 can still open it.
pub(super) const FORMAT: u16 = 4;
/// Each cluster version raises the format by one, so that older releases refuse data that they cannot read.
const NEWEST_FORMAT: u16 = FORMAT + ClusterVersion::NEWEST.0;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FormatFile {
    pub(super) format: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cluster_id: Option<Uuid>,
}

/// The `format` file of an open data directory.
#[derive(Debug)]
pub(super) struct Format {
    pub(super) dir: PathBuf,
    /// The content of the `format` file. The lock is held while the file is written.
    pub(super) file: Mutex<FormatFile>,
}

impl Format {
    /// Upgrades to the format of a cluster version. The change is durable when this returns.
    pub(super) fn raise(&self, version: ClusterVersion) -> Result<(), OpenError> {
        let format = FORMAT + version.0;
        let mut file = self.file.lock();
        if file.format < format {
            in_place(|| write_format(&self.dir, format, file.cluster_id))?;
            file.format = format;
        }
        Ok(())
    }
}

pub(super) fn read_format(dir: &Path) -> Result<Option<FormatFile>, OpenError> {
    #[derive(Deserialize)]
    struct Version {
        format: u16,
    }
    let path = dir.join(FORMAT_FILE);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(OpenError::io("read", &path, error)),
    };
    let corrupt = |error: serde_json::Error| {
        OpenError::corrupt(&path, 0, &format!("it is not what this program writes: {error}"))
    };
    // Check the version first, because a newer release may have changed the other fields.
    let (object, has_checksum) = json_file::parse(&bytes).map_err(corrupt)?;
    let version = Version::deserialize(&object).map_err(corrupt)?;
    if version.format > NEWEST_FORMAT {
        return Err(OpenError::newer(&path, version.format));
    }
    let format: FormatFile = serde_json::from_value(object).map_err(corrupt)?;
    if !has_checksum
        && format.format >= FORMAT
        && let Err(why) = write_format(dir, format.format, format.cluster_id)
    {
        log::info!("{why}; it has no checksum yet, and gets one with the next start");
    }
    Ok(Some(format))
}

pub(super) fn write_format(dir: &Path, format: u16, cluster_id: Option<Uuid>) -> Result<(), OpenError> {
    let path = dir.join(FORMAT_FILE);
    json_file::replace(&path, &FormatFile { format, cluster_id }).map_err(|error| OpenError::io("write", &path, error))
}
