//! The texts for the operator: the contents of the disk, the consequences of a recovery, and its result.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use muster_api::quantity::Span;
use muster_common::paths::shell_quote_path;
use muster_doctor::{FENCED_ADVICE, LOST_DISK_ADVICE};
use muster_replication::raft::offline::SKIPPED_REVISIONS;
use muster_ring_core::{Layout, Slot};
use muster_store::datadir::identity::Identity;
use muster_store::files::layout::RING;
use muster_store::model::Position;
use muster_store::ring::RingMember;
use uuid::Uuid;

use super::Survivor;
use super::plan::Plan;
use crate::offline::restore::describe_isolated_start;

/// What a recovery means for the other nodes.
pub(super) const TAKEOVER_NOTE: &str = "The new cluster has a new id, and replaces the old one. Old nodes that hear of it \
    are fenced, and can join it only after `muster-node rejoin`. Do not empty their disks, which hold parts of the ring. \
    To only read this disk, use --isolated instead of --replace.";

/// Formats a summary of the surviving node's data, which the operator can compare with the summaries of other disks.
pub(super) fn describe_disk(dir: &Path, survivor: &Survivor) -> String {
    let Survivor { contents: found, cluster_id, name, node, time_since_last_write: written, .. } = survivor;
    let mut text = format!("The data in {}, of a node that is stopped:\n\n", dir.display());
    let mut line = |label: &str, value: String| {
        let _: Result<_, _> = writeln!(text, "  {label:<9} {value}");
    };
    line("cluster", format!("{cluster_id} (named {name})"));
    line("node", node.to_string());
    line("voters", format_nodes(&found.voters, *node));
    line("learners", format_nodes(&found.learners, *node));
    let known = format!(
        "known to be committed up to {}, applied up to {}",
        format_log_index(found.committed),
        format_log_index(found.applied)
    );
    line("log", format!("ends with {}; {known}", format_log_position(found.last)));
    let waiting = match found.unapplied_writes {
        0 => "and no further write is in the log".to_owned(),
        1 => "and 1 further write is in the log".to_owned(),
        more => format!("and {more} further writes are in the log"),
    };
    line("revision", format!("{} is applied, {waiting}", found.revision));
    if let Some(ago) = written {
        line("written", format!("{} ago, according to the log's file times", Span(round_down_duration(*ago))));
    }
    text
}

/// Formats the consequences of a recovery, and the command that performs it.
pub(super) fn format_recovery_advice(dir: &Path, survivor: &Survivor, is_isolated: bool) -> String {
    let Survivor { contents: found, cluster_id, node, reachable_members: reached, .. } = survivor;
    if is_isolated {
        return format_isolation_advice(dir, *cluster_id, "");
    }
    if survivor.is_only_voter() {
        let next = match survivor.identity.takeover().filter(|it| it.fences(Some(*cluster_id))) {
            Some(takeover) if takeover.is_accident => {
                format!("it is fenced, because it has bootstrapped a second cluster. {LOST_DISK_ADVICE}")
            }
            Some(takeover) => format!("it is fenced by cluster {}. {FENCED_ADVICE}", takeover.successor),
            None => "start the node.".to_owned(),
        };
        return format!(
            "This node is the only voter of its cluster, so it needs no recovery. Nothing was changed; {next}\n"
        );
    }
    let mut text = format!(
        "Nothing was changed. If you can still bring back {} of the {} voters with their disks, do that: then nothing \
         is lost.\nIf they are permanently lost, this node can continue alone:\n\n  muster-node recover --data-dir {} \
         --replace --confirm {cluster_id}\n\n",
        found.voters.len() / 2 + 1,
        found.voters.len(),
        shell_quote_path(dir)
    );
    let mut point = |point: &str| {
        let _: Result<_, _> = writeln!(text, "- {point}");
    };
    describe_known_losses(&survivor.identity, *cluster_id).iter().for_each(|loss| point(loss));
    if !found.voters.contains_key(node) && !survivor.identity.has_left_cluster() {
        point(
            "THIS NODE DID NOT VOTE. Writes were acknowledged without waiting for it, so look at the disks of the \
             voters first.",
        );
    }
    if !reached.is_empty() {
        point(&format!(
            "A PROCESS IS LISTENING at {}, where members of this cluster were last seen. If it is one of them, its \
             disk is not lost. If it is another program, add --even-if-reached.",
            reached.join(", ")
        ));
    }
    point(&format!(
        "If several disks are left, run this command for each, and choose the one whose log ends last: the highest \
         term counts, then the highest entry. This log ends with {}.",
        format_log_position(found.last)
    ));
    point(
        "Writes that the other nodes acknowledged but that are not in this log are PERMANENTLY LOST. This disk \
         cannot tell how many there are.",
    );
    describe_ring_loss(dir, Some(&found.layout)).inspect(|loss| point(loss));
    point("Everything in this log is kept, including writes that were never acknowledged.");
    point(&format!(
        "New revisions are {SKIPPED_REVISIONS} higher, so that the revision of a lost write is never reused. A write \
         that is conditional on such a revision fails."
    ));
    point("Leases run out their TTL, but cannot be renewed, so that the holders of lost locks find out.");
    point(TAKEOVER_NOTE);
    point("Copy this data directory first: the copy is the only way back.");
    text
}

