//! `muster backup` and `muster restore`

use std::fs::{self, File};
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::time::UNIX_EPOCH;

use clap::Args;
use muster_client::Client;
use muster_client::http::BackupError;
use muster_common::flags;

use crate::child::Signals;
use crate::failure::{Failure, Status};
use crate::output::{self, Format};

/// Write a backup of the running cluster
///
/// It has the keys of /kv at one revision, with the leases, the users and the settings. It does not have the history or
/// the keys of the ring. The file appears only when it is complete and its checksum is right.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster backup today.backup
  muster backup /var/backups/muster/ --keep 14")]
pub(crate) struct Backup {
    /// The file, or a directory for a file named muster-REVISION-TIME.backup
    file: PathBuf,

    /// With a directory: afterwards delete all but the newest N backups in it
    #[arg(long, value_name = "N", value_parser = flags::count::<NonZeroUsize>)]
    keep: Option<NonZeroUsize>,
}

/// Make the data directory of a new cluster from a backup, or from a snapshot file of etcd
///
/// Start one node on the directory, and the other nodes with empty ones. The revision jumps ahead, so that watches and
/// caches notice the restore. This command runs `muster-node restore`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  muster restore today.backup --data-dir /var/lib/muster")]
pub(crate) struct Restore {
    /// The file from `muster backup` or `etcdctl snapshot save`
    file: PathBuf,

    /// The data directory of the first node. It must be empty or missing
    #[arg(long, value_name = "DIR", env = "MUSTER_DATA_DIR")]
    data_dir: PathBuf,
}

impl Backup {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let is_dir = self.file.is_dir();
        if !is_dir && (self.keep.is_some() || self.file.to_string_lossy().ends_with('/')) {
            return Err(Failure::new(Status::Usage, format!("{} is not a directory", self.file.display())));
        }
        let dir =
            if is_dir { &self.file } else { self.file.parent().filter(|dir| *dir != "").unwrap_or(Path::new(".")) };
        let failed = |error: io::Error| {
            Failure::new(Status::Failed, format!("cannot write a backup in {}: {error}", dir.display()))
        };
        // In a container, every run has the same process id.
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let mut signals = Signals::catch()?;
        let partial = dir.join(format!(".muster-{now}-{}.partial", process::id()));
        let written = tokio::select! {
            written = client.backup(&partial) => written.map_err(|error| match error {
                BackupError::Cluster(error) => error.into(),
                BackupError::File(error) => failed(error),
            }),
            signal = signals.next() => Err(Failure::of_signal(signal, "the backup was interrupted")),
        };
        let placed = written.and_then(|revision| {
            let file = if is_dir { dir.join(format!("muster-{revision}-{now}.backup")) } else { self.file.clone() };
            fs::rename(&partial, &file).and_then(|()| File::open(dir)?.sync_all()).map_err(failed)?;
            Ok((revision, file))
        });
        let (revision, file) = placed.inspect_err(|_| drop(fs::remove_file(&partial)))?;
        if let Some(keep) = self.keep {
            delete_old(dir, &file, keep).map_err(failed)?;
        }
        let bytes = fs::metadata(&file)?.len();
        match format {
            Format::Json => output::json(
                &serde_json::json!({ "file": file.to_string_lossy(), "revision": revision, "bytes": bytes }),
            )?,
            Format::Plain => output::line(&file.to_string_lossy())?,
            Format::Table => output::line(&format!(
                "wrote and verified {}: revision {revision}, {}",
                file.display(),
                output::size(bytes)
            ))?,
        }
        Ok(())
    }
}

/// Deletes the oldest backups by the time in their names. The `newest` stays, even if the clock was set back.
fn delete_old(dir: &Path, newest: &Path, keep: NonZeroUsize) -> io::Result<()> {
    let dated = |path: PathBuf| {
        let name = path.file_name()?.to_str()?;
        let (revision, time) = name.strip_prefix("muster-")?.strip_suffix(".backup")?.split_once('-')?;
        Some((time.parse::<u64>().ok()?, revision.parse::<u64>().ok()?, path))
    };
    let mut others: Vec<_> = fs::read_dir(dir)?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path != newest)
        .filter_map(dated)
        .collect();
    others.sort();
    others.iter().rev().skip(keep.get() - 1).try_for_each(|(.., path)| fs::remove_file(path))
}

impl Restore {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let program = crate::up::program("muster-node")?;
        // That file holds flags for `muster`, not for `muster-node`.
        let error = Command::new(&program)
            .env_remove("MUSTER_CONFIG")
            .arg("--data-dir")
            .arg(self.data_dir)
            .args(["restore", "--"])
            .arg(self.file)
            .exec();
        Err(Failure::new(Status::NoProgram, format!("{} cannot be started: {error}", program.display())))
    }
}
