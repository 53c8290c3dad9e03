// The largest prefixes, as in `muster status du`, and the busiest prefixes and clients, as in `muster status top`.

import { requestJson, withQuery } from "../lib/api.js";
import { parseKey, printable } from "../lib/bytes.js";
import { div, errorMessage, loadEvery, loadOnce, meter, section, setChildren, small, span, table } from "../lib/dom.js";
import { formatNumber, formatSize } from "../lib/format.js";
import { isRingUsed } from "../lib/identity.js";
import { breadcrumbs, keyLink, link, prefixForm } from "../lib/navigation.js";

const MAX_ROWS = 20;
const REFRESH_MS = 2000;

export function usageView({ keyspace = "kv", prefix = "" }, signal) {
  const form = prefixForm("usage", { keyspace, prefix }, "Count");
  const sizes = loadOnce(() => loadSizes(keyspace, prefix, signal));
  return [
    section("Size by prefix", form, breadcrumbs("usage", keyspace, prefix), sizes),
    loadEvery(REFRESH_MS, signal, loadTraffic),
  ];
}

/** Shows the current values first, because the node has to scan its whole history for the other sizes. */
async function loadSizes(keyspace, prefix, signal) {
  const load = async (history) => {
    const usage = await requestJson(withQuery("/usage", { keyspace, prefix, history }), { signal });
    return renderSizes(keyspace, prefix, usage, history);
  };
  const current = await load(false);
  if (keyspace === "ring") {
    return current;
  }
  const area = div("", current, small("Counting the kept versions and the history …"));
  load(true).then(
    (complete) => setChildren(area, complete),
    (error) => setChildren(area, current, errorMessage(`Could not count the history: ${error.message}`)),
  );
  return area;
}

function renderSizes(keyspace, parent, { groups, total }, history) {
  const sizesOf = (it) => (history ? [it.bytes, it.kept_bytes ?? 0, it.history_bytes ?? 0] : [it.bytes]);
  const sumOf = (it) => sizesOf(it).reduce((sum, size) => sum + size);
  const rows = [];
  for (const group of groups.slice(0, MAX_ROWS)) {
    const prefix = parseKey(group.prefix);
    const isDirectory = prefix.endsWith("/") && prefix !== parent;
    const name = isDirectory ? link(printable(prefix), "usage", { keyspace, prefix }) : keyLink(prefix, keyspace);
    rows.push([name, formatNumber(group.keys), ...sizesOf(group).map(formatSize), meter(sumOf(group), sumOf(total))]);
  }
  const totalLabel = groups.length > MAX_ROWS ? "Total, including smaller prefixes" : "Total";
  rows.push([totalLabel, formatNumber(total.keys), ...sizesOf(total).map(formatSize), ""]);
  return table(["Prefix", "Keys", "Size", ...(history ? ["Kept versions", "History"] : []), "Share"], rows);
}

async function loadTraffic() {
  const { prefixes, clients, silent, only_user: onlyUser } = await requestJson("/cluster/traffic");
  const byPrefix = rateTable(isRingUsed() ? ["Prefix", "Keyspace"] : ["Prefix"], prefixes, (row) => [
    printable(parseKey(row.prefix)) || "(others)",
    ...(isRingUsed() ? [row.keyspace] : []),
  ]);
  const byClient = rateTable(["Address", "User"], clients, (row) => [row.address ?? "(others)", row.user]);
  const warning = silent.length > 0 && span("warning", `These nodes did not respond: ${silent.join(", ")}`);
  const hint = onlyUser && small(`These are only the requests of ${onlyUser}. Root and operators see all.`);
  return [section("Requests by prefix", hint, byPrefix, warning), section("Requests by client", byClient)];
}

function rateTable(labelHeadings, rows, labelsOf) {
  const cells = rows
    .slice(0, MAX_ROWS)
    .map((row) => [...labelsOf(row), formatNumber(row.reads), formatNumber(row.writes), formatNumber(row.queued)]);
  const headings = [...labelHeadings, "Reads/s", "Writes/s", "Queued"];
  return table(headings, cells, "There were no requests in the last ten seconds.");
}