/// Formats the preview of `recover --isolated`. `more_flags` are added to the command that it suggests.
pub(super) fn format_isolation_advice(dir: &Path, cluster_id: Uuid, more_flags: &str) -> String {
    format!(
        "Nothing was changed. To read this data on a node of its own, which replaces no cluster:\n\n  muster-node recover \
         --isolated --data-dir {} --confirm {cluster_id}{more_flags}\n\n\
         - Run this only on a copy. THE DIRECTORY CAN NEVER SERVE ITS CLUSTER AGAIN.\n\
         - The copy lacks the writes and the ring keys (/d) that only other nodes have.\n",
        shell_quote_path(dir),
    )
}

/// Lists what the node's identity says about the writes that its disk lacks.
pub(super) fn describe_known_losses(identity: &Identity, cluster_id: Uuid) -> Vec<String> {
    let fenced = identity.takeover().filter(|it| it.fences(Some(cluster_id)) && !it.is_accident).map(|takeover| {
        format!(
            "THIS CLUSTER WAS REPLACED by cluster {}, and this disk lacks all writes since. A recovery would make a \
             second successor, and the two would both accept writes. {FENCED_ADVICE}",
            takeover.successor
        )
    });
    let diverged = identity.has_diverged().then_some(
        "THIS LOG HAS DIVERGED: the cluster went on without some of its writes, so it lacks the writes since. Unless you \
         want this side of the history, choose another disk, even if its log ends earlier.",
    );
    let left = identity.has_left_cluster().then_some("THIS NODE HAS LEFT ITS CLUSTER, so it lacks all writes since.");
    fenced.into_iter().chain([diverged, left].into_iter().flatten().map(str::to_owned)).collect()
}

/// Says which part of the ring the disk lacks, or returns `None` if there is no ring. `layout` is `None` if it is unreadable.
pub(super) fn describe_ring_loss(dir: &Path, layout: Option<&Layout>) -> Option<String> {
    const RETURN: &str = "return only with the disks of other nodes, or from a backup or an archive.";
    const WAIT: &str = "are unavailable until the disks of other nodes rejoin. If you give those disks up, the keys are \
        PERMANENTLY LOST, unless a backup or an archive has them.";
    let Some(layout) = layout else { return Some(format!("Ring keys (/d) that this disk lacks {RETURN}")) };
    let files = RingMember::read(&dir.join(RING)).ok().flatten().filter(|files| files.is_usable_in(layout));
    let is_held = |slot: &&Slot| files.is_some_and(|files| slot.has_copy_on(files.number));
    match (layout.slots.iter().filter(is_held).count(), layout.slots.len()) {
        (_, 0) => None,
        (0, _) => Some(format!("THIS DISK HAS NO PART OF THE RING (/d). All its keys {WAIT}")),
        (held, all) if held < all => {
            Some(format!("THIS DISK HAS ONLY {held} OF THE {all} SLOTS OF THE RING (/d). The other keys {WAIT}"))
        }
        _ => Some(format!("This disk has all slots of the ring (/d), but ring writes that it has missed {RETURN}")),
    }
}

/// Formats the message that tells the operator that the recovery is complete, and what to do next.
pub(super) fn describe_recovery_result(dir: &Path, plan: &Plan) -> String {
    if plan.is_isolated {
        return format!("Done. This is an isolated copy of cluster {}.\n{}\n", plan.from, describe_isolated_start(dir));
    }
    format!(
        "Done. Node {} is the only voter of cluster {}, which replaces {}. New \
         revisions are {SKIPPED_REVISIONS} higher.\nStart the node as before, but without --replica, and wait until it \
         serves. It does not while it reaches a leader of the old cluster. Each other surviving disk may have the \
         last copy of ring data, so run this there, and then start its node:\n\n  muster-node rejoin --data-dir DIR \
         --even-if-no-quorum\n\nStart only the machines whose disks are lost with empty data directories.\n",
        plan.node, plan.to, plan.from
    )
}

/// Rounds `ago` down to whole seconds, minutes or hours, depending on its size.
fn round_down_duration(ago: Duration) -> Duration {
    let unit = match ago.as_secs() {
        0..300 => 1,
        300..36_000 => 60,
        36_000.. => 3_600,
    };
    Duration::from_secs(ago.as_secs() / unit * unit)
}

fn format_nodes(nodes: &BTreeMap<Uuid, String>, me: Uuid) -> String {
    if nodes.is_empty() {
        return "none".to_owned();
    }
    let one = |(id, name): (&Uuid, &String)| match (name.as_str(), *id == me) {
        ("", false) => id.to_string(),
        ("", true) => format!("{id} (this node)"),
        (name, false) => format!("{name} {id}"),
        (name, true) => format!("{name} {id} (this node)"),
    };
    nodes.iter().map(one).collect::<Vec<_>>().join(", ")
}

fn format_log_position(position: Option<Position>) -> String {
    position.map_or_else(|| "nothing".to_owned(), |at| format!("entry {} of term {}", at.index, at.term))
}

fn format_log_index(position: Option<Position>) -> String {
    position.map_or_else(|| "nothing".to_owned(), |at| format!("entry {}", at.index))
}
