//! Keeps the files of a server from the other users of its machine.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::Mode;

/// Makes each file and folder that this process creates from now on private to its owner.
///
/// It sets the umask, because the storage engine creates files too and takes no mode for them.
pub fn make_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Logs a warning if the group or other users have access to `path`, which `flag` has named.
pub fn warn_unless_private(flag: &str, path: &Path) {
    // The code that opens the path reports errors.
    let Ok(metadata) = path.metadata() else { return };
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.display();
        log::warn!("other users have access to {flag} {path} (mode {mode:o}); protect it with `chmod go= {path}`");
    }
}
