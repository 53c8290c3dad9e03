// Charts of this node's last ten minutes, from /cluster/activity. Vertical lines mark the cluster's events.

import { requestJson } from "../lib/api.js";
import { div, element, loadEvery, section, setChildren, small, span } from "../lib/dom.js";
import { formatLatency, formatRate } from "../lib/format.js";
import { link } from "../lib/navigation.js";
import Dygraph from "../vendor/dygraph.js";

const REFRESH_MS = 2000;
const EVENTS_REFRESH_MS = 5000;
const MIN_TIME_AXIS_MS = 60_000;
const MARK_REACH_PX = 5;
const SERIES_TONES = ["good", "second"];

/** `format` adds the unit to a value, on the axis and in the legend. */
const CHARTS = [
  {
    title: "Request rate",
    format: formatRate,
    series: [
      { name: "writes to /kv, all nodes", read: (sample) => sample.writes },
      { name: "reads, this node", read: (sample) => sample.reads },
    ],
  },
  {
    // The leader reports the lag of its slowest live replica. Other nodes report their own lag.
    title: "Replication lag",
    format: formatLatency,
    series: [{ name: "behind the leader", read: (sample) => sample.lag_ms }],
  },
  { title: "Write latency on this node", format: formatLatency, series: percentileSeries("write_percentiles") },
  { title: "Read latency on this node", format: formatLatency, series: percentileSeries("read_percentiles") },
];

// The library's legend needs inline styles, which the content security policy forbids.
Dygraph.PLUGINS = Dygraph.PLUGINS.filter((plugin) => plugin !== Dygraph.Plugins.Legend);

export function activityCharts(signal) {
  const charts = CHARTS.map((definition) => new Chart(definition, signal));
  const figures = charts.map((chart) => chart.figure);
  // The charts draw themselves, so this element only shows errors.
  const status = loadEvery(REFRESH_MS, signal, () => refreshCharts(charts, signal));
  const marks = loadEvery(EVENTS_REFRESH_MS, signal, () => refreshEvents(charts));
  return section("", div("charts", figures), status, marks);
}

/** Gives the events to the charts, and returns the key to their marks. */
async function refreshEvents(charts) {
  const { events } = await requestJson("/cluster/events");
  for (const chart of charts) {
    chart.events = events;
  }
  return small(span("warning", "┆"), " marks an ", link("event", "events"), ". Point at it to read it.");
}

async function refreshCharts(charts, signal) {
  const activity = await requestJson("/cluster/activity");
  if (signal.aborted || activity.samples.length === 0) {
    return;
  }
  for (const chart of charts) {
    chart.draw(activity);
  }
}

class Chart {
  events = [];
  #definition;
  #container;
  #legend = element("small", { className: "legend" });
  /** Created by the first `draw`, because the library needs data and a container that is in the document. */
  #graph = null;

  constructor(definition, signal) {
    this.#definition = definition;
    this.#container = element("div", { className: "chart", role: "img", ariaLabel: definition.title });
    this.figure = div("", element("h2", {}, definition.title), this.#legend, this.#container);
    this.#container.addEventListener("mousemove", (mouse) => this.#describeEventsAt(mouse));
    signal.addEventListener("abort", () => this.#graph?.destroy());
  }

  draw({ step_ms, samples }) {
    const now = Date.now();
    const rows = samples.map((sample, index) => {
      const time = new Date(now - (samples.length - 1 - index) * step_ms);
      const values = this.#definition.series.map((series) => series.read(sample) ?? null);
      return [time, ...values];
    });
    const options = this.#graphOptions(rows, now);
    if (this.#graph) {
      this.#graph.updateOptions({ ...options, file: rows });
    } else {
      this.#graph = new Dygraph(this.#container, rows, options);
    }
    this.#showLegend(rows.at(-1));
  }

  #graphOptions(rows, now) {
    const { series, format } = this.#definition;
    const [firstTime] = rows[0];
    return {
      labels: ["time", ...series.map(({ name }) => name)],
      dateWindow: [Math.min(firstTime, now - MIN_TIME_AXIS_MS), now],
      colors: SERIES_TONES.map(themeColor),
      gridLineColor: themeColor("line"),
      axisLineColor: themeColor("line"),
      axes: {
        x: { pixelsPerLabel: 80 },
        y: { axisLabelWidth: 50, pixelsPerLabel: 24, axisLabelFormatter: format },
      },
      strokeWidth: 1.5,
      includeZero: true,
      // The library's touch gestures would stop a phone from scrolling.
      interactionModel: {},
      highlightCallback: (_event, _time, _points, rowIndex) => this.#showLegend(rows[rowIndex]),
      underlayCallback: (canvas, area, graph) => this.#markEvents(canvas, area, graph),
    };
  }

  #markEvents(canvas, area, graph) {
    canvas.save();
    canvas.strokeStyle = themeColor("warning");
    canvas.setLineDash([3, 3]);
    canvas.beginPath();
    for (const event of this.events) {
      const x = Math.round(graph.toDomXCoord(event.time_ms));
      if (x >= area.x && x <= area.x + area.w) {
        canvas.moveTo(x, area.y);
        canvas.lineTo(x, area.y + area.h);
      }
    }
    canvas.stroke();
    canvas.restore();
  }

  #describeEventsAt(mouse) {
    const x = mouse.clientX - this.#container.getBoundingClientRect().left;
    const near = this.events.filter((event) => Math.abs(this.#graph?.toDomXCoord(event.time_ms) - x) <= MARK_REACH_PX);
    this.#container.title = near.map((event) => event.message).join("\n");
  }

  #showLegend([_time, ...values]) {
    const { series, format } = this.#definition;
    const entries = values.map((value, index) => {
      const text = value === null ? "no requests" : format(value);
      return span(SERIES_TONES[index], `● ${series[index].name}: ${text}`);
    });
    setChildren(this.#legend, entries);
  }
}

function percentileSeries(field) {
  return [
    { name: "median", read: (sample) => sample[field]?.p50 },
    { name: "99th percentile", read: (sample) => sample[field]?.p99 },
  ];
}

function themeColor(name) {
  return getComputedStyle(document.body).getPropertyValue(`--${name}`);
}
