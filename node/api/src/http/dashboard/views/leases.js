// Locks and leases. The node scans all keys to find the locks, so this view does not refresh automatically.

import { percentEncode, requestJson, withQuery } from "../lib/api.js";
import { parseKey, previewValue, printable } from "../lib/bytes.js";
import { button, div, loadOnce, paragraph, section, setChildren, span, table } from "../lib/dom.js";
import { formatDuration, formatNumber } from "../lib/format.js";
import { mayRead } from "../lib/identity.js";
import { keyLink, link, reloadView } from "../lib/navigation.js";

const PAGE_SIZE = 50;
/** Each holder costs a request, and a page of locks with limits can have thousands. */
const MAX_READ_HOLDERS = 200;

/**
 * The two tables are paged separately: `cursors.lock` and `cursors.lease` say where each starts. `cursors.all` adds the
 * leases of keys with a TTL.
 */
export function leasesView(cursors, signal) {
  const locks = loadOnce(() => loadLocks(cursors, signal));
  const leases = loadOnce(() => loadLeases(cursors, signal));
  return [section("Locks and elections", locks), section("Leases", leases), button("Refresh", reloadView)];
}

async function loadLocks(cursors, signal) {
  const page = await requestJson(withQuery("/locks", { limit: PAGE_SIZE, start_after: cursors.lock }), { signal });
  const rows = page.locks.flatMap((lock) =>
    [lock, ...lock.other_holders].map((holder) => ({ lock, holder, holderCell: span("holder", "…") })),
  );
  fillInHolders(rows, signal);
  const cells = rows.map(({ lock, holder, holderCell }) => [
    link(printable(parseKey(lock.name)), "key", { key: parseKey(holder.key) }),
    holderCell,
    `${1 + lock.other_holders.length} of ${lock.limit}`,
    formatNumber(lock.waiting),
    String(holder.token),
    holder.lease,
  ]);
  return [
    table(["Lock", "Holder", "Held", "Waiting", "Fencing token", "Lease"], cells, "No client holds a lock."),
    page.next && nextPageLink({ ...cursors, lock: parseKey(page.next) }),
  ];
}

/** Reads one holder at a time, to leave the browser's few connections free for the health poll. */
async function fillInHolders(rows, signal) {
  for (const [index, { holder, holderCell }] of rows.entries()) {
    if (signal.aborted) {
      return;
    }
    setChildren(holderCell, index < MAX_READ_HOLDERS ? await describeHolder(holder) : span("note", "not read"));
  }
}

/** A holder names itself in the value of its key. `muster lock` stores its host and process id there. */
async function describeHolder(holder) {
  // An operator sees all locks, but no values.
  if (!mayRead("kv", parseKey(holder.key))) {
    return "-";
  }
  try {
    const { events } = await requestJson(`/history/${percentEncode(parseKey(holder.key))}?limit=1`);
    if (events[0]?.type !== "put") {
      return span("note", "just released");
    }
    return previewValue(events[0].value) || span("note", "unnamed");
  } catch (error) {
    return span("warning", `unknown: ${error.message}`);
  }
}

async function loadLeases(cursors, signal) {
  const query = { limit: PAGE_SIZE, start_after: cursors.lease, granted_only: !cursors.all };
  const page = await requestJson(withQuery("/leases", query), { signal });
  const toggle = cursors.all ? "Hide keys with a TTL" : "Show keys with a TTL";
  const rows = page.leases.map((lease) => [
    lease.id,
    lease.ttl,
    formatDuration(lease.remaining_ms),
    renderLeasedKeys(lease),
  ]);
  return [
    paragraph(link(toggle, "leases", { lock: cursors.lock, all: !cursors.all })),
    table(["Lease", "TTL", "Remaining", "Keys"], rows, "There are no leases."),
    page.next && nextPageLink({ ...cursors, lease: page.next }),
  ];
}

function renderLeasedKeys(lease) {
  const links = lease.keys.map((key) => div("", keyLink(parseKey(key))));
  return [links, lease.next && "…"];
}

function nextPageLink(cursors) {
  return paragraph(link("Next page", "leases", cursors));
}
