//! The first step of a recovery from a disk whose log has lost entries that the state lacks.
//!
//! ```text
//! inspect   say what is lost                                    changes nothing
//! copy      the data, into DIR/set-aside-NEW_CLUSTER-original   a complete data directory
//! plan      write DIR/recovering                                the node can no longer start in its old cluster
//! replace   each corrupt log with its intact entries            then the recovery continues as usual
//! ```

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use muster_api::users::KeyspaceKind;
use muster_cluster::world;
use muster_common::data_dir::LockedDir;
use muster_common::paths::shell_quote_path;
use muster_replication::raft::offline;
use muster_store::datadir::identity::Identity;
use muster_store::files::layout::{QUARANTINE_PREFIX, data_entries};
use muster_store::integrity::salvage::{GapPolicy, Salvage};
use muster_store::storage;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::plan::{self, Plan};
use super::{
    RecoveryError, find_reachable_addresses, io_error, read_disk_contents, report, resume_recovery, storage_options,
};
use crate::flags::Recover;

/// The part of a [`Plan`] that says which logs to replace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SalvagePlan {
    keyspaces: Vec<KeyspaceKind>,
    keep_later_entries: bool,
}

impl SalvagePlan {
    /// Replaces the corrupt logs for the new cluster `to`. This can be repeated after a crash.
    pub(super) fn execute(&self, dir: &Path, to: Uuid) -> Result<(), RecoveryError> {
        for &keyspace in &self.keyspaces {
            let gaps = match (keyspace, self.keep_later_entries) {
                (KeyspaceKind::Kv, false) => GapPolicy::Stop,
                (KeyspaceKind::Kv, true) => GapPolicy::Fill(offline::encode_blank_entry().map_err(io_error(dir))?),
                // Each entry of the ring is a whole record, and depends on no other entry.
                (KeyspaceKind::Ring, _) => GapPolicy::Renumber,
            };
            Salvage::replace_log(dir, &originals_dir(dir, to), keyspace, &gaps, &storage_options())?;
        }
        Ok(())
    }
}

/// Runs `recover` if a log needs to be salvaged, and returns the text for the operator. Returns `None` otherwise.
/// A preview has not `locked` the directory.
pub(super) fn run_if_needed(
    dir: &Path,
    locked: Option<&LockedDir>,
    recover: &Recover,
) -> Result<Option<String>, RecoveryError> {
    let Some(cluster_id) = storage::read_cluster_id(dir)? else { return Ok(None) };
    let corrupt = Salvage::inspect(dir)?;
    if corrupt.is_empty() {
        return Ok(None);
    }
    let (identity, _) = Identity::read(dir)?;
    let mut text =
        format!("The data in {}, of cluster {cluster_id}, is too corrupt for the node to start.\n", dir.display());
    text.extend(corrupt.iter().map(|salvage| describe_losses(salvage, recover.keep_later_entries)));
    let Some((given, locked)) = recover.confirm.zip(locked) else {
        return Ok(Some(text + &format_advice(dir, &identity, cluster_id, recover)));
    };
    if given != cluster_id {
        return Err(RecoveryError::OtherCluster { dir: dir.to_owned(), given, found: cluster_id });
    }
    for salvage in corrupt.iter().filter(|salvage| salvage.keyspace == KeyspaceKind::Kv && salvage.applied.is_none()) {
        if !salvage.intact_entries().any(|entry| entry.index == 0 || recover.keep_later_entries) {
            return Err(RecoveryError::NothingToKeep);
        }
    }
    let reached = find_reachable_addresses(identity.peer_addresses()).map_err(io_error(dir))?;
    if !reached.is_empty() && !recover.even_if_reached && !recover.isolated {
        return Err(RecoveryError::MembersReachable(reached));
    }

    begin(dir, cluster_id, &corrupt, recover)?;
    let plan = resume_recovery(locked)?;
    let originals = originals_dir(dir, plan.to);
    Ok(Some(format!(
        "{text}\n{}The original files are in {}.\n",
        report::describe_recovery_result(dir, &plan),
        originals.display()
    )))
}

