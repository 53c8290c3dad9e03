//! The state of a data directory, and what each command and event does in it. `testdata/datadir.txt` lists the whole table.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use muster_common::data_dir::LockedDir;

use super::identity::{Identity, IdentityError};
use crate::files::OpenError;
use crate::files::layout::{FORMAT, LOCK, LOG, QUARANTINE_MARKER, RECOVERY_MARKER, RESTORE_MARKER, STATE};
use crate::storage;

/// What a data directory holds, judging by its small files. The log and the state may still turn out to be corrupt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirState {
    /// The directory is empty or missing.
    Empty,
    /// The directory has files, but no node has used it.
    Foreign,
    /// A node has started here, and has never had a cluster.
    Unjoined,
    /// A node has quarantined its data, and its cluster has not yet admitted it again.
    Rejoining,
    /// A restore is running, was interrupted or has failed.
    Restoring,
    /// Restored data waits for its cluster.
    Staged,
    /// A restored node has its cluster, but has not yet deleted the files of the restore.
    Installing,
    /// The data belongs to a cluster.
    Member,
    /// The data is a copy from `restore --isolated` or `recover --isolated`.
    Isolated,
    /// The node has left its cluster, or was removed from it.
    Left,
    /// A quarantine was interrupted.
    Quarantining,
    /// A recovery was interrupted.
    Recovering,
    /// The format file or the identity is corrupt, or the identity of a member is missing.
    Corrupt,
}

/// A command that uses a data directory, or an event that restarts a node within its process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// The start of a node's process.
    Start {
        /// `--require-data`.
        requires_data: bool,
        /// `--leave-on-stop`.
        leaves_on_stop: bool,
    },
    /// `muster restore`.
    Restore,
    /// `muster-node recover`, without `--confirm`.
    Preview,
    /// `muster-node recover --confirm`.
    Recover,
    /// `muster-node rejoin`.
    Rejoin,
    /// `muster-node unfence`.
    Unfence,
    /// `muster cluster check --data-dir`.
    Check,
    /// The running node has left its cluster, or was removed from it.
    Removed,
    /// The data has turned out to be too corrupt for the node to run.
    CorruptionFound,
    /// The leader has permitted the node to rebuild itself.
    RebuildPermitted,
    /// The node has restored its archive, or was chosen to bootstrap a cluster with its restored data.
    Restored,
    /// The disk was full, and has space again.
    DiskRecovered,
}

/// What a command does with a data directory that it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Do the command's usual work.
    Proceed,
    /// Leave the directory as it is, and say why.
    Report,
    /// Leave the directory as it is until the leader permits a rebuild.
    AskForRebuild,
    /// Quarantine the data, which its cluster no longer uses.
    Quarantine,
    /// Finish an interrupted quarantine first.
    FinishQuarantine,
    /// Finish an interrupted recovery first.
    FinishRecovery,
}

/// Why a command must not use a data directory. Each message follows the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DirRefusal {
    /// No node has used the directory.
    #[error("it holds no node data; pass a node's data directory to --data-dir")]
    NoData,
    /// The directory belongs to no cluster, although the operator has said that it must.
    #[error(
        "it holds no data of a cluster, and --require-data is set; nothing was changed. Check that its volume is \
         mounted. For a new node, leave the flag out until the node has joined"
    )]
    DataRequired,
    /// There is nothing to recover from.
    #[error(
        "it holds no cluster data; recover from the data directory of a node that does, or start this node to let it \
         join"
    )]
    NoCluster,
    /// A restore would replace files that may be needed.
    #[error("it is not empty; nothing was changed. Move it away, or name another --data-dir")]
    NotEmpty,
    /// The data of the replaced cluster is no longer in use.
    #[error(
        "it has been through `rejoin`, so the old cluster's data is in a set-aside-* subdirectory; nothing was changed. Do \
         not start it for the old cluster. If it was never started, copy that subdirectory, add `ring` to the copy, and use \
         the copy instead"
    )]
    HasRejoined,
    /// The last restore did not finish.
    #[error("it holds a partial backup, because a restore was interrupted or has failed; restore an intact backup")]
    PartialRestore,
    /// The restored data is not in use yet.
    #[error("it holds a restore that no cluster has started from; check the backup with `muster verify` instead")]
    UnusedRestore,
    /// Only a start finishes the operation that was interrupted.
    #[error("a quarantine, recovery or restore was interrupted there; start the node once to finish it")]
    Interrupted,
    /// The event cannot occur in this state.
    #[error("another program has changed its files while the node was running; check them, then start the node again")]
    Changed,
}

