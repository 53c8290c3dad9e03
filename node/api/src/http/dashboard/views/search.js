// Finds keys under a prefix: those whose name contains a text, and those that were deleted.
//
// The API has an index for neither, so both views scan, and show their results as they arrive.

import { requestJson, withQuery } from "../lib/api.js";
import { decodeUtf8, parseKey, previewValue } from "../lib/bytes.js";
import { div, errorMessage, section, setChildren, small, span, table } from "../lib/dom.js";
import { formatCount } from "../lib/format.js";
import { breadcrumbs, keyLink } from "../lib/navigation.js";
import { listKeys, searchForm, valuePreview } from "./keys.js";

const MAX_RESULTS = 100;
const KEYS_PER_REQUEST = 1000;

export function searchView({ keyspace = "kv", prefix = "", text = "" }, signal) {
  const results = showProgress(["Name", "Value"], findKeys(keyspace, prefix, text, signal), signal);
  return section("", searchForm(keyspace, prefix, text), breadcrumbs("keys", keyspace, prefix), results);
}

export function deletedView({ prefix = "" }, signal) {
  const results = showProgress(["Name", "Deleted at revision", "Last value"], findDeletedKeys(prefix), signal);
  return section("Deleted keys", breadcrumbs("keys", "kv", prefix), results);
}

/** Shows the latest `{rows, status}` that `scan` has yielded, and stops the scan when the user leaves the view. */
function showProgress(headings, scan, signal) {
  const area = div("listing", small("Searching …"));
  const run = async () => {
    for await (const { rows, status } of scan) {
      if (signal.aborted) {
        return;
      }
      setChildren(area, small(status), rows.length > 0 && table(headings, rows));
    }
  };
  run().catch((error) => area.prepend(errorMessage(error.message)));
  return area;
}

async function* findKeys(keyspace, prefix, text, signal) {
  const fold = (bytes) => (decodeUtf8(bytes) ?? bytes).toLowerCase();
  const rows = [];
  let searched = 0;
  let after = "";
  while (after !== null) {
    const page = await listKeys(keyspace, { prefix, start_after: after, limit: KEYS_PER_REQUEST });
    if (!page.complete) {
      throw new Error("Part of the ring is unavailable, so the search is incomplete.");
    }
    searched += page.keys.length;
    after = page.next && parseKey(page.next);
    for (const key of page.keys.map(parseKey).filter((key) => fold(key).includes(fold(text)))) {
      if (rows.length === MAX_RESULTS) {
        return yield { rows, status: `These are the first ${MAX_RESULTS} matches. Search for a longer text.` };
      }
      rows.push([keyLink(key, keyspace), valuePreview(keyspace, key, signal)]);
    }
    yield { rows, status: `Found ${rows.length} of ${formatCount(searched, "key")}${after ? " so far …" : "."}` };
  }
}

/** Replays the history of the prefix, and remembers the keys whose last change is a delete. */
async function* findDeletedKeys(prefix) {
  const { revision: latest } = await requestJson(withQuery("/kv", { prefix, keys_only: true, limit: 1 }));
  const deleted = new Map();
  let from = 1;
  do {
    const { events, next } = await pollHistory(prefix, from);
    from = next;
    for (const event of events) {
      const key = parseKey(event.key);
      deleted.delete(key);
      if (event.type === "delete") {
        deleted.set(key, [String(event.modify_revision), span("preview", previewValue(event.previous?.value))]);
      }
      if (deleted.size > MAX_RESULTS) {
        deleted.delete(deleted.keys().next().value);
      }
    }
    const rows = [...deleted].reverse().map(([key, cells]) => [keyLink(key, "kv"), ...cells]);
    const found = rows.length > 0 ? "Most recent first. Open a key to restore it." : "The history has no deleted keys here.";
    yield { rows, status: from > latest ? found : `Searching, at revision ${from} of ${latest} …` };
  } while (from <= latest);
}

async function pollHistory(prefix, from) {
  try {
    return await requestJson(withQuery("/watch", { prefix, start_revision: from, previous: true, wait: "100ms" }));
  } catch (error) {
    if (error.oldestRevision > from) {
      return { events: [], next: error.oldestRevision };
    }
    throw error;
  }
}
