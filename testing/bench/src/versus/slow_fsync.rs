//! Delays every fsync of a server, by running the server under `strace`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Writes a script into `directory` that runs `program` with the delay, and returns the script's path.
pub(super) fn wrap(program: &Path, delay: Duration, directory: &Path) -> PathBuf {
    // With -D, the server keeps the script's process id. With --seccomp-bpf, other system calls are not intercepted,
    // but only after a thread's first traced call. Each thread of Rust and Go calls sigaltstack when it starts.
    let text = format!(
        "#!/bin/sh\nexec strace -D -f --seccomp-bpf -qq -o /dev/null -e trace=fsync,fdatasync,sigaltstack \
         -e inject=fsync,fdatasync:delay_exit={} '{}' \"$@\"\n",
        delay.as_micros(),
        program.display()
    );
    let script = directory.join(program.file_name().expect("a program has a name"));
    fs::write(&script, text).expect("the directory is writable");
    fs::set_permissions(&script, Permissions::from_mode(0o755)).expect("the script exists");
    script
}