/// Copies the original files, and writes the plan.
pub(super) fn begin(dir: &Path, from: Uuid, corrupt: &[Salvage], recover: &Recover) -> Result<(), RecoveryError> {
    let keyspaces = corrupt.iter().map(|salvage| salvage.keyspace).collect();
    let salvage = Some(SalvagePlan { keyspaces, keep_later_entries: recover.keep_later_entries });
    let plan = Plan {
        version: plan::VERSION,
        from,
        to: world::uuid(),
        is_isolated: recover.isolated,
        salvage,
        ..Plan::default()
    };
    let originals = originals_dir(dir, plan.to);
    if let Err(cause) = Salvage::copy_originals(dir, &data_entries(), corrupt, &originals) {
        let _: Result<_, _> = fs::remove_dir_all(&originals);
        return Err(RecoveryError::Io { path: originals, cause });
    }
    plan.write(dir).map_err(io_error(dir))
}

fn originals_dir(dir: &Path, new_cluster: Uuid) -> PathBuf {
    dir.join(format!("{QUARANTINE_PREFIX}{new_cluster}-original"))
}

fn describe_losses(salvage: &Salvage, keep_later_entries: bool) -> String {
    let is_ring = salvage.keyspace == KeyspaceKind::Ring;
    let lost = salvage.lost_entries();
    let first_lost = lost.first().map_or(u64::MAX, |range| range.start);
    let later = salvage.intact_entries().filter(|entry| entry.index > first_lost).count();
    let earlier = salvage.intact_entries().count() - later;

    let mut text = format!("\nThe log of {}:\n", if is_ring { "the ring" } else { "/kv" });
    let mut line = |label: &str, value: &str| {
        let _: Result<_, _> = writeln!(text, "  {label:<5} {value}");
    };
    if let Some(applied) = salvage.applied {
        line("kept", &format!("the state, which contains the entries up to {}", applied.index));
    }
    if earlier > 0 {
        line("kept", &format!("{} before the corruption", count_intact_entries(earlier)));
    }
    for range in &lost {
        match range.end - range.start {
            1 => line("LOST", &format!("entry {}, which is corrupt", range.start)),
            _ => line("LOST", &format!("entries {} to {}, which are corrupt", range.start, range.end - 1)),
        }
    }
    if later > 0 {
        let entries = count_intact_entries(later);
        if is_ring || keep_later_entries {
            line("kept", &format!("{entries} after the corruption"));
        } else {
            line("LOST", &format!("{entries} after the corruption, unless you add --keep-later-entries"));
        }
    }
    if salvage.is_end_unknown() {
        line("LOST", "any entries after the last intact entry; this disk cannot tell whether there were some");
    }
    for problem in &salvage.state_problems {
        line("LOST", problem);
    }
    text
}

fn count_intact_entries(count: usize) -> String {
    format!("{count} intact {}", if count == 1 { "entry" } else { "entries" })
}

fn format_advice(dir: &Path, identity: &Identity, cluster_id: Uuid, recover: &Recover) -> String {
    let flag = if recover.keep_later_entries { " --keep-later-entries" } else { "" };
    let contents = read_disk_contents(dir).ok();
    let ring_loss = report::describe_ring_loss(dir, contents.as_ref().map(|it| &it.layout));
    if recover.isolated {
        return format!("\n{}", report::format_isolation_advice(dir, cluster_id, flag));
    }
    let losses = report::describe_known_losses(identity, cluster_id).into_iter().chain(ring_loss);
    let losses = String::from_iter(losses.map(|loss| format!("- {loss}\n")));
    format!(
        "\nNothing was changed. If the other nodes have a quorum, start this node: it rebuilds itself, and nothing is \
         lost. If another node's disk is intact, recover from that disk.\nOtherwise this node can continue alone:\n\n  \
         muster-node recover --data-dir {} --replace --confirm {cluster_id}{flag}\n\n\
         - An entry can hold many acknowledged writes. Those marked LOST, and those that only other nodes had, are \
         PERMANENTLY LOST.\n{losses}\
         - Without --keep-later-entries, /kv returns to the moment before the first lost entry. With it, the later writes \
         are applied without the lost ones: their revisions change, and their conditions may be decided differently.\n\
         - Changes of users, settings and the ring's members are entries of /kv too. If the entry that added this node to \
         the ring is lost, the node quarantines its ring data.\n\
         - {}\n\
         - The original files are kept in a subdirectory, so the disk needs room for a copy of the data.\n",
        shell_quote_path(dir),
        report::TAKEOVER_NOTE
    )
}
