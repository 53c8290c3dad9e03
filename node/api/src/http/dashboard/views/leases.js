// Locks and leases. The node scans all keys to find the locks, so this view does not refresh automatically.

import { percentEncode, requestJson, withQuery } from "../lib/api.js";
import { parseKey, previewValue, printable } from "../lib/bytes.js";
import { button, div, loadOnce, paragraph, section, setChildren, span, table } from "../lib/dom.js";
import { formatDuration, formatNumber } from "../lib/format.js";
import { keyLink, link, reloadView } from "../lib/navigation.js";

const PAGE_SIZE = 50;

/** The two tables are paged separately: `cursors.lock` and `cursors.lease` say where each starts. */
export function leasesView(cursors, signal) {
  const locks = loadOnce(() => loadLocks(cursors, signal));
  const leases = loadOnce(() => loadLeases(cursors, signal));
  return [section("Locks and elections", locks), section("Leases", leases), button("Refresh", reloadView)];
}

async function loadLocks(cursors, signal) {
  const page = await requestJson(withQuery("/locks", { limit: PAGE_SIZE, start_after: cursors.lock }), { signal });
  const rows = page.locks.map((lock) => ({ lock, holderCell: span("holder", "…") }));
  fillInHolders(rows, signal);
  const cells = rows.map(({ lock, holderCell }) => [
    link(printable(parseKey(lock.name)), "key", { key: parseKey(lock.key) }),
    holderCell,
    formatNumber(lock.waiting),
    String(lock.token),
    lock.lease,
  ]);
  return [
    table(["Lock", "Holder", "Waiting", "Fencing token", "Lease"], cells, "No client holds a lock."),
    page.next && nextPageLink({ ...cursors, lock: parseKey(page.next) }),
  ];
}

/** Reads one holder at a time, to leave the browser's few connections free for the health poll. */
async function fillInHolders(rows, signal) {
  for (const { lock, holderCell } of rows) {
    if (signal.aborted) {
      return;
    }
    setChildren(holderCell, await describeHolder(lock));
  }
}

/** A holder names itself in the value of its key. `muster lock` stores its host and process id there. */
async function describeHolder(lock) {
  try {
    const { events } = await requestJson(`/history/${percentEncode(parseKey(lock.key))}?limit=1`);
    if (events[0]?.type !== "put") {
      return span("note", "just released");
    }
    return previewValue(events[0].value) || span("note", "unnamed");
  } catch (error) {
    return span("warning", `unknown: ${error.message}`);
  }
}

async function loadLeases(cursors, signal) {
  const page = await requestJson(withQuery("/leases", { limit: PAGE_SIZE, start_after: cursors.lease }), { signal });
  const rows = page.leases.map((lease) => [
    lease.id,
    lease.ttl,
    formatDuration(lease.remaining_ms),
    renderLeasedKeys(lease),
  ]);
  return [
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
