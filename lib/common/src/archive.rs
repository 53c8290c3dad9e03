//! The arguments of the commands that read an archive. `muster` accepts them, and passes them on to `muster-node`.

use std::str::FromStr;

use clap::{Args, Subcommand};
use muster_api::quantity::Span;
use muster_api::time::Time;
use uuid::Uuid;

use crate::settings::{Location, Text};

/// The subcommands of `archive`.
#[derive(Debug, Clone, Subcommand)]
pub enum ArchiveCommand {
    /// List the revisions and times that can be restored, any gaps or forks, and the stored size
    ///
    /// This finds missing objects, and exits with 1 if the newest writes cannot be restored. `muster verify` also finds
    /// corrupt objects.
    Status {
        /// The archive: s3://BUCKET/PATH or a directory. Without it, `muster` asks the running cluster for a summary
        #[arg(env = "MUSTER_ARCHIVE")]
        url: Option<Location>,
        /// When the archive counts as dead.
        #[command(flatten)]
        age: AgeFlags,
    },
    /// Show who changed which key of /kv, and when
    ///
    /// This replays the archive in TMPDIR, which needs room for a copy of the data.
    Log(LogFlags),
    /// Delete timelines, such as one side of a fork
    ///
    /// Without --yes, this only shows what would be deleted. It refuses a timeline that is still being written, and the
    /// only one that can be restored.
    Drop {
        /// The archive: s3://BUCKET/PATH or a directory
        #[arg(env = "MUSTER_ARCHIVE")]
        url: Location,
        /// The number or name of a timeline, from `muster archive status`; repeatable
        #[arg(long, required = true)]
        timeline: Vec<String>,
        /// Delete the timelines. This cannot be undone
        #[arg(long)]
        yes: bool,
    },
}

/// Turns the warning about an archive that is no longer being written into a failure.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct AgeFlags {
    /// For an archive: exit with 1 if it ends longer ago than this, such as 5m, or if its copy of the ring is overdue by more.
    /// A live cluster extends it every minute
    #[arg(long, value_name = "DURATION")]
    pub max_age: Option<Span>,
}

/// The arguments of `archive log`.
#[derive(Debug, Clone, Args)]
pub struct LogFlags {
    /// The archive: s3://BUCKET/PATH or a directory
    #[arg(env = "MUSTER_ARCHIVE")]
    pub url: Location,

    /// Show only keys with this prefix
    #[arg(long)]
    pub prefix: Option<Text>,

    /// Show only changes from this time on, such as 2h or 2026-12-29T09:30:00Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<Time>,

    /// Show only changes before this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<Time>,

    /// Show only the timeline with this number or name
    #[arg(long)]
    pub timeline: Option<String>,
}

/// Selects the point of an archive to restore.
#[derive(Debug, Clone, Default, Args)]
pub struct PointFlags {
    /// For an archive: a revision, an age such as 10m, or a time such as 2026-12-29T09:30:00Z [default: the last write]
    #[arg(long, value_name = "WHEN")]
    pub to: Option<RevisionOrTime>,

    /// For an archive: the number or name of a timeline, from `muster archive status`
    #[arg(long)]
    pub timeline: Option<String>,

    /// For an archive: use a snapshot even if the data of the node that took it was later proven wrong
    #[arg(long)]
    pub allow_suspect_snapshot: bool,
}

/// The value of `--to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevisionOrTime {
    /// Right after this revision.
    Revision(u64),
    /// The start of this second.
    Time(Time),
}

impl ArchiveCommand {
    /// Returns the archive that the command reads, or an empty string if none was given.
    pub fn url(&self) -> &str {
        match self {
            Self::Status { url, .. } => url.as_deref().unwrap_or_default(),
            Self::Log(LogFlags { url, .. }) | Self::Drop { url, .. } => url,
        }
    }

    /// Returns the arguments that parse to this command.
    pub fn to_args(&self) -> Vec<String> {
        let (name, flags) = match self {
            Self::Status { age, .. } => ("status", vec![age.to_arg()]),
            Self::Log(LogFlags { prefix, since, until, timeline, .. }) => (
                "log",
                vec![flag("prefix", prefix), flag("since", since), flag("until", until), flag("timeline", timeline)],
            ),
            Self::Drop { timeline, yes, .. } => {
                let timelines = timeline.iter().map(|name| flag("timeline", &Some(name)));
                ("drop", timelines.chain([yes.then(|| "--yes".to_owned())]).collect())
            }
        };
        let mut args = vec![name.to_owned()];
        args.extend(flags.into_iter().flatten().chain(["--".to_owned(), self.url().to_owned()]));
        args
    }
}

impl AgeFlags {
    /// Returns the argument that parses to these flags.
    pub fn to_arg(self) -> Option<String> {
        flag("max-age", &self.max_age)
    }
}

impl PointFlags {
    /// Returns the arguments that parse to these flags.
    pub fn to_args(&self) -> Vec<String> {
        let to = self.to.map(|to| match to {
            RevisionOrTime::Revision(revision) => revision.to_string(),
            RevisionOrTime::Time(time) => time.to_string(),
        });
        let suspect = self.allow_suspect_snapshot.then(|| "--allow-suspect-snapshot".to_owned());
        [flag("to", &to), flag("timeline", &self.timeline), suspect].into_iter().flatten().collect()
    }
}

/// The flags that say what a restored cluster is to the cluster that made the backup.
#[derive(Debug, Clone, Default, Args)]
#[group(multiple = false)]
pub struct PurposeFlags {
    /// The new cluster replaces the old one. Clients and registries follow it, and old nodes that hear of it are fenced.
    /// The old cluster is the one that made the backup, unless you name others
    #[arg(long, value_name = "ID", num_args = 0..=1, require_equals = true, value_delimiter = ',')]
    pub replace: Option<Vec<Uuid>>,

    /// The new cluster is independent of the old one, as for a drill or for staging. It needs its own registry or --join
    /// list, and its own --archive
    #[arg(long)]
    pub clone: bool,

    /// Make a single node for inspection, which can run next to the real cluster. It ignores --peer, --registry-address,
    /// --join and --archive
    #[arg(long)]
    pub isolated: bool,
}

impl PurposeFlags {
    /// Returns the flag that was given, if any.
    pub fn to_arg(&self) -> Option<String> {
        match self.replace.as_deref() {
            Some([]) => Some("--replace".to_owned()),
            Some(ids) => Some(format!("--replace={}", Vec::from_iter(ids.iter().map(Uuid::to_string)).join(","))),
            None if self.clone => Some("--clone".to_owned()),
            None => self.isolated.then(|| "--isolated".to_owned()),
        }
    }
}

impl FromStr for RevisionOrTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.parse() {
            Ok(revision) => Ok(Self::Revision(revision)),
            Err(_) => text.parse().map(Self::Time).map_err(|error| format!("not a revision or a time; {error}")),
        }
    }
}

/// Whether the source of a restore is an archive, rather than a file.
pub fn is_archive(source: &std::path::Path) -> bool {
    source.is_dir() || source.to_string_lossy().contains("://")
}

fn flag(name: &str, value: &Option<impl std::fmt::Display>) -> Option<String> {
    value.as_ref().map(|value| format!("--{name}={value}"))
}
