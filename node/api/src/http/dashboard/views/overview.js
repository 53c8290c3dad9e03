// The first screen: a summary of the cluster, its nodes by zone, the findings of `muster doctor`, and charts.

import { div, element, section, small, span, stat } from "../lib/dom.js";
import { formatDuration, formatNumber } from "../lib/format.js";
import { nameOf, statusOf, withHealth } from "../lib/health.js";
import { renderAdvice } from "../lib/markup.js";
import { activityCharts } from "./charts.js";
import { nodeTile } from "./node.js";

export function overviewView(_parameters, signal) {
  return [
    section("", withHealth(signal, renderSummary)),
    section("", withHealth(signal, renderZones)),
    section("Findings of muster doctor", withHealth(signal, renderFindings)),
    activityCharts(signal),
  ];
}

function renderSummary(health) {
  const status = statusOf(health, health.summary.source);
  if (!status) {
    return null;
  }
  const up = health.statuses.length;
  const total = health.members.length;
  const tolerated = health.summary.failures_tolerated;
  return div(
    "stats",
    stat(`${up} of ${total}`, "nodes responded", up < total ? "warning" : ""),
    leaderStat(health, status),
    stat(
      tolerated === null ? "–" : formatNumber(tolerated),
      `more ${tolerated === 1 ? "failure" : "failures"} tolerated`,
      tolerated ? "" : "warning",
    ),
    stat(status.keys === null ? "counting" : formatNumber(status.keys), "keys in /kv"),
    stat(span("unbroken", String(status.revision)), "revision"),
    status.archive && archiveStat(status.archive),
  );
}

function archiveStat({ lag_ms: lag, upload_interval_ms: interval, error }) {
  if (lag === null) {
    return null;
  }
  const level = error || lag > interval + 9_000 ? "warning" : "";
  if (lag === 0 && error) {
    return stat("Check", "the archive", level);
  }
  if (lag === 0) {
    return stat("All", "writes to /kv are archived", level);
  }
  return stat(formatDuration(lag), "of writes not yet archived", level);
}

function leaderStat(health, status) {
  const { leader, leader_lost: isLost } = health.summary;
  if (isLost) {
    return stat("No leader", "writes to /kv fail", "critical");
  }
  if (!leader) {
    return stat("Election", "waiting for a leader", "warning");
  }
  return stat(nameOf(health, leader), `leader for ${formatDuration(status.leader_since_ms)}`);
}

function renderZones(health) {
  const members = health.members.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const zones = [...new Set(members.map((member) => member.zone))].sort();
  const columns = [];
  for (const zone of zones) {
    const tiles = members.filter((member) => member.zone === zone).map((member) => nodeTile(health, member));
    columns.push(div("", element("h2", {}, zoneTitle(zone, zones.length)), div("nodes", tiles)));
  }
  return div("zones", columns);
}

function zoneTitle(zone, zoneCount) {
  if (zone) {
    return `Zone ${zone}`;
  }
  return zoneCount > 1 ? "No zone" : "Nodes";
}

function renderFindings(health) {
  return health.findings.map(renderFinding);
}

function renderFinding({ code, level, what, advice }) {
  const tag = element("span", { className: "code" }, ` [${code}]`);
  const description = div("", renderAdvice(what), tag, advice && small(renderAdvice(advice)));
  return div("finding", element("b", { className: level }, code === "unchecked" ? "unknown" : level), description);
}
