//! The `format` file, which holds the data directory's format version and the id of the cluster that it belongs to.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::files::layout::{FORMAT, LOG};
use crate::files::{OpenError, json_file};
use crate::log::Log;
use crate::model::ClusterVersion;
use crate::threads::run_blocking_in_place;

/// The data directory's format version at cluster version 0. Each cluster version raises the format by one, so that
/// older releases refuse data that they cannot read.
const FIRST_FORMAT: u16 = 4;
/// The format of a new data directory, and the oldest one in which this release accepts a cluster's data.
pub(crate) const OLDEST_FORMAT: u16 = format_for_version(ClusterVersion::OLDEST);
/// The formats in which releases 4.1 and 4.2 create directories and stage restored data.
const FORMAT_3_8: u16 = format_for_version(ClusterVersion::V3_8);
const FORMAT_4_0: u16 = format_for_version(ClusterVersion::V4_0);
const NEWEST_FORMAT: u16 = format_for_version(ClusterVersion::NEWEST);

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

/// Returns the format of a data directory at a cluster version.
const fn format_for_version(version: ClusterVersion) -> u16 {
    FIRST_FORMAT + version.0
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
    // Check the version first, because a newer release may have changed the other fields.
    let (object, has_checksum) = json_file::parse_and_verify(&bytes).map_err(corrupt)?;
    let version = Version::deserialize(&object).map_err(corrupt)?;
    if version.format > NEWEST_FORMAT {
        return Err(OpenError::newer_format(&path, version.format));
    }
    let FormatFile { format, cluster_id, .. } = serde_json::from_value(object).map_err(corrupt)?;
    match (format, cluster_id) {
        (OLDEST_FORMAT.., _) => {}
        // Earlier releases create directories in these formats, and raise the format only once they are in a cluster.
        (FIRST_FORMAT | FORMAT_3_8 | FORMAT_4_0, None) => {}
        // The node was admitted to a cluster, but has not received anything from it.
        (FORMAT_3_8 | FORMAT_4_0, Some(_)) if Log::is_unused(&dir.join(LOG)) => {}
        (FORMAT_4_0, Some(_)) => return Err(OpenError::NotFinalized(dir.to_owned())),
        (FORMAT_3_8, Some(_)) => return Err(OpenError::Older { dir: dir.to_owned(), format, release: "4.1" }),
        (..FORMAT_3_8, _) => return Err(OpenError::Older { dir: dir.to_owned(), format, release: "3.8" }),
    }
    Ok(Some(FormatFile { format, cluster_id, lacks_checksum: !has_checksum }))
}

pub(crate) fn write_format(dir: &Path, format: u16, cluster_id: Option<Uuid>) -> Result<(), OpenError> {
    let path = dir.join(FORMAT);
    let file = FormatFile { format, cluster_id, lacks_checksum: false };
    json_file::write_atomically(&path, &file).map_err(|error| OpenError::io("write", &path, error))
}