/// Why a command cannot use a data directory. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// The state of the directory does not allow the command.
    #[error("cannot use {0}: {1}")]
    Refused(PathBuf, DirRefusal),
    /// The directory is locked or unreadable, or has the format of another release.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The identity is unreadable, or has the format of another release.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

fn decide(state: DirState, command: Command) -> Result<Action, DirRefusal> {
    use Action::*;
    use Command::*;
    use DirState::*;
    match (command, state) {
        (Start { requires_data: true, .. }, Empty | Foreign | Unjoined) => Err(DirRefusal::DataRequired),
        (Start { requires_data: false, .. }, Empty | Foreign | Unjoined) => Ok(Proceed),
        // Opening corrupt data fails with the details, and the node then asks to be rebuilt.
        (Start { .. }, Rejoining | Staged | Installing | Member | Isolated | Corrupt) => Ok(Proceed),
        (Start { leaves_on_stop: false, .. }, Left) => Ok(Report),
        (Start { leaves_on_stop: true, .. } | Rejoin, Left) => Ok(Quarantine),
        (Start { .. } | Rejoin, Quarantining) => Ok(FinishQuarantine),
        (Start { .. } | Recover, Recovering) => Ok(FinishRecovery),
        (Start { .. } | Preview | Recover | Rejoin | Unfence, Restoring) => Err(DirRefusal::PartialRestore),

        (Restore, Empty | Unjoined | Rejoining | Restoring | Staged) => Ok(Proceed),
        (Restore, Foreign | Installing | Member | Isolated | Left | Quarantining | Recovering | Corrupt) => {
            Err(DirRefusal::NotEmpty)
        }

        (Preview | Recover | Unfence | Check, Empty | Foreign) => Err(DirRefusal::NoData),
        (Preview | Recover, Unjoined | Rejoining | Staged) => Err(DirRefusal::NoCluster),
        (Preview | Recover, Installing | Member | Isolated | Left | Corrupt) => Ok(Proceed),
        (Preview | Recover | Check, Quarantining) | (Preview | Rejoin, Recovering) | (Rejoin, Installing) => {
            Err(DirRefusal::Interrupted)
        }

        (Rejoin, Empty | Foreign | Unjoined | Rejoining | Staged) => Ok(Report),
        (Rejoin, Member | Isolated | Corrupt) => Ok(Proceed),

        (Unfence, Unjoined | Rejoining | Staged | Member | Isolated | Left | Corrupt) => Ok(Proceed),
        (Unfence, Installing | Quarantining | Recovering) => Err(DirRefusal::Interrupted),

        (Check, Restoring | Staged) => Err(DirRefusal::UnusedRestore),
        (Check, Unjoined | Rejoining | Installing | Member | Isolated | Left | Recovering | Corrupt) => Ok(Proceed),

        // Only a new process rejoins, even if the operator has already emptied the directory.
        (Removed, _) | (CorruptionFound | RebuildPermitted | Restored | DiskRecovered, Left) => Ok(Report),
        (CorruptionFound, Isolated | Restoring | Quarantining | Recovering) => Ok(Report),
        // Files that were deleted under a member can make its directory look like any of these.
        (CorruptionFound, Empty | Foreign | Unjoined | Rejoining | Staged | Installing | Member | Corrupt) => {
            Ok(AskForRebuild)
        }
        (RebuildPermitted, Empty | Foreign | Unjoined | Rejoining | Staged | Installing | Member | Corrupt) => {
            Ok(Quarantine)
        }
        (Restored | DiskRecovered, Staged | Installing | Corrupt) => Ok(Proceed),
        (DiskRecovered, Unjoined | Rejoining | Member | Isolated) => Ok(Proceed),
        (RebuildPermitted | Restored | DiskRecovered, _) => Err(DirRefusal::Changed),
    }
}

