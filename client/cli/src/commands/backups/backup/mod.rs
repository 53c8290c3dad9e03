//! `muster backup`, `muster verify` and `muster restore`

mod overwrite;
mod retention;
mod writer;

use std::fs::{self, File};
use std::io::{self, ErrorKind, IsTerminal, Read, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use clap::Args;
use muster_client::api::ErrorCode;
use muster_client::api::backup::{Summary, read_header};
use muster_client::api::time::Time;
use muster_client::{BackupError, BackupOptions, Client};
use muster_common::archive::{AgeFlags, PointFlags, PurposeFlags, is_archive};
use muster_common::checksum::Verifier;
use muster_common::flags;
use muster_common::progress::Progress;
use serde_json::json;

use self::writer::VerifyingWriter;
use crate::child::TerminationSignals;
use crate::connect::ConnectOptions;
use crate::failure::{Failure, Status};
use crate::offline;
use crate::output::{self, Format};

/// How many times a backup to a file is attempted, since the node that serves it may die.
const ATTEMPTS: usize = 3;

/// Write a backup of the running cluster
///
/// The backup contains both keyspaces, leases, users and settings, but not the history. The file appears only once it
/// is complete and its checksum has been verified. It replaces only an empty file, or a backup of this cluster or of one
/// that this cluster has replaced. A backup that lacks the ring, or a part of it, never replaces one that has more.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster backup today.backup
  muster backup /var/backups/muster/ --keep 14
  docker exec n1 /muster backup - > today.backup")]
pub(crate) struct Backup {
    /// The file, or a directory for a file named muster-REVISION-TIME-CLUSTER.backup, or - for standard output
    file: PathBuf,

    /// With a directory: afterwards delete all but the newest N backups of this cluster
    ///
    /// Backups of other clusters are never deleted. A backup that is stale or lacks the ring never causes a full backup
    /// to be deleted.
    #[arg(long, value_name = "N", value_parser = flags::parse_positive_count::<NonZeroUsize>)]
    keep: Option<NonZeroUsize>,

    /// Save only /kv, for example while a part of the ring is unavailable
    #[arg(long)]
    without_ring: bool,

    /// Without a quorum, save what the node can reach, and mark the file as possibly stale
    #[arg(long)]
    pub(crate) stale: bool,
}

/// Check a backup, an archive or an etcd snapshot, and show what it holds
///
/// This needs no cluster, and exits with 1 if the data is incomplete or corrupt. For an archive or a snapshot, it
/// rehearses a restore in TMPDIR, which needs room for two copies of the data.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster verify today.backup
  muster verify s3://backups/muster")]
pub(crate) struct Verify {
    /// An archive, a file from `muster backup` or `etcdctl snapshot save`, or - for standard input
    #[arg(value_name = "SOURCE")]
    file: PathBuf,

    #[command(flatten)]
    point: PointFlags,

    #[command(flatten)]
    age: AgeFlags,
}

/// Restore a data directory from a backup, an archive or an etcd snapshot
///
/// Restore the same data on one node or on all of them, and start the nodes with their usual flags. They bootstrap one
/// new cluster. The new cluster starts at a much higher revision, so that watches and caches notice the restore. A backup or an archive
/// needs --replace, --clone or --isolated. This command runs `muster-node restore`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  muster restore today.backup --replace --data-dir /var/lib/muster
  muster restore s3://backups/muster --to 2026-12-29T09:30:00Z --isolated --data-dir copy")]
pub(crate) struct Restore {
    /// An archive, a file from `muster backup` or `etcdctl snapshot save`, or - for a backup on standard input
    #[arg(value_name = "SOURCE")]
    file: PathBuf,

    #[command(flatten)]
    point: PointFlags,

    /// For an archive without encryption: let nodes with a secret serve its data, although it could be forged
    #[arg(long)]
    allow_unauthenticated: bool,

    /// For a corrupt archive: use an older manifest, snapshot or copy of the ring, although it may lack writes
    #[arg(long)]
    allow_older_copy: bool,

    /// Skip the ring, if it is too large for one node. `muster import --ring FILE` can add it later
    #[arg(long)]
    without_ring: bool,

    #[command(flatten)]
    purpose: PurposeFlags,

    /// Quarantine the ring data of a node that is waiting to rejoin its cluster, which may need that data
    #[arg(long)]
    abandon_data: bool,

    /// The data directory. It must be empty or missing
    #[arg(long, value_name = "DIR", env = "MUSTER_DATA_DIR")]
    data_dir: PathBuf,
}

impl Backup {
    pub(crate) async fn run(self, client: &Client, format: Format) -> Result<(), Failure> {
        let is_dir = self.file.is_dir();
        if !is_dir && (self.keep.is_some() || self.file.to_string_lossy().ends_with('/')) {
            return Err(Failure::new(Status::Usage, format!("{} is not a directory", self.file.display())));
        }
        if self.file == Path::new("-") {
            return self.write_to_stdout(client).await;
        }
        if self.file.exists() && !is_dir && !self.file.is_file() {
            let message = format!("{} is not a regular file; use - to write to standard output", self.file.display());
            return Err(Failure::new(Status::Usage, message));
        }
        let dir = if is_dir {
            &self.file
        } else {
            self.file.parent().filter(|dir| !dir.is_empty()).unwrap_or(Path::new("."))
        };
        if self.file.is_file() {
            // Refuse a file that is no backup before the download.
            overwrite::read_existing(&self.file)?;
        }
        let mut signals = TerminationSignals::install_handlers()?;
        let (file, summary) = tokio::select! {
            saved = self.save_to_file(client, dir) => saved?,
            signal = signals.recv() => return Err(Failure::from_signal(signal, "the backup was interrupted")),
        };
        let bytes = fs::metadata(&file)?.len();
        let deleted = retention::delete_old_backups(dir, &file, &summary, self.keep).map_err(|error| {
            Failure::from_file_error(dir, &error).with_context(&format!("{} is complete", file.display()))
        })?;
        let file = file.to_string_lossy();
        let mut json = json!(summary);
        json["file"] = json!(file);
        json["bytes"] = json!(bytes);
        json["deleted"] = json!(deleted);
        Ok(match format {
            Format::Json => output::print_json(&json),
            Format::Plain => output::print_line(&file),
            Format::Table => {
                output::print_line(&format!("wrote and verified {file}, {}\n{summary}", output::format_size(bytes)))
            }
        }?)
    }

    async fn write_to_stdout(&self, client: &Client) -> Result<(), Failure> {
        if io::stdout().is_terminal() {
            let message = "a terminal would corrupt the backup; redirect the output, and use `docker exec` without -t";
            return Err(Failure::new(Status::Usage, message));
        }
        let summary = self.download(client, io::stdout()).await;
        let summary = summary.map_err(|error| failure_from_backup_error(error, Path::new("standard output")))?;
        output::print_to_stderr(&format!("wrote a backup: {summary}"));
        Ok(())
    }

    /// Downloads to a hidden file in `dir`, verifies it, and only then renames it to its final name.
    async fn save_to_file(&self, client: &Client, dir: &Path) -> Result<(PathBuf, Summary), Failure> {
        let failure = |error| failure_from_backup_error(error, dir);
        let mut attempts = 1;
        let (partial, summary) = loop {
            let partial = retention::create_partial_file(dir).map_err(|error| failure(error.into()))?;
            match self.download_to_file(client, partial.as_file()).await {
                Err(error @ BackupError::Incomplete(_)) if attempts < ATTEMPTS => log::warn!("{error}; starting over"),
                summary => break (partial, summary.map_err(failure)?),
            }
            attempts += 1;
        };
        let file = if self.file.is_dir() { dir.join(retention::backup_file_name(&summary)) } else { self.file.clone() };
        overwrite::check_may_replace(client, &file, &summary).await?;
        let persisted = partial.persist(&file).map_err(io::Error::from).and_then(|_| File::open(dir)?.sync_all());
        persisted.map_err(|error| failure(error.into()))?;
        Ok((file, summary))
    }

    async fn download_to_file(&self, client: &Client, file: &File) -> Result<Summary, BackupError> {
        let mut writer = VerifyingWriter::new(file);
        let summary = self.download(client, &mut writer).await?;
        writer.finish()?;
        Ok(summary)
    }

    async fn download(&self, client: &Client, to: impl Write) -> Result<Summary, BackupError> {
        let to = Progress::wrap_stream("backing up", None, to);
        client
            .admin()
            .backup_with(BackupOptions::default().without_ring(self.without_ring).allow_stale(self.stale), to)
            .await
    }
}

fn failure_from_backup_error(error: BackupError, place: &Path) -> Failure {
    match error {
        BackupError::Cluster(error) if error.code() == Some(ErrorCode::NoLeader) => {
            Failure::from(error).with_context("a backup needs a quorum, unless you add --stale")
        }
        BackupError::Cluster(error) => error.into(),
        BackupError::Io(error) if error.kind() == ErrorKind::NotFound => {
            Failure::new(Status::Failed, format!("the directory {} does not exist", place.display()))
        }
        BackupError::Io(error) => {
            let mut message = format!("failed to write the backup to {}: {error}", place.display());
            if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) {
                message += "\nFrom a container, write to standard output: docker exec NAME /muster backup - > FILE";
            }
            Failure::new(Status::Failed, message)
        }
        _ => Failure::new(Status::Failed, error.to_string()),
    }
}

