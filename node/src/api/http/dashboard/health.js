// The first screen, the view of one node, and the verdict above all views. All three show /cluster/health.

let latestHealth = null;

async function followHealth() {
  const verdict = document.getElementById("verdict");
  const notice = document.getElementById("notice");
  try {
    latestHealth = { ...await ask("/cluster/health", { signal: AbortSignal.timeout(5000) }), time: new Date() };
    [verdict.className, verdict.textContent] = verdictOf(latestHealth);
    notice.hidden = true;
    dispatchEvent(new Event("health"));
  } catch (error) {
    [verdict.className, verdict.textContent] = ["critical", "Health unknown"];
    const what = error.cause ? `This node answers with an error: ${error.message}.` : "This node does not answer.";
    const others = latestHealth?.members.filter(member => member.id !== latestHealth.local).map(member => [" ", dashboardLink(member)]);
    const age = latestHealth && ` The data is from ${latestHealth.time.toLocaleTimeString()}.`;
    refill(notice, what, age, others?.length && [" Try", others]);
    notice.hidden = false;
  }
  document.title = `${verdict.textContent} - Muster`;
  document.body.classList.toggle("outdated", !notice.hidden);
  setTimeout(followHealth, 1500);
}

const statusOf = (health, id) => health.statuses.find(status => status.id === id);
const FAULT_NAMES = { corruption: "corrupt data", lag: "far behind", clock: "wrong clock" };
const faultsOf = (health, id) => health.statuses.flatMap(status => status.health?.find(member => member.id === id)?.faults ?? []);
const upCount = health => health.statuses.length + health.unasked.length;
const nameOf = (health, id) => health.members.find(member => member.id === id)?.name || id.slice(0, 8);

// The tone and the text.
function verdictOf(health) {
  const problems = health.findings.filter(finding => finding.level !== "note");
  const silent = health.members.length - upCount(health);
  if (problems[0]?.level === "critical") return ["critical", "Requests fail"];
  if (silent) return ["warning", `No answer from ${some(silent, "node")}`];
  if (problems.length) return ["warning", some(problems.length, "warning")];
  return health.unasked.length ? ["note", "Upgrade not finished"] : ["good", "All is well"];
}

// An element that is drawn again for each new answer.
function withHealth(signal, draw) {
  const parent = box("");
  const redraw = () => latestHealth && refill(parent, draw(latestHealth));
  addEventListener("health", redraw, { signal });
  redraw();
  return parent;
}

function healthView(_, signal) {
  const finding = ({ level, what, advice }) => box("finding", element("b", { className: level }, level), box("", what, small(advice)));
  return [
    section("", withHealth(signal, summary)),
    section("", withHealth(signal, zones)),
    section("Findings of muster doctor", withHealth(signal, health => health.findings.map(finding))),
    charts(signal),
  ];
}

function summary(health) {
  const leaders = health.statuses.filter(status => status.leader === status.id).sort((a, b) => b.term - a.term);
  const best = leaders[0] ?? statusOf(health, health.local);
  if (!best) return null;
  const tolerated = best.failures_tolerated;
  return box("facts",
    fact(`${upCount(health)} of ${health.members.length}`, "nodes are up", upCount(health) < health.members.length ? "critical" : ""),
    best.leader ? fact(nameOf(health, best.leader), `leads, for ${duration(best.leader_since_ms)}`) : fact("No leader", "writes to /kv fail", "critical"),
    fact(count(tolerated), `more ${tolerated === 1 ? "failure" : "failures"} tolerated`, tolerated ? "" : "warning"),
    fact(best.keys === null ? "counting" : count(best.keys), "keys in /kv"),
    fact(count(best.revision), "revision"));
}

function zones(health) {
  const members = health.members.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const names = [...new Set(members.map(member => member.zone))].sort();
  return box("zones", names.map(zone => box("",
    element("h2", {}, zone ? `Zone ${zone}` : names.length > 1 ? "Without a zone" : "Nodes"),
    box("nodes", members.filter(member => member.zone === zone).map(member => nodeCard(health, member))))));
}

function nodeCard(health, member) {
  const status = statusOf(health, member.id);
  const [tone, state] = health.unasked.includes(member.id) ? ["note", "older release"] : stateOf(member, status, faultsOf(health, member.id));
  const facts = status
    ? `${size(status.disk.free_bytes)} free, sync p99 ${millis(status.disk.sync_ms_p99)}`
    : member.last_seen_ms !== null && `last seen ${duration(member.last_seen_ms)} ago`;
  return element("a", { className: "node " + tone, href: url("#/node", { id: member.id }) },
    element("b", {}, nameOf(health, member.id)), state, member.id === health.local && toned("note", " (this node)"), small(facts));
}

// The tone and the text.
function stateOf(member, status, faults) {
  if (!status) return ["critical", { failed: "down", left: "down (stopped)" }[member.state] ?? "no answer"];
  if (status.disk.stalled_ms) return ["critical", "disk hangs"];
  if (status.disk.full) return ["critical", "disk full"];
  if (!status.leader) return ["warning", "knows no leader"];
  if (faults.length) return ["warning", FAULT_NAMES[faults[0].kind] ?? "unhealthy"];
  if (status.health?.some(own => own.id === status.id && !own.ready)) return ["warning", "not ready"];
  return ["good", status.role ?? "joining"];
}

// Only a valid address becomes a link.
function dashboardLink({ http }) {
  const isValid = /^(\[[0-9a-f:.]+\]|[\w.-]+):\d+$/i.test(http);
  return isValid ? element("a", { href: `${location.protocol}//${http}/` }, http) : http;
}

function nodeView({ id }, signal) {
  return withHealth(signal, health => {
    const member = health.members.find(member => member.id === id);
    if (!member) return section("", "This node is not a member.");
    const status = statusOf(health, id);
    const addresses = element("p", {}, "Clients: ", dashboardLink(member), `. Peers: ${member.peer}. Priority: ${member.priority}.`);
    return [section("", box("nodes", nodeCard(health, member)), addresses, small(id)), status && nodeDetails(health, status)];
  });
}

function nodeDetails(health, status) {
  const { disk } = status;
  const connection = ({ id, connected, last_error, round_trip_ms }) => [
    nameOf(health, id),
    connected ? toned("good", "connected") : last_error ? toned("critical", last_error) : "not needed yet",
    round_trip_ms !== null && millis(round_trip_ms),
  ];
  const replica = ({ id, lag, snapshot_percent }) => [
    nameOf(health, id),
    snapshot_percent === undefined ? lag !== null && count(lag) : `receives a snapshot: ${snapshot_percent} %`,
  ];
  return [
    section("Replication", box("facts",
      fact(status.version, "release"), fact(count(status.term), "term"), fact(count(status.revision), "revision"),
      fact(count(status.oldest_revision ?? 0), "oldest revision"), fact(count(status.applied_index), "applied log entries"))),
    section("Disk", box("facts",
      ["log", "state", "history", "ring", "free"].map(part => fact(size(disk[part + "_bytes"]), part)),
      fact(millis(disk.sync_ms_p50), "median sync"))),
    status.leader === status.id && section("Replicas", table(["Node", "Entries behind"], [...status.voters, ...status.learners].map(replica))),
    section("Connections", table(["To", "State", "Round trip"], status.network.map(connection), "There are no other nodes.")),
  ];
}
