// The directories and keys under a prefix, with their sizes, in either keyspace.

import { percentEncode, request, requestJson, withQuery } from "../lib/api.js";
import { encodeUtf8, parseKey, previewValue, printable } from "../lib/bytes.js";
import {
  button,
  div,
  element,
  errorMessage,
  loadOnce,
  paragraph,
  section,
  setChildren,
  small,
  span,
  table,
} from "../lib/dom.js";
import { formatCount, formatNumber, formatSize } from "../lib/format.js";
import { mayWriteUnder, permissionsIn } from "../lib/identity.js";
import { breadcrumbs, keyLink, link, navigate, prefixForm } from "../lib/navigation.js";

const PAGE_SIZE = 100;
const MAX_REQUESTS_PER_PAGE = 25;

/** Larger values are not downloaded for a listing. */
const MAX_PREVIEW_BYTES = 4096;

/** /usage returns only this many groups, the largest first. */
const MAX_USAGE_GROUPS = 500;

export function keysView({ keyspace = "kv", prefix = "", after = "" }, signal) {
  const form = prefixForm("keys", { keyspace, prefix }, "List");
  if (mayWriteUnder(keyspace, prefix)) {
    form.append(button("New key", () => promptForNewKey(keyspace, prefix)));
  }
  if (keyspace === "kv") {
    form.append(button("Deleted keys", () => navigate("deleted", { prefix })));
  }
  const listing = loadOnce(() => loadListing(keyspace, prefix, after, signal));
  return section("", form, searchForm(keyspace, prefix, ""), breadcrumbs("keys", keyspace, prefix), listing);
}

export function searchForm(keyspace, prefix, text) {
  const label = "Part of a name";
  const input = element("input", { value: printable(text), placeholder: label, ariaLabel: label, type: "search" });
  const form = element("form", { className: "tools" }, input, element("button", {}, "Search"));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    navigate("search", { keyspace, prefix, text: encodeUtf8(input.value) });
  });
  return form;
}

function promptForNewKey(keyspace, prefix) {
  const name = prompt("Name of the new key:", printable(prefix));
  if (name) {
    navigate("key", { keyspace, key: encodeUtf8(name) });
  }
}

async function loadListing(keyspace, prefix, after, signal) {
  let page;
  try {
    page = await (keyspace === "ring" ? listRingEntries(prefix, after) : listEntries(prefix, after));
  } catch (error) {
    if (error.status === 403) {
      return renderPermissions(keyspace);
    }
    throw error;
  }
  return [
    !page.isComplete && span("warning", "Part of the ring is unavailable, so keys may be missing."),
    page.entries.length > 0 ? renderEntries(keyspace, prefix, page.entries, signal) : small("There are no keys here."),
    page.next && paragraph(link("Next page", "keys", { keyspace, prefix, after: page.next })),
  ];
}

/** Lists up to PAGE_SIZE keys and directories directly under a prefix of /kv. `next` is null on the last page. */
async function listEntries(prefix, after) {
  const query = { prefix, delimiter: "/", start_after: after, limit: PAGE_SIZE, keys_only: true };
  const { items, prefixes, next } = await requestJson(withQuery("/kv", query));
  const entries = [
    ...items.map((item) => ({ path: parseKey(item.key), isDirectory: false })),
    ...prefixes.map((directory) => ({ path: parseKey(directory), isDirectory: true })),
  ];
  entries.sort((left, right) => (left.path < right.path ? -1 : 1));
  return { entries, isComplete: true, next: next && parseKey(next) };
}

/** The ring only lists keys, so this derives the directories from the keys and then skips their contents. */
async function listRingEntries(prefix, after) {
  const entries = [];
  let isComplete = true;
  let cursor = after;
  for (let requests = 0; requests < MAX_REQUESTS_PER_PAGE && entries.length < PAGE_SIZE; requests++) {
    const page = await listKeys("ring", { prefix, start_after: cursor, limit: PAGE_SIZE });
    isComplete &&= page.complete;

    for (const key of page.keys.map(parseKey)) {
      if (key <= cursor) {
        // This key is inside the directory that was just listed.
        continue;
      }
      const slash = key.indexOf("/", prefix.length);
      if (slash === -1) {
        entries.push({ path: key, isDirectory: false });
        cursor = key;
      } else {
        const directory = key.slice(0, slash + 1);
        entries.push({ path: directory, isDirectory: true });
        // The highest character sorts after the contents of the directory.
        cursor = directory + encodeUtf8("\u{10ffff}");
      }
    }

    if (page.next === null) {
      return { entries, isComplete, next: null };
    }
    // Keep the cursor if skipping a directory has already moved it past the end of this page.
    if (parseKey(page.next) > cursor) {
      cursor = parseKey(page.next);
    }
  }
  return { entries, isComplete, next: cursor };
}

