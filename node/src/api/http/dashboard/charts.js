// The charts of /cluster/activity.

const percentiles = field => ({ "median": sample => sample[field]?.p50, "99th percentile": sample => sample[field]?.p99 });

// The title, the unit and the series of each chart.
const CHARTS = [
  ["Requests per second", count, { "writes to /kv, all nodes": sample => sample.writes, "reads here": sample => sample.reads }],
  ["Replication lag", millis, { "behind the leader": sample => sample.lag_ms }],
  ["Time of writes here", millis, percentiles("write_percentiles")],
  ["Time of reads here", millis, percentiles("read_percentiles")],
];
const SERIES_TONES = ["good", "second"];

// The library's legend needs inline styles, which the page's policy forbids.
Dygraph.PLUGINS = Dygraph.PLUGINS.filter(plugin => plugin !== Dygraph.Plugins.Legend);

function charts(signal) {
  const all = CHARTS.map(definition => chart(...definition, signal));
  const draw = async () => {
    const activity = await ask("/cluster/activity");
    if (activity.samples.length && !signal.aborted) all.forEach(one => one.draw(activity));
  };
  return section("", box("charts", all.map(one => one.figure)), loaded(draw, signal, 2000));
}

function chart(title, unit, series, signal) {
  const canvas = element("div", { className: "chart", role: "img", ariaLabel: title });
  const legend = element("small", { className: "legend" });
  const names = Object.keys(series);
  let graph = null;
  let rows = [];
  signal.addEventListener("abort", () => graph?.destroy());

  function describe([, ...values]) {
    fill(legend, values.map((value, at) => toned(SERIES_TONES[at], `● ${names[at]}: ${value === null ? "no requests" : unit(value)}`)));
  }

  function draw({ step_ms, samples }) {
    const now = Date.now();
    const color = name => getComputedStyle(document.body).getPropertyValue("--" + name);
    rows = samples.map((sample, at) => [
      new Date(now - (samples.length - 1 - at) * step_ms),
      ...Object.values(series).map(read => read(sample) ?? null),
    ]);
    const options = {
      labels: ["time", ...names],
      dateWindow: [Math.min(rows[0][0], now - 60e3), now],
      colors: SERIES_TONES.map(color),
      gridLineColor: color("line"),
      axisLineColor: color("line"),
      axes: { x: { pixelsPerLabel: 80 }, y: { axisLabelWidth: 36, axisLabelFormatter: value => value.toLocaleString("en", { notation: "compact" }) } },
      strokeWidth: 1.5,
      includeZero: true,
      // The library's gestures would stop a phone from scrolling.
      interactionModel: {},
      highlightCallback: (event, time, points, row) => describe(rows[row]),
    };
    if (graph) graph.updateOptions({ ...options, file: rows });
    else graph = new Dygraph(canvas, rows, options);
    describe(rows.at(-1));
  }

  return { figure: box("", element("h2", {}, title), legend, canvas), draw };
}
