// What has happened to the cluster, newest first, from /cluster/events.

import { requestJson } from "../lib/api.js";
import { div, element, loadEvery, paragraph, section, span, table } from "../lib/dom.js";
import { renderAdvice } from "../lib/markup.js";
import { link } from "../lib/navigation.js";

const REFRESH_MS = 3000;

export function eventsView({ kind = "" }, signal) {
  const list = loadEvery(REFRESH_MS, signal, async () => renderEvents(await requestJson("/cluster/events"), kind));
  return section("", list);
}

function renderEvents({ events, silent }, kind) {
  const kinds = ["", ...new Set(events.map((event) => event.kind).sort())];
  const filters = kinds.map((name) =>
    name === kind ? element("b", {}, name || "all") : link(name || "all", "events", { kind: name }),
  );
  const shown = events.filter((event) => !kind || event.kind === kind).reverse();
  const rows = shown.map((event) => [
    new Date(event.time_ms).toLocaleString(),
    event.kind,
    renderAdvice(event.message),
    event.seen_by.join(", "),
  ]);
  return [
    div("tools filters", filters),
    silent.length > 0 && paragraph(span("warning", `Events that only ${silent.join(", ")} saw are missing.`)),
    div("events", table(["Time", "Kind", "Event", "Seen by"], rows, "Nothing has happened yet.")),
  ];
}
