//! Keeps a server's files private from other users of the machine.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use muster_api::health::Code;
use muster_common::paths::shell_quote_path;
use muster_common::warnings;
use rustix::fs::Mode;

/// Makes every file and directory that this process creates from now on accessible only to its owner.
///
/// This sets the umask, because the storage engine also creates files and has no option for their mode.
pub fn make_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Logs a warning if the group or other users can access `path`, which is the value of `flag`.
pub fn warn_unless_private(flag: &str, path: &Path) {
    // Ignore an unreadable path here. The code that opens it later reports the error.
    let Ok(metadata) = path.metadata() else { return };
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let (quoted, path) = (shell_quote_path(path), path.display());
        let message =
            format!("other users have access to {flag} {path} (mode {mode:o}); protect it with `chmod go= {quoted}`");
        log::warn!(event = "insecure", path:%; "{}", warnings::keep(flag, Code::FILE_PERMISSIONS.note(message, "")));
    }
}
