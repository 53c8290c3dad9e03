// A live list of the changes under a prefix of /kv.

import { withQuery } from "../lib/api.js";
import { parseJson, parseKey, previewValue } from "../lib/bytes.js";
import { button, element, loadEvery, section, setChildren, span, table } from "../lib/dom.js";
import { keyLink, prefixForm } from "../lib/navigation.js";

const MAX_EVENTS = 100;
const REDRAW_MS = 250;

export function watchView({ prefix = "" }, signal) {
  const watch = new Watch(prefix);
  signal.addEventListener("abort", () => watch.stop("note", "Stopped"));
  const form = prefixForm("watch", { prefix }, "Watch");
  form.append(button("Stop", () => watch.stop("note", "Stopped")));
  // Redraw on a timer instead of for each event, so that a busy prefix cannot freeze the page.
  const list = loadEvery(REDRAW_MS, signal, () => renderEvents(watch.events));
  return section("", form, watch.status, list);
}

class Watch {
  /** The most recent events, newest first. */
  events = [];
  status = element("p", { role: "status" });
  #source;
  /** The latest revision, and its keys so far. A connection that ends within a revision makes the next repeat it. */
  #revision = null;
  #keys = new Set();
  /** Why the node has ended the last connection, if it has said so. */
  #reason = null;

  constructor(prefix) {
    // After a network error, EventSource reconnects and resumes from the last event by itself.
    this.#source = new EventSource(location.origin + withQuery("/watch", { prefix, authors: true }));
    this.#source.addEventListener("open", () => {
      this.#reason = null;
      this.#showStatus("good", "Watching");
    });
    this.#source.addEventListener("error", (message) => this.#handleError(message));
    this.#source.addEventListener("progress", (message) => this.#handleProgress(message));
    this.#source.addEventListener("put", (message) => this.#handleChange(message));
    this.#source.addEventListener("delete", (message) => this.#handleChange(message));
    this.#source.addEventListener("compacted", () => this.stop("critical", "Stopped: the next events were compacted."));
  }

  stop(tone, reason) {
    this.#source.close();
    this.#showStatus(tone, reason);
  }

  #handleProgress(message) {
    if (parseJson(message.data).leader) {
      this.#showStatus("good", "Watching");
    } else {
      this.#showStatus("warning", "This node has no leader, so changes may be missing.");
    }
  }

  #handleChange(message) {
    const event = parseJson(message.data);
    const [revision, key] = [String(event.modify_revision), parseKey(event.key)];
    if (revision !== this.#revision) {
      this.#revision = revision;
      this.#keys.clear();
    }
    if (this.#keys.has(key)) {
      return;
    }
    this.#keys.add(key);
    this.events.unshift({ ...event, value: previewValue(event.value) });
    if (this.events.length > MAX_EVENTS) {
      this.events.pop();
    }
  }

  #handleError(message) {
    if (message.data) {
      this.#reason = parseJson(message.data).error.message;
    }
    if (this.#source.readyState !== EventSource.CLOSED) {
      this.#showStatus("warning", "Reconnecting");
    } else if (this.#reason) {
      this.#showStatus("critical", `Stopped: ${this.#reason}.`);
    } else {
      this.#showStatus("critical", "The node rejected the watch. Choose a prefix that you have permission to read.");
    }
  }

  #showStatus(tone, text) {
    setChildren(this.status, span(tone, text));
  }
}

function renderEvents(events) {
  const rows = events.map((event) => [
    String(event.modify_revision),
    event.time && new Date(event.time).toLocaleTimeString(),
    event.author,
    event.expired ? "delete (expired)" : event.type,
    keyLink(parseKey(event.key)),
    span("preview", event.value),
  ]);
  return table(["Revision", "Time", "Author", "Change", "Key", "Value"], rows, "No key has changed yet.");
}
