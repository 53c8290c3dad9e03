// The nodes that own the ring's slots, and the progress of rebalancing and anti-entropy.

import { requestJson } from "../lib/api.js";
import { div, loadEvery, meter, section, small, span, stat, table } from "../lib/dom.js";
import { formatCount, formatDuration, formatNumber } from "../lib/format.js";
import { link } from "../lib/navigation.js";

const REFRESH_MS = 2000;

export function ringView(_parameters, signal) {
  return loadEvery(REFRESH_MS, signal, loadRing);
}

async function loadRing() {
  const ring = await requestJson("/cluster/ring?show=repair");
  if (!ring.version) {
    return section("", "There is no ring yet. The first request for a key in /d creates it.");
  }
  return [summarySection(ring), ownersSection(ring), link("Browse the ring's keys", "keys", { keyspace: "ring" })];
}

function summarySection(ring) {
  const owners = ring.nodes.filter((node) => node.target > 0);
  const copies = Math.min(ring.copies, owners.length);
  const tolerated = ring.failures_tolerated;
  const stats = [
    stat(formatNumber(ring.slots), `slots, each on ${formatCount(copies, "node")}`),
    stat(formatNumber(ring.unavailable), "slots without a quorum", ring.unavailable ? "critical" : ""),
    stat(formatNumber(ring.moving + ring.waiting), "slots still to move"),
    stat(
      formatNumber(tolerated),
      `more ${tolerated === 1 ? "failure" : "failures"} tolerated`,
      tolerated ? "" : "warning",
    ),
  ];
  return section("", div("stats", stats));
}

function ownersSection(ring) {
  const rows = ring.nodes.map((node) => ownerRow(node, ring.slots));
  const kept = ring.kept_deletes;
  const note =
    kept && small(`Tombstones have been kept for ${formatDuration(kept.oldest_ms)}, because ${kept.reason}.`);
  return section("Owners, as this node sees them", table(["Node", "Slots", "Share", "Records", "Anti-entropy"], rows), note);
}

function ownerRow({ id, name, zone, alive, slots, target, repair }, totalSlots) {
  return [
    [link(name, "node", { id }), !alive && span("critical", " unreachable"), zone && small(`zone ${zone}`)],
    slots === target ? formatNumber(slots) : `${formatNumber(slots)} → ${formatNumber(target)}`,
    meter(slots, totalSlots),
    typeof repair?.keys === "number" && formatNumber(repair.keys),
    repair && describeRepair(repair),
  ];
}

function describeRepair({ compared_ms, repaired, hints }) {
  return [
    compared_ms === null ? "not compared yet" : `compared ${formatDuration(compared_ms)} ago`,
    `, ${formatNumber(repaired)} repaired`,
    hints > 0 && div("warning", `${formatCount(hints, "write")} waiting for hinted handoff`),
  ];
}
