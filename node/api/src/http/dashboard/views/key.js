// One key: its value, its history in /kv or its siblings in the ring, and the differences between them.

import { percentEncode, requestJson, withQuery } from "../lib/api.js";
import { previewValue } from "../lib/bytes.js";
import { div, loadOnce, paragraph, section, span, table } from "../lib/dom.js";
import { isAnyKept } from "../lib/history.js";
import { mayWrite } from "../lib/identity.js";
import { breadcrumbs, link } from "../lib/navigation.js";
import { renderDiff } from "../lib/value.js";
import { keyEditor, restoreButton } from "./editor.js";

const HISTORY_PAGE_SIZE = 20;
const MIN_TTL_MS = 1000;

export function keyView({ keyspace = "kv", key = "", revision }) {
  const content = loadOnce(() => (keyspace === "ring" ? loadRingKey(key) : loadKvKey(key, revision)));
  return [breadcrumbs("keys", keyspace, key), content];
}

/** Shows a key as of a revision, or its latest version if `revision` is undefined. */
async function loadKvKey(key, revision) {
  const isWritable = mayWrite("kv", key);
  const [history, isKept] = await Promise.all([
    requestHistory(key, { revision, limit: HISTORY_PAGE_SIZE }),
    isWritable && isAnyKept([key]),
  ]);
  const [shown, previous] = history.events;
  let latest = shown;
  if (revision) {
    const { events } = await requestHistory(key, { limit: 1 });
    latest = events[0];
  }

  // Make writes conditional, so that they fail if another client changes the key after this read.
  const exists = latest?.type === "put";
  const headers = exists ? { "If-Match": `"${latest.modify_revision}"` } : { "If-None-Match": "*" };
  const expiry = () => ({ keep_ttl: Boolean(latest?.lease) });
  const target = { keyspace: "kv", key, headers, exists, expiry, isKept };
  const editor = keyEditor(target, shown);
  if (!shown) {
    return section("", editor);
  }

  const isOld = shown.modify_revision !== latest?.modify_revision;
  const advice = isWritable && " Saving it restores it.";
  const notice = isOld && paragraph("This is not ", link("the latest version", "key", { key }), ".", advice);
  const mayRestore = isWritable && !isOld && !exists && previous?.type === "put";
  return [
    section(`Revision ${shown.modify_revision}`, notice, editor, mayRestore && restoreButton(target, previous)),
    previous && section(`Changes since revision ${previous.modify_revision}`, renderDiff(previous, shown)),
    historySection(key, history),
  ];
}

function requestHistory(key, query) {
  return requestJson(withQuery(`/history/${percentEncode(key)}`, query));
}

function historySection(key, { events, next }) {
  const hasMessages = events.some((event) => event.message);
  const rows = events.map((event) => [
    link(String(event.modify_revision), "key", { key, revision: event.modify_revision }),
    event.time && new Date(event.time).toLocaleString(),
    event.author,
    event.type === "put" ? span("preview", previewValue(event.value)) : span("critical", "deleted"),
    ...(hasMessages ? [event.message] : []),
  ]);
  const older = next && link("Older changes", "key", { key, revision: next });
  const headings = ["Revision", "Time", "Author", "Value", hasMessages && "Message"].filter(Boolean);
  return section("History", div("history", table(headings, rows)), older);
}

async function loadRingKey(key) {
  const { context, siblings } = await requestSiblings(key);
  const latest = siblings.find((sibling) => !sibling.deleted);
  const others = siblings.filter((sibling) => sibling !== latest);
  const loadedAt = performance.now();
  // A write to the ring always sets a new TTL, so pass on what is left of the old one.
  const expiry = () => ({
    ttl: latest?.ttl_ms && `${Math.max(MIN_TTL_MS, Math.round(latest.ttl_ms - (performance.now() - loadedAt)))}ms`,
  });
  const target = { keyspace: "ring", key, headers: { "Muster-Context": context }, exists: siblings.length > 0, expiry };
  const title =
    others.length > 0 ? `The latest of ${siblings.length} concurrent values. Saving replaces all of them` : "";
  return [
    section(title, keyEditor({ ...target, otherSiblings: others }, latest)),
    others.map((other) => section("Changes from a concurrent value to the latest", renderDiff(other, latest))),
  ];
}

async function requestSiblings(key) {
  try {
    return await requestJson(`/d/${percentEncode(key)}?siblings=all`);
  } catch (error) {
    if (error.status === 404) {
      return { context: "none", siblings: [] };
    }
    throw error;
  }
}
