// One node: its tile, which the overview also shows, and its replication state, disk and connections.

import { div, element, paragraph, section, small, span, stat, table } from "../lib/dom.js";
import { formatDuration, formatLatency, formatNumber, formatSize } from "../lib/format.js";
import { faultsOf, isDown, memberOf, nameOf, statusOf, withHealth } from "../lib/health.js";
import { dashboardLink, viewUrl } from "../lib/navigation.js";

const FAULT_LABELS = { corruption: "corrupt data", lag: "far behind", clock: "wrong clock" };
const LINK_LABELS = {
  unreachable: "unreachable",
  new_connections: "new connections fail",
  large_packets: "large packets are lost",
};

export function nodeView({ id }, signal) {
  return withHealth(signal, (health) => renderNode(health, id));
}

export function nodeTile(health, member) {
  const { tone, text } = stateOf(health, member);
  return element(
    "a",
    { className: `node ${tone}`, href: viewUrl("node", { id: member.id }) },
    element("b", {}, nameOf(health, member.id)),
    text,
    member.id === health.local && span("note", " (this node)"),
    small(tileDetails(health, member)),
  );
}

/** Returns the node's most serious problem, or its role if it is healthy. */
function stateOf(health, member) {
  const status = statusOf(health, member.id);
  if (!status) {
    return isDown(health, member.id) ? { tone: "critical", text: "down" } : { tone: "warning", text: "no response" };
  }
  if (status.disk.stalled_ms) {
    return { tone: "critical", text: "disk stalled" };
  }
  if (status.disk.full) {
    return { tone: "critical", text: "disk full" };
  }
  if (!status.leader || status.leader !== health.summary.leader) {
    return { tone: "warning", text: "no leader" };
  }
  const [fault] = faultsOf(health, member.id);
  if (fault) {
    return { tone: "warning", text: FAULT_LABELS[fault.code] ?? "unhealthy" };
  }
  if (status.health.some((observed) => observed.id === status.id && !observed.ready)) {
    return { tone: "warning", text: "not ready" };
  }
  if (member.replica && status.role === "learner") {
    return { tone: "good", text: "replica" };
  }
  return { tone: "good", text: status.role ?? "joining" };
}

function tileDetails(health, member) {
  const status = statusOf(health, member.id);
  if (status) {
    // Some file systems do not report their free space.
    const free = status.disk.free_bytes || status.disk.full ? `${formatSize(status.disk.free_bytes)} free, ` : "";
    return `${free}fsync p99 ${formatLatency(status.disk.sync_ms_p99)}`;
  }
  if (member.last_seen_ms !== null) {
    return `last seen ${formatDuration(member.last_seen_ms)} ago`;
  }
  return null;
}

function renderNode(health, id) {
  const member = memberOf(health, id);
  if (!member) {
    return section("", "This node is not a member of the cluster.");
  }
  const addresses = paragraph(
    "Client address: ",
    dashboardLink(member.http),
    `. Peer address: ${member.peer}. Priority: ${member.priority}.`,
  );
  const identity = section("", div("nodes", nodeTile(health, member)), addresses, small(id));
  const status = statusOf(health, id);
  if (!status) {
    return identity;
  }
  return [
    identity,
    replicationSection(status),
    diskSection(status.disk),
    integritySection(status),
    status.leader === status.id && replicasSection(health, status),
    connectionsSection(health, status),
  ];
}

function replicationSection(status) {
  const stats = [
    stat(status.version, "release"),
    stat(formatNumber(status.term), "term"),
    stat(formatNumber(status.revision), "revision"),
    stat(formatNumber(status.oldest_revision), "oldest revision"),
    stat(formatNumber(status.applied_index), "applied log entries"),
  ];
  return section("Replication", div("stats", stats));
}

function diskSection(disk) {
  const parts = ["log", "state", "history", disk.ring_bytes > 0 && "ring", "free"].filter(Boolean);
  const sizes = parts.map((part) => stat(formatSize(disk[`${part}_bytes`]), part));
  return section("Disk", div("stats", sizes, stat(formatLatency(disk.sync_ms_p50), "median fsync")));
}

function integritySection({ integrity, time_ms: now }) {
  const stats = [
    stat(formatAge(integrity.scrub_age_ms), "last complete scrub"),
    stat(formatAge(integrity.comparison_age_ms), "last matched the majority"),
    integrity.scrub_percent !== null && stat(`${integrity.scrub_percent} %`, "of the running scrub"),
    integrity.quarantined_bytes > 0 && stat(formatSize(integrity.quarantined_bytes), "in quarantine"),
  ];
  const repairs = integrity.repairs.map((repair) => [
    repair.action,
    formatNumber(repair.values),
    formatAge(Math.max(0, now - repair.time_ms)),
  ]);
  const list = repairs.length > 0 && table(["Repair", "Values", "When"], repairs.reverse());
  return section("Checks and repairs", div("stats", stats), list);
}

function formatAge(ms) {
  return ms === null ? "not yet" : `${formatDuration(ms)} ago`;
}

function replicasSection(health, status) {
  const replicas = [...status.voters, ...status.learners];
  const rows = replicas.map((replica) => [nameOf(health, replica.id), describeLag(replica)]);
  return section("Replicas", table(["Node", "Entries behind"], rows));
}

function describeLag(replica) {
  if (replica.snapshot_percent !== undefined) {
    return `receiving a snapshot: ${replica.snapshot_percent} %`;
  }
  return replica.lag === null ? "" : formatNumber(replica.lag);
}

function connectionsSection(health, status) {
  const rows = status.network.map((peer) => [
    nameOf(health, peer.id),
    describeConnection(status, peer),
    peer.round_trip_ms !== null && formatLatency(peer.round_trip_ms),
  ]);
  return section("Connections", table(["Peer", "State", "Round trip"], rows, "There are no other nodes."));
}

function describeConnection(status, peer) {
  const own = status.health.find((member) => member.id === status.id);
  const broken = own?.broken_links?.find((link) => link.to === peer.id);
  if (broken) {
    return span("critical", LINK_LABELS[broken.fault] ?? "could not be checked");
  }
  if (peer.connected) {
    return span("good", "connected");
  }
  if (peer.last_error) {
    return span("critical", peer.last_error);
  }
  return "not needed yet";
}
