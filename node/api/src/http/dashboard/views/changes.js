// The recent changes under a prefix of /kv: who made them and why, their diffs, and a button to revert each revision.

import { requestJson, withQuery } from "../lib/api.js";
import { decodeUtf8, parseKey, printable } from "../lib/bytes.js";
import { button, div, element, errorMessage, section, setChildren, small, span } from "../lib/dom.js";
import { formatCount, formatNumber } from "../lib/format.js";
import { isAnyKept, readChanges } from "../lib/history.js";
import { mayWrite, permissionsIn } from "../lib/identity.js";
import { keyLink, link, prefixForm, reloadView } from "../lib/navigation.js";
import { renderDiff } from "../lib/value.js";

const PERIODS = { "1h": "last hour", "24h": "last day", "7d": "last week", all: "all known" };
const REVISIONS_PER_PAGE = 25;
const MAX_REQUESTS_PER_PAGE = 20;
const SHOWN_KEYS = 20;

/** A larger revision is not held in memory, and only the command line can revert it. */
const MAX_KEYS = 1000;
const MAX_BYTES = 4 * 2 ** 20;

export function changesView({ prefix = "", since = "1h", leased = "" }, signal) {
  const periods = Object.entries(PERIODS).map(([value, name]) =>
    value === since ? element("b", {}, name) : link(name, "changes", { prefix, since: value, leased }),
  );
  const toggle = link(`${leased ? "Hide" : "Show"} keys with a lease or a TTL`, "changes", {
    prefix,
    since,
    leased: !leased,
  });
  const form = prefixForm("changes", { prefix, since, leased }, "Show");
  const pages = readChanges({ prefix, since: since !== "all" && since }, signal);
  const feed = new Feed(prefix, pages, Boolean(leased));
  feed.showMore();
  return [section("", form, div("tools filters", periods, toggle)), feed.list, feed.footer];
}

/** Groups the pages of the history by revision, and shows them as the user asks for more. */
class Feed {
  list = div("");
  footer = div("");
  #revisions;
  #showsLeased;
  #position = "the latest revision";
  #hidden = 0;
  #keptOnlyBefore = 0;
  #isFiltered = false;

  constructor(prefix, pages, showsLeased) {
    this.#revisions = this.#groupByRevision(prefix, pages);
    this.#showsLeased = showsLeased;
  }

  async showMore() {
    this.#showFooter(small("Loading …"));
    try {
      let [shown, requests] = [0, 0];
      while (shown < REVISIONS_PER_PAGE && requests < MAX_REQUESTS_PER_PAGE) {
        const { value: revision, done } = await this.#revisions.next();
        if (done) {
          return this.#showFooter(small(this.#describeEnd()));
        }
        if (revision === null) {
          requests++;
          this.#showFooter(small(`Searching, at ${this.#position} …`));
        } else if (revision.isTemporary && !this.#showsLeased) {
          this.#hidden += revision.count;
        } else {
          this.list.append(renderRevision(revision));
          shown++;
        }
      }
      const advice = shown < REVISIONS_PER_PAGE && small(`Searched back to ${this.#position}. A prefix finds more at once.`);
      this.#showFooter([button("Older changes", () => this.showMore()), advice]);
    } catch (error) {
      const advice = error.status === 403 ? " Choose a prefix that you may read." : "";
      this.#showFooter(errorMessage(`The list is incomplete: ${error.message}.${advice}`));
    }
  }

  /** Yields each revision once it is complete, and null after each request. */
  async *#groupByRevision(prefix, pages) {
    let revision = null;
    for await (const page of pages) {
      this.#keptOnlyBefore = Math.max(this.#keptOnlyBefore, page.kept_only_before ?? 0);
      this.#isFiltered ||= page.filtered;
      for (const event of page.events) {
        if (revision?.number !== event.modify_revision) {
          if (revision) {
            yield revision;
          }
          revision = { prefix, number: event.modify_revision, events: [], count: 0, bytes: 0, isTemporary: true };
        }
        revision.count++;
        revision.isTemporary &&= isTemporary(event);
        if (revision.count <= MAX_KEYS && revision.bytes <= MAX_BYTES) {
          revision.events.push(event);
          revision.bytes += (event.value?.length ?? 0) + (event.previous?.value?.length ?? 0);
        }
      }
      const oldest = page.events.at(-1);
      if (oldest) {
        this.#position = oldest.time ? new Date(oldest.time).toLocaleString() : `revision ${oldest.modify_revision}`;
      }
      yield null;
    }
    if (revision) {
      yield revision;
    }
  }

  #describeEnd() {
    const end = this.list.hasChildNodes() ? "These are all changes of this period." : "No changes in this period.";
    // An empty store is at revision 1.
    if (this.#keptOnlyBefore <= 2) {
      return end;
    }
    const start = `The history begins at revision ${this.#keptOnlyBefore}`;
    return `${start}. Before that, this page covers only the keys that have kept versions.`;
  }

  #showFooter(status) {
    setChildren(
      this.footer,
      status,
      this.#hidden > 0 && small(`Not shown: ${formatCount(this.#hidden, "change")} of keys with a lease or a TTL.`),
      this.#isFiltered && small("This page covers only the keys that you may read."),
    );
  }
}

/** Locks, registrations and counters change all the time, and would bury the changes that people make. */
function isTemporary({ type, lease, expired, previous }) {
  const wasLeased = Boolean(previous?.lease);
  return type === "put" ? Boolean(lease) && (wasLeased || !previous) : wasLeased || Boolean(expired);
}

function isPreviousUnknown(event) {
  return !event.previous && event.version !== 1;
}