export async function listKeys(keyspace, query) {
  if (keyspace === "ring") {
    return requestJson(withQuery("/d", { ...query, partial: true }));
  }
  const { items, next } = await requestJson(withQuery("/kv", { ...query, keys_only: true }));
  return { keys: items.map((item) => item.key), next, complete: true };
}

/** Shows the names immediately and adds the sizes later, because the node has to scan the whole prefix for them. */
function renderEntries(keyspace, prefix, entries, signal) {
  const rows = entries.map((entry) => ({ ...entry, keysCell: span(""), sizeCell: span("size") }));
  const summary = div("");
  if (keyspace === "ring") {
    // For any prefix, the node reads the entire ring from its owners. That is too expensive to do on every click.
    const calculate = button("Calculate sizes", () => fillInSizes(keyspace, prefix, rows, summary, signal));
    setChildren(summary, div("tools", calculate, small("This reads the entire ring.")));
  } else {
    fillInSizes(keyspace, prefix, rows, summary, signal);
  }
  const cells = rows.map((row) => [entryLink(keyspace, prefix, row), row.keysCell, row.sizeCell, !row.isDirectory && valuePreview(keyspace, row.path, signal)]);
  return div("listing", summary, table(["Name", "Keys", "Size", "Value"], cells));
}

/** Returns an element that shows the beginning of a key's value once it has arrived, if the value is short. */
export function valuePreview(keyspace, key, signal) {
  const preview = span("preview");
  const load = async () => {
    const response = await request((keyspace === "ring" ? "/d/" : "/kv/") + percentEncode(key), { signal });
    if (response.headers.get("Content-Length") > MAX_PREVIEW_BYTES) {
      return response.body.cancel();
    }
    preview.textContent = previewValue(String.fromCharCode(...new Uint8Array(await response.arrayBuffer())));
  };
  // The key's own page explains any error.
  load().catch(() => {});
  return preview;
}

function entryLink(keyspace, prefix, { path, isDirectory }) {
  const name = printable(path.slice(prefix.lastIndexOf("/") + 1)) || "(this key)";
  if (isDirectory) {
    return link(element("b", {}, name), "keys", { keyspace, prefix: path });
  }
  return link(name, "key", { keyspace, key: path });
}

async function fillInSizes(keyspace, prefix, rows, summary, signal) {
  setChildren(summary, small("Calculating sizes …"));
  let usage;
  try {
    usage = await requestJson(withQuery("/usage", { keyspace, prefix }), { signal });
  } catch (error) {
    setChildren(summary, errorMessage(`Could not calculate the sizes: ${error.message}`));
    return;
  }

  const { groups, total } = usage;
  const groupsByPath = new Map(groups.map((group) => [parseKey(group.prefix), group]));
  for (const row of rows) {
    const group = groupsByPath.get(row.path);
    if (group) {
      row.keysCell.textContent = row.isDirectory ? formatNumber(group.keys) : "";
      row.sizeCell.textContent = formatSize(group.bytes);
    } else if (groups.length >= MAX_USAGE_GROUPS) {
      // The response left this entry out, so it is no larger than the last group.
      row.sizeCell.textContent = `≤ ${formatSize(groups.at(-1).bytes)}`;
    }
  }
  setChildren(summary, small(`${formatCount(total.keys, "key")}, ${formatSize(total.bytes)} of names and values`));
}

/** Lists what the user may do, for a user who may not list the requested prefix. */
function renderPermissions(keyspace) {
  const rows = permissionsIn(keyspace).map(({ keys, access }) => [
    describePermittedKeys(keyspace, keys),
    access === "readwrite" ? "read and write" : access,
  ]);
  return [
    small("You may not list all keys here."),
    table(["Your keys", "You may"], rows, "You have no permission for any keys in this keyspace."),
  ];
}

function describePermittedKeys(keyspace, keys) {
  if (keys.range) {
    return `a range starting at ${printable(parseKey(keys.range.start))}`;
  }
  if (keys.key) {
    return keyLink(parseKey(keys.key), keyspace);
  }
  const prefix = parseKey(keys.prefix);
  return link(printable(prefix) || "all keys", "keys", { keyspace, prefix });
}
