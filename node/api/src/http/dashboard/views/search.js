// Finds keys under a prefix: those whose name contains a text, and those that were deleted.
//
// The API has an index for neither, so both views scan, and show their results as they arrive.

import { decodeUtf8, parseKey, previewValue } from "../lib/bytes.js";
import { div, errorMessage, section, setChildren, small, span, table } from "../lib/dom.js";
import { formatCount } from "../lib/format.js";
import { readChanges } from "../lib/history.js";
import { breadcrumbs, keyLink } from "../lib/navigation.js";
import { listKeys, searchForm, valuePreview } from "./keys.js";

const MAX_RESULTS = 100;
/** The search for deleted keys has to remember each key that it has passed. */
const MAX_SEEN_KEYS = 100_000;
const KEYS_PER_REQUEST = 1000;

export function searchView({ keyspace = "kv", prefix = "", text = "" }, signal) {
  const results = showProgress(["Name", "Value"], findKeys(keyspace, prefix, text, signal), signal);
  return section("", searchForm(keyspace, prefix, text), breadcrumbs("keys", keyspace, prefix), results);
}

export function deletedView({ prefix = "" }, signal) {
  const headings = ["Name", "Deleted at revision", "By", "Last value"];
  const results = showProgress(headings, findDeletedKeys(prefix, signal), signal);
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

/** Goes back through the history and the kept versions of the prefix, for the keys whose last change is a delete. */
async function* findDeletedKeys(prefix, signal) {
  const seen = new Set();
  const rows = [];
  for await (const { events } of readChanges({ prefix }, signal)) {
    for (const { type, key, modify_revision: revision, author, previous } of events) {
      if (type === "delete" && !seen.has(key)) {
        if (rows.length === MAX_RESULTS) {
          return yield { rows, status: `These are the ${MAX_RESULTS} most recent. Choose a longer prefix for others.` };
        }
        rows.push([keyLink(key, "kv"), String(revision), author, span("preview", previewValue(previous?.value))]);
      }
      seen.add(key);
    }
    if (seen.size > MAX_SEEN_KEYS) {
      return yield { rows, status: "Too many keys have changed here. Choose a longer prefix to search further back." };
    }
    yield { rows, status: "Searching …" };
  }
  yield { rows, status: rows.length > 0 ? "Most recent first." : "The history has no deleted keys here." };
}
