//! The `format` file, which holds the data directory's format version and the id of the cluster that it belongs to.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::files::layout::FORMAT;
use crate::files::{OpenError, json_file};
use crate::model::ClusterVersion;
use crate::threads::run_blocking_in_place;

/// The format of a new data directory, and the oldest one that this release opens.
pub(crate) const FIRST_FORMAT: u16 = format_for_version(ClusterVersion::FIRST);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FormatFile {
    pub(crate) format: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_id: Option<Uuid>,
    /// Whether the file lacks its checksum, because an operator has edited it.
    #[serde(skip)]
    pub(crate) lacks_checksum: bool,
}

/// The `format` file of an open data directory.
#[derive(Debug)]
pub(crate) struct Format {
    pub(crate) dir: PathBuf,
    /// The content of the `format` file. The lock is held while the file is written.
    pub(crate) file: Mutex<FormatFile>,
}

impl Format {
    /// Upgrades the data directory to the format of the cluster version `version`. The change is durable when this
    /// returns.
    pub(crate) fn upgrade_to_version(&self, version: ClusterVersion) -> Result<(), OpenError> {
        let format = format_for_version(version);
        let mut file = self.file.lock();
        if file.format < format {
            run_blocking_in_place(|| write_format(&self.dir, format, file.cluster_id))?;
            file.format = format;
        }
        Ok(())
    }
}

/// Returns the format of a data directory at a cluster version. Each version has a format of its own, so that a release
/// refuses data that it cannot read.
const fn format_for_version(version: ClusterVersion) -> u16 {
    version.0 + 4
}

/// Reads the `format` file, and checks that this release supports the format. Changes nothing.
pub(crate) fn read_format(dir: &Path) -> Result<Option<FormatFile>, OpenError> {
    #[derive(Deserialize)]
    struct Version {
        format: u16,
    }
    let path = dir.join(FORMAT);
    let bytes = match crate::files::media::read_file(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(OpenError::io("read", &path, error)),
    };
    let corrupt = |error: serde_json::Error| OpenError::corrupt(&path, 0, &format!("invalid format file: {error}"));
    // Check the version first, because another release may have changed the other fields.
    let (object, has_checksum) = json_file::parse_and_verify(&bytes).map_err(corrupt)?;
    let version = Version::deserialize(&object).map_err(corrupt)?;
    if version.format > format_for_version(ClusterVersion::newest()) {
        return Err(OpenError::newer_format(&path, version.format));
    }
    if version.format < FIRST_FORMAT {
        return Err(OpenError::Older(dir.to_owned()));
    }
    let FormatFile { format, cluster_id, .. } = serde_json::from_value(object).map_err(corrupt)?;
    Ok(Some(FormatFile { format, cluster_id, lacks_checksum: !has_checksum }))
}

pub(crate) fn write_format(dir: &Path, format: u16, cluster_id: Option<Uuid>) -> Result<(), OpenError> {
    let path = dir.join(FORMAT);
    let file = FormatFile { format, cluster_id, lacks_checksum: false };
    json_file::write_atomically(&path, &file).map_err(|error| OpenError::io("write", &path, error))
}