impl Verify {
    pub(crate) fn run(self, connect: &ConnectOptions, format: Format) -> Result<(), Failure> {
        let mut flags = self.point.to_args();
        flags.extend(self.age.to_arg());
        if self.file.is_file() && !flags.is_empty() {
            let message = "--max-age, --to and --timeline need an archive, but this is a backup file";
            return Err(Failure::new(Status::Failed, message));
        }
        if is_archive(&self.file) || is_etcd_snapshot(&self.file) || !flags.is_empty() {
            if format == Format::Json {
                return Err(Failure::new(
                    Status::Usage,
                    "verifying an archive or an etcd snapshot has no JSON output; use the exit status",
                ));
            }
            flags.extend(connect.timeout_arg());
            return offline::exec(offline::node_command(connect)?.arg("verify").args(flags).arg("--").arg(self.file));
        }
        let summary = if self.file == Path::new("-") {
            verify_backup(io::stdin())
        } else {
            File::open(&self.file).and_then(verify_backup)
        };
        let summary = summary.map_err(|error| Failure::from_file_error(&self.file, &error))?;
        Ok(match format {
            Format::Json => output::print_json(&summary),
            Format::Table | Format::Plain => {
                let cluster = summary.cluster.unwrap_or_default();
                let made = Time::At(summary.made);
                output::print_line(&format!("the backup is intact; cluster {cluster} made it at {made}\n{summary}"))
            }
        }?)
    }
}

