// The cluster's name, the user and the health verdict above every view, and the notice that appears when this node stops
// responding.

import { ApiError } from "../lib/api.js";
import { element, small, updateChildren } from "../lib/dom.js";
import { formatCount } from "../lib/format.js";
import { onHealth } from "../lib/health.js";
import { identity, isRingUsed, refreshIdentity } from "../lib/identity.js";
import { dashboardLink } from "../lib/navigation.js";

export function showHealthInHeader() {
  const verdict = document.getElementById("verdict");
  const notice = document.getElementById("notice");
  onHealth((health, error) => {
    const { tone, text } = error ? { tone: "critical", text: "Health unknown" } : verdictOf(health);
    verdict.className = tone;
    verdict.textContent = text;
    document.title = `${text} - ${health?.cluster ?? "Muster"}`;

    notice.hidden = !error;
    document.body.classList.toggle("outdated", Boolean(error));
    if (error) {
      updateChildren(notice, describeFailedPoll(health, error));
    }
  });
}

export function showIdentityInHeader() {
  let clusterId = null;
  const show = () => {
    document.querySelector('nav a[href="#/ring"]').hidden = !isRingUsed();
    if (identity) {
      // Many clusters have the default name, and then only the id tells them apart.
      const name = element("b", {}, identity.cluster_name);
      const id = clusterId && element("span", { className: "note", title: clusterId }, ` ${clusterId.slice(0, 8)}`);
      updateChildren(document.getElementById("identity"), name, id, small(describeUser(identity)));
    }
  };
  show();
  onHealth(async (health) => {
    clusterId = health?.statuses.find((status) => status.id === health.local)?.cluster_id;
    await refreshIdentity();
    show();
  });
}

function describeUser({ user, root, operator, permissions }) {
  if (user === null) {
    return "no login";
  }
  const isReadOnly = !root && permissions.every((permission) => permission.access === "read");
  return `user ${user}${operator ? ", operator" : ""}${isReadOnly ? ", read-only" : ""}`;
}

function verdictOf(health) {
  const problems = health.findings.filter((finding) => finding.level !== "note");
  const down = health.summary.down.length;
  if (problems.some((problem) => problem.level === "critical")) {
    return { tone: "critical", text: "Requests are failing" };
  }
  if (down > 0) {
    return { tone: "warning", text: `${formatCount(down, "node")} down` };
  }
  if (problems.some((problem) => problem.code === "unchecked")) {
    return { tone: "warning", text: "Could not check everything" };
  }
  if (problems.length > 0) {
    return { tone: "warning", text: formatCount(problems.length, "warning") };
  }
  return { tone: "good", text: "All is well" };
}

function describeFailedPoll(lastHealth, error) {
  const problem =
    error instanceof ApiError ? `This node returned an error: ${error.message}.` : "This node is not responding.";
  if (!lastHealth) {
    return problem;
  }
  const parts = [problem, ` The data is from ${lastHealth.receivedAt.toLocaleTimeString()}.`];
  if (error.status === 421) {
    parts.push(" Reload the page to see the other cluster.");
  }
  const others = lastHealth.members.filter((member) => member.id !== lastHealth.local);
  if (others.length > 0) {
    parts.push(
      " Try another node:",
      others.map((member) => [" ", dashboardLink(member.http)]),
    );
  }
  return parts;
}
