//! Hands the commands that need the storage engine over to `muster-node`.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::commands::tools::up::find_program;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};

/// Prepares a call of `muster-node` with this command's secret.
pub(crate) fn node_command(connect: &ConnectOptions) -> Result<Command, Failure> {
    let mut command = Command::new(find_program("muster-node")?);
    // `MUSTER_CONFIG` names a file with flags for `muster`, which do not apply to `muster-node`.
    command.env_remove("MUSTER_CONFIG");
    // A context or a file may have overridden the exported secret.
    command.env_remove("MUSTER_SECRET");
    if let Some(secret) = connect.secret() {
        command.arg("--secret").arg(secret);
    }
    Ok(command)
}

/// Replaces this process with `command`. Returns only if that fails.
pub(crate) fn exec(command: &mut Command) -> Result<(), Failure> {
    let error = command.exec();
    Err(Failure::new(Status::SpawnFailed, format!("failed to start {}: {error}", command.get_program().display())))
}