function isSame(event, previous) {
  return previous && ["value", "content_type", "lease"].every((field) => event[field] === previous[field]);
}

function renderRevision(revision) {
  const { number, count } = revision;
  const events = revision.events.toSorted((left, right) => (left.key < right.key ? -1 : 1));
  const { author, time } = events[0];
  // Only the keys under a rule have the message.
  const message = events.find((event) => event.message)?.message;
  const errorArea = div("");
  const heading = div(
    "tools",
    element("b", {}, author ?? "Unknown author"),
    span("note", time && `${new Date(time).toLocaleString([], { timeZoneName: "short" })}, `, `revision ${number}`),
    renderRevertButton(revision, errorArea),
  );
  const changes = div("", events.slice(0, SHOWN_KEYS).map(renderChange));
  if (count > SHOWN_KEYS) {
    const omitted = count > events.length && small(`… and ${formatCount(count - events.length, "more key")}.`);
    const showAll = () => setChildren(changes, events.map(renderChange), omitted);
    changes.append(button(`Show more of the ${formatNumber(count)} keys`, showAll));
  } else if (count > events.length) {
    changes.append(small(`… and ${formatCount(count - events.length, "more key")}.`));
  }
  const quote = message && element("p", { className: "message" }, message);
  return element("section", { className: "revision" }, heading, errorArea, quote, changes);
}

function renderChange(event) {
  const verb = event.type === "put" ? (event.version === 1 ? "created" : "changed") : "deleted";
  return div(
    "",
    span(event.type === "put" ? "note" : "critical", event.expired ? "expired " : `${verb} `),
    keyLink(event.key, "kv"),
    isPreviousUnknown(event) && small("The previous value is no longer known."),
    (event.previous || event.value) && renderDiff(event.previous ?? {}, event),
  );
}

/** Returns the button, or the reason why there is none. A user who may not write the keys gets neither. */
function renderRevertButton(revision, errorArea) {
  const { number, events, count } = revision;
  if (!events.every((event) => mayWrite("kv", event.key))) {
    return null;
  }
  if (count > events.length) {
    return small(`Too large to revert here. Use muster revert --change ${number}.`);
  }
  if (events.some(isPreviousUnknown)) {
    return small("Cannot be reverted.");
  }
  // Writing the same values again would only push out a kept version.
  if (events.every((event) => isSame(event, event.previous))) {
    return null;
  }
  // The old lease may have ended, and a lock must never get a second holder.
  if (events.some((event) => event.previous?.lease || isTemporary(event))) {
    return small("Keys with a lease or a TTL cannot be reverted here.");
  }
  return button("Revert", () => confirmAndRevert(revision, errorArea), "danger");
}

/** Reverts the changes in one transaction, unless one of the keys has been written since. */
async function confirmAndRevert({ prefix, number, events }, errorArea) {
  const keys = events.length === 1 ? `the key "${printable(events[0].key)}"` : `these ${events.length} keys`;
  const transaction = { if: events.map(toCondition), then: events.map(toUndo) };
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(transaction) };
  try {
    const caveat = await checkCoverage(prefix, number, events);
    if (!confirm(`Revert ${keys} to the state before revision ${number}?${caveat}`)) {
      return;
    }
    const message = (await isAnyKept(events.map((event) => event.key))) && `Revert revision ${number}`;
    const { succeeded } = await requestJson(withQuery("/txn", { message }), options);
    if (!succeeded) {
      setChildren(errorArea, errorMessage("Nothing was changed, because a key has been written again since."));
    } else if (errorArea.isConnected) {
      reloadView();
      scrollTo(0, 0);
    }
  } catch (error) {
    setChildren(errorArea, errorMessage(error.message));
  }
}

/**
 * Returns a sentence if the page may lack keys of the revision. Throws if a kept key has lost its versions of that time,
 * because the revert would then undo only a part of a transaction.
 */
async function checkCoverage(prefix, revision, events) {
  const limits = new Set(prefix ? [`begin with "${printable(prefix)}"`] : []);
  try {
    for await (const page of readChanges({ prefix, revision })) {
      if (page.kept_only_before) {
        limits.add("have kept versions");
      }
    }
  } catch (error) {
    if (error.status !== 403) {
      const advice = error.status === 410 ? " To revert other keys, choose a longer prefix." : "";
      throw new Error(`Nothing was changed: ${error.message}.${advice}`, { cause: error });
    }
    // The node checks only a prefix that the user may read entirely.
    for (const readable of readablePrefixesBelow(prefix, events)) {
      await checkCoverage(readable, revision, events);
    }
    limits.add("you may read").add("are still known");
  }
  return limits.size > 0 ? ` This covers only the keys that ${[...limits].join(" and that ")}.` : "";
}

/** Returns the longer prefixes that the user may read, and under which the revision has changed keys. */
function readablePrefixesBelow(prefix, events) {
  const readable = permissionsIn("kv").filter(({ access, keys }) => access !== "write" && keys.prefix !== undefined);
  return readable
    .map(({ keys }) => parseKey(keys.prefix))
    .filter((it) => it !== prefix && it.startsWith(prefix) && events.some((event) => event.key.startsWith(it)));
}

function toCondition({ type, key, modify_revision }) {
  return { key: keyToJson(key), ...(type === "put" ? { modify_revision } : { exists: false }) };
}

function toUndo({ key, previous }) {
  if (!previous) {
    return { delete: { key: keyToJson(key) } };
  }
  return { put: { key: keyToJson(key), base64: btoa(previous.value), content_type: previous.content_type } };
}

function keyToJson(key) {
  return decodeUtf8(key) ?? { base64: btoa(key) };
}