impl Command {
    /// Returns the state of `dir`, and what this command does there. Changes nothing.
    pub fn admit(self, dir: &Path) -> Result<(DirState, Action), DirError> {
        let state = DirState::inspect(dir)?;
        let action = decide(state, self).map_err(|refusal| DirError::Refused(dir.to_owned(), refusal))?;
        Ok((state, action))
    }

    /// Like [`Self::admit`], but also creates and locks the directory unless the command is refused.
    pub fn lock(self, dir: &Path) -> Result<(LockedDir, DirState, Action), DirError> {
        self.admit(dir)?;
        let locked = storage::lock_data_dir(dir)?;
        // Another process may have changed the directory before this one got the lock.
        let (state, action) = self.admit(locked.path())?;
        Ok((locked, state, action))
    }
}

impl DirState {
    /// Reads the state of `dir`. Changes nothing.
    ///
    /// # Errors
    /// If the directory cannot be read, or has the format of a release that this one does not support.
    pub fn inspect(dir: &Path) -> Result<Self, DirError> {
        // Read the format first, because the markers of another release may mean something else. A directory may lack
        // its format file, as after a restore or a quarantine, so the identity has a version too.
        let cluster_id = match storage::read_cluster_id(dir) {
            Err(corrupt @ OpenError::Corrupt(_)) => Err(corrupt),
            read => Ok(read?),
        };
        let identity = match Identity::read(dir) {
            Err(error @ (IdentityError::Older(_) | IdentityError::Newer { .. })) => return Err(error.into()),
            read => read,
        };

        // During an interrupted operation, any other file may be missing.
        let restore_marker = file_size(dir, RESTORE_MARKER)?;
        if restore_marker == Some(0) {
            return Ok(Self::Restoring);
        }
        if file_size(dir, QUARANTINE_MARKER)?.is_some() {
            return Ok(Self::Quarantining);
        }
        if file_size(dir, RECOVERY_MARKER)?.is_some() {
            return Ok(Self::Recovering);
        }

        let Ok(cluster_id) = cluster_id else { return Ok(Self::Corrupt) };
        let identity = match identity {
            Ok((identity, _)) => Some(identity),
            Err(IdentityError::Missing { .. }) => None,
            Err(IdentityError::Corrupt { .. }) => return Ok(Self::Corrupt),
            Err(error) => return Err(error.into()),
        };
        let has_format = file_size(dir, FORMAT)?.is_some();
        let has_data = dir.join(LOG).join("control").exists() || dir.join(STATE).join("current").exists();
        Ok(match (cluster_id, identity) {
            (Some(_), None) => Self::Corrupt,
            (Some(_), Some(_)) if restore_marker.is_some() => Self::Installing,
            (Some(_), Some(identity)) if identity.has_left_cluster() => Self::Left,
            (Some(_), Some(identity)) if identity.is_isolated() => Self::Isolated,
            (Some(_), Some(_)) => Self::Member,
            (None, _) if restore_marker.is_some() => Self::Staged,
            // Only the missing format file could tell whether the data belongs to a cluster.
            (None, _) if has_data && !has_format => Self::Corrupt,
            (None, Some(identity)) if identity.must_rejoin_cluster() => Self::Rejoining,
            (None, Some(_)) => Self::Unjoined,
            (None, None) if has_format => Self::Unjoined,
            (None, None) if is_empty(dir).map_err(|error| OpenError::io("list", dir, error))? => Self::Empty,
            (None, None) => Self::Foreign,
        })
    }
}

