// The big prefixes as in `muster du`, and the busy prefixes and clients as in `muster top`.

const USAGE_ROWS = 20;

function usageView({ keyspace = "kv", prefix = "" }, signal) {
  return [
    section("Size by prefix",
      prefixForm("usage", { keyspace, prefix }, "Count"), breadcrumbs("usage", keyspace, prefix), loaded(() => sizes(keyspace, prefix, signal))),
    loaded(traffic, signal, 2000),
  ];
}

async function sizes(keyspace, parent, signal) {
  const { groups, total } = await ask(url("/usage", { keyspace, prefix: parent }), { signal });
  const rows = groups.slice(0, USAGE_ROWS).map(group => {
    const prefix = rawKey(group.prefix);
    const isFolder = prefix.endsWith("/") && prefix !== parent;
    const name = isFolder ? link(readable(prefix), "usage", { keyspace, prefix }) : keyLink(prefix, keyspace);
    return [name, count(group.keys), size(group.bytes), share(group.bytes, total.bytes)];
  });
  const label = groups.length > USAGE_ROWS ? "Total, with smaller ones" : "Total";
  return table(["Prefix", "Keys", "Size", "Share"], [...rows, [label, count(total.keys), size(total.bytes), ""]]);
}

async function traffic() {
  const { prefixes, clients, silent } = await ask("/cluster/traffic");
  const rates = (headings, rows, names) => table(
    [...headings, "Reads/s", "Writes/s"],
    rows.slice(0, USAGE_ROWS).map(row => [...names(row), count(row.reads), count(row.writes)]),
    "There were no requests in the last ten seconds.");
  return [
    section("Requests by prefix",
      rates(["Prefix", "Keyspace"], prefixes, row => [readable(rawKey(row.prefix)) || "(others)", row.keyspace]),
      silent.length && toned("warning", `These nodes did not answer: ${silent.join(", ")}`)),
    section("Requests by client", rates(["Address", "User"], clients, row => [row.address ?? "(others)", row.user])),
  ];
}
