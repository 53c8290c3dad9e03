//! Records in a data directory that its server was secured, so that one forgotten flag cannot expose it.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use muster_common::data_dir::SECURED_MARKER;
use muster_common::tls::FileError;

use crate::SecurityError;

/// Marks the data directory if the server `is_secured`, and refuses to start an unsecured server on a marked directory
/// unless `allow_insecure` is set. `flags` lists the flags that would secure this server, for the error message.
///
/// # Errors
/// If the server would expose a secured directory, or the marker cannot be read or removed.
pub fn prevent_security_downgrade(
    dir: &Path,
    is_secured: bool,
    allow_insecure: bool,
    flags: &'static str,
) -> Result<(), SecurityError> {
    let marker = dir.join(SECURED_MARKER);
    let was_secured = marker.try_exists().map_err(|error| FileError::new(&marker, error))?;
    match (was_secured, is_secured) {
        (true, true) | (false, false) => Ok(()),
        (false, true) => {
            // A server with a full disk must still start, so that its clients can delete data.
            if let Err(error) = mark_data_dir_secured(dir) {
                log::warn!(
                    path:% = marker.display(), error:%;
                    "failed to create {}: {error}; will retry at the next start",
                    marker.display()
                );
            }
            Ok(())
        }
        (true, false) if allow_insecure => {
            log::warn!(
                event = "insecure", path:% = dir.display();
                "--allow-insecure: {} is no longer marked as secured",
                dir.display()
            );
            fs::remove_file(&marker).map_err(|error| FileError::new(&marker, error).into())
        }
        (true, false) => Err(SecurityError::Downgrade { dir: dir.to_owned(), flags }),
    }
}

/// Marks a data directory as secured, and fsyncs the directory.
///
/// # Errors
/// When the file cannot be created.
pub fn mark_data_dir_secured(dir: &Path) -> io::Result<()> {
    File::create(dir.join(SECURED_MARKER))?;
    File::open(dir)?.sync_all()
}