/// Returns the size of an entry of `dir`, or `None` if the entry does not exist.
fn file_size(dir: &Path, name: &str) -> Result<Option<u64>, OpenError> {
    let path = dir.join(name);
    match path.metadata() {
        Ok(metadata) => Ok(Some(metadata.len())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(OpenError::io("look for", &path, error)),
    }
}

/// Whether `dir` has nothing but the lock, and what file systems create themselves, such as `.snapshot`.
fn is_empty(dir: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if name != LOCK && name != "lost+found" && !name.to_string_lossy().starts_with('.') {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::DirState::*;
    use super::*;
    use crate::datadir::quarantine;
    use crate::options::StorageOptions;
    use crate::storage::Storage;

    fn format_table(columns: &[(&str, Command)]) -> String {
        let line = |head: &str, cells: Vec<String>| {
            cells.iter().fold(format!("{head:14}"), |line, cell| format!("{line}{cell:20}")).trim_end().to_owned()
                + "\n"
        };
        let mut table = line("", columns.iter().map(|(name, _)| name.to_string()).collect());
        let without_cluster = [Empty, Foreign, Unjoined, Rejoining, Restoring, Staged];
        for state in
            without_cluster.into_iter().chain([Installing, Member, Isolated, Left, Quarantining, Recovering, Corrupt])
        {
            let cells = columns.iter().map(|(_, command)| match decide(state, *command) {
                Ok(action) => format!("{action:?}"),
                Err(refusal) => format!("no: {refusal:?}"),
            });
            table += &line(&format!("{state:?}"), cells.collect());
        }
        table
    }

    #[test]
    fn every_combination_has_the_reviewed_decision() {
        let start = |requires_data, leaves_on_stop| Command::Start { requires_data, leaves_on_stop };
        let commands = [
            ("start", start(false, false)),
            ("--require-data", start(true, false)),
            ("--leave-on-stop", start(false, true)),
            ("restore", Command::Restore),
            ("unfence", Command::Unfence),
            ("recover", Command::Preview),
            ("--confirm", Command::Recover),
            ("rejoin", Command::Rejoin),
            ("check", Command::Check),
        ];
        let events = [
            ("removed", Command::Removed),
            ("corruption found", Command::CorruptionFound),
            ("rebuild permitted", Command::RebuildPermitted),
            ("restored", Command::Restored),
            ("disk recovered", Command::DiskRecovered),
        ];
        let table = [format_table(&commands), format_table(&events)].join("\n");
        muster_test_support::transcript::assert_matches(
            concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/datadir.txt"),
            &table,
        );
    }

    #[test]
    fn the_state_follows_the_files() {
        let root = tempfile::tempdir().unwrap();
        let dir = &root.path().join("data");
        let state = || DirState::inspect(dir).unwrap();
        let state_with = |name: &str, content: Option<&str>| {
            let (path, kept) = (dir.join(name), root.path().join("kept"));
            let existed = fs::rename(&path, &kept).is_ok();
            content.inspect(|content| fs::write(&path, content).unwrap());
            let state = state();
            if existed { fs::rename(&kept, &path) } else { fs::remove_file(&path) }.unwrap();
            state
        };
        assert_eq!(state(), Empty);
        fs::create_dir_all(dir.join("lost+found")).unwrap();
        assert_eq!([state_with(".snapshot", Some("")), state_with("log", Some(""))], [Empty, Foreign]);

        let options = StorageOptions::small();
        let mut identity = Identity::open(dir, false).unwrap();
        drop(Storage::open(dir, &options).unwrap());
        assert_eq!(state(), Unjoined);
        assert_eq!([state_with("restoring", Some("")), state_with("restoring", Some("{}"))], [Restoring, Staged]);

        Storage::open(dir, &options).unwrap().set_cluster_id(Uuid::from_u128(1)).unwrap();
        assert_eq!(state(), Member);
        let markers = ["restoring", "setting-aside", "recovering"];
        assert_eq!(markers.map(|name| state_with(name, Some("{}"))), [Installing, Quarantining, Recovering]);
        for name in ["format", "identity.json"] {
            assert_eq!([state_with(name, Some("{")), state_with(name, None)], [Corrupt; 2], "{name}");
        }
        identity.set_isolated().unwrap();
        assert_eq!(state(), Isolated);
        identity.mark_as_left_cluster().unwrap();
        assert_eq!(state(), Left);
        quarantine::quarantine_data_dir(dir).unwrap();
        assert_eq!(state(), Rejoining);
        assert!(!Identity::open(dir, true).unwrap().is_isolated());
    }
}
