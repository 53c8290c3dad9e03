//! `muster archive`

use clap::Args;
use muster_common::archive::ArchiveCommand;

use crate::connect::ConnectOptions;
use crate::failure::Failure;
use crate::offline;
use crate::output::Format;

/// Inspect the continuous backup that nodes write with --archive
///
/// This needs no cluster, only the store's AWS_* variables, and --secret if the cluster had one. See
/// docs/operations/backup.md.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster archive status s3://backups/muster
  muster archive log s3://backups/muster --prefix config/ --since 2h")]
pub(crate) struct Archive {
    #[command(subcommand)]
    command: ArchiveCommand,
}

impl Archive {
    pub(crate) fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let json = (format == Format::Json).then_some("--json");
        offline::exec(offline::node_command(connect)?.arg("archive").args(json).args(self.command.to_args()))
    }
}
