//! The texts for the operator: the contents of the disk, the consequences of a recovery, and its result.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use muster_api::quantity::Span;
use muster_replication::raft::offline::SKIPPED_REVISIONS;
use muster_store::model::Position;
use uuid::Uuid;

use super::Survivor;
use super::plan::Plan;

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
pub(super) fn format_recovery_advice(dir: &Path, survivor: &Survivor) -> String {
    let Survivor { contents: found, cluster_id, node, reachable_members: reached, .. } = survivor;
    if survivor.is_only_voter() {
        return "This node is the only voter of its cluster, so it needs no recovery. Nothing was changed; start the \
                node.\n"
            .to_owned();
    }
    let mut text = format!(
        "Nothing was changed. If you can still bring back {} of the {} voters with their disks, do that: then nothing \
         is lost.\nIf they are permanently lost, this node can continue alone:\n\n  muster-node recover --data-dir {} \
         --confirm {cluster_id}\n\n",
        found.voters.len() / 2 + 1,
        found.voters.len(),
        dir.display()
    );
    let mut point = |point: &str| {
        let _: Result<_, _> = writeln!(text, "- {point}");
    };
    if survivor.has_diverged {
        point(
            "THIS LOG HAS DIVERGED: the cluster went on without some of its writes, so it lacks the writes since. Unless \
             you want this side of the history, choose another disk, even if its log ends earlier.",
        );
    }
    if !found.voters.contains_key(node) {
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
    point("Everything in this log is kept, including writes that were never acknowledged.");
    point(&format!(
        "New revisions are {SKIPPED_REVISIONS} higher, so that the revision of a lost write is never reused. A write \
         that is conditional on such a revision fails."
    ));
    point(
        "The cluster gets a new id, and old disks can join it only after `muster-node rejoin`. Do not empty them, \
         because they hold parts of the ring, and do not start one while the new cluster is down.",
    );
    point("Copy this data directory first: the copy is the only way back.");
    text
}

/// Formats the message that tells the operator that the recovery is complete, and what to do next.
pub(super) fn describe_recovery_result(plan: &Plan) -> String {
    format!(
        "Done. Node {} is the only voter of cluster {}, which replaces {}. New \
         revisions are {SKIPPED_REVISIONS} higher.\nStart the node as before. Each other surviving disk may have the \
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
