// Reads the changes under a prefix, and the rules that keep versions beyond the history.

import { requestJson, withQuery } from "./api.js";
import { parseKey } from "./bytes.js";

const CHANGES_PER_REQUEST = 1000;

/** Yields the pages of /history for `selection`, newest first. Each event has its key as a byte string, and `previous`. */
export async function* readChanges(selection, signal) {
  let before = null;
  do {
    const query = { ...selection, before, previous: true, limit: CHANGES_PER_REQUEST };
    const page = await requestJson(withQuery("/history", query));
    yield { ...page, events: page.events.map((event) => ({ ...event, key: parseKey(event.key) })) };
    before = page.next;
  } while (before !== null && !signal?.aborted);
}

/** Returns whether a rule keeps the versions of any of these keys, so that a write of them can have a message. */
export async function isAnyKept(keys) {
  const { rules } = await requestJson("/versions/rules");
  return rules.some((rule) => keys.some((key) => key.startsWith(parseKey(rule.prefix))));
}