fn is_etcd_snapshot(path: &Path) -> bool {
    let mut start = [0; MAGIC_BYTES];
    path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && has_etcd_magic(&start)
}

/// How many bytes at the start of a file tell whether it is a backup or a snapshot of etcd.
pub(crate) const MAGIC_BYTES: usize = 20;

/// Looks for the magic number of etcd's database, which follows the first page's header.
pub(crate) fn has_etcd_magic(start: &[u8]) -> bool {
    start.get(16..MAGIC_BYTES) == Some(&0xED0C_DAED_u32.to_le_bytes())
}

/// Verifies a whole backup and returns its summary.
pub(crate) fn verify_backup(backup: impl Read) -> io::Result<Summary> {
    let mut verifier = Verifier::new(Progress::wrap_stream("verifying", None, backup));
    if !read_header(&mut verifier)? {
        return Err(io::Error::other("not a Muster backup"));
    }
    Ok(serde_json::from_slice(&verifier.finish()?.last_block)?)
}

impl Restore {
    pub(crate) fn run(self, connect: &ConnectOptions) -> Result<(), Failure> {
        let mut command = offline::node_command(connect)?;
        command.arg("--data-dir").arg(self.data_dir).arg("restore").args(self.point.to_args());
        command.args(self.without_ring.then_some("--without-ring")).args(self.purpose.to_arg());
        command.args(self.allow_older_copy.then_some("--allow-older-copy"));
        command.args(self.abandon_data.then_some("--abandon-data"));
        command.args(self.allow_unauthenticated.then_some("--allow-unauthenticated")).args(connect.timeout_arg());
        offline::exec(command.arg("--").arg(self.file))
    }
}
