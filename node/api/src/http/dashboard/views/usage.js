// The largest prefixes, as in `muster status du`, and the busiest prefixes and clients, as in `muster status top`.

import { requestJson, withQuery } from "../lib/api.js";
import { parseKey, printable } from "../lib/bytes.js";
import { loadEvery, loadOnce, meter, section, span, table } from "../lib/dom.js";
import { formatNumber, formatSize } from "../lib/format.js";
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

async function loadSizes(keyspace, parent, signal) {
  const { groups, total } = await requestJson(withQuery("/usage", { keyspace, prefix: parent }), { signal });
  const rows = [];
  for (const group of groups.slice(0, MAX_ROWS)) {
    const prefix = parseKey(group.prefix);
    const isDirectory = prefix.endsWith("/") && prefix !== parent;
    const name = isDirectory ? link(printable(prefix), "usage", { keyspace, prefix }) : keyLink(prefix, keyspace);
    rows.push([name, formatNumber(group.keys), formatSize(group.bytes), meter(group.bytes, total.bytes)]);
  }
  const totalLabel = groups.length > MAX_ROWS ? "Total, including smaller prefixes" : "Total";
  rows.push([totalLabel, formatNumber(total.keys), formatSize(total.bytes), ""]);
  return table(["Prefix", "Keys", "Size", "Share"], rows);
}

async function loadTraffic() {
  const { prefixes, clients, silent } = await requestJson("/cluster/traffic");
  const byPrefix = rateTable(["Prefix", "Keyspace"], prefixes, (row) => [
    printable(parseKey(row.prefix)) || "(others)",
    row.keyspace,
  ]);
  const byClient = rateTable(["Address", "User"], clients, (row) => [row.address ?? "(others)", row.user]);
  const warning = silent.length > 0 && span("warning", `These nodes did not respond: ${silent.join(", ")}`);
  return [section("Requests by prefix", byPrefix, warning), section("Requests by client", byClient)];
}

function rateTable(labelHeadings, rows, labelsOf) {
  const cells = rows
    .slice(0, MAX_ROWS)
    .map((row) => [...labelsOf(row), formatNumber(row.reads), formatNumber(row.writes), formatNumber(row.queued)]);
  const headings = [...labelHeadings, "Reads/s", "Writes/s", "Queued"];
  return table(headings, cells, "There were no requests in the last ten seconds.");
}
