// Helpers for all views. A view is a function of the URL's parameters and of a signal that ends it. It returns elements.

// --- Elements. Strings always become text, so no name or value can inject markup.

function element(tag, properties, ...children) {
  return fill(Object.assign(document.createElement(tag), properties), children);
}

function fill(parent, ...children) {
  parent.replaceChildren(...children.flat(Infinity).filter(Boolean));
  return parent;
}

// Like `fill`, but content that has not changed keeps its focus and its selection.
function refill(parent, ...children) {
  const fresh = fill(parent.cloneNode(), children);
  if (!fresh.isEqualNode(parent)) fill(parent, ...fresh.childNodes);
}

const box = (className, ...children) => element("div", { className }, children);
const toned = (className, text) => element("span", { className }, text);
const small = (...text) => element("small", {}, text);
const section = (title, ...children) => element("section", {}, title && element("h2", {}, title), children);
const fact = (value, label, className = "") => box("", element("b", { className }, value), small(label));
const button = (text, onclick) => element("button", { type: "button", onclick }, text);
const share = (value, max) => element("meter", { max: max || 1, value });
const failure = error => element("p", { className: "critical", role: "alert" }, error.message);

function table(headings, rows, ifEmpty) {
  if (!rows.length) return small(ifEmpty);
  const row = (tag, cells) => element("tr", {}, cells.map(cell => element(tag, {}, cell)));
  return box("scroll", element("table", {}, row("th", headings), rows.map(cells => row("td", cells))));
}

// An element whose content `load` returns. With `everyMs`, it loads again until the signal ends.
function loaded(load, signal, everyMs) {
  const parent = box("", small("Loading …"));
  const round = async () => {
    if (signal?.aborted) return;
    refill(parent, await load().catch(failure));
    if (everyMs) setTimeout(round, everyMs);
  };
  round();
  return parent;
}

// --- Numbers

const count = number => number.toLocaleString("en", { maximumFractionDigits: 1 });
const some = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
const millis = ms => `${ms.toFixed(ms < 10 ? 2 : 0)} ms`;

function duration(ms) {
  const [unit, worth] = [["d", 86400e3], ["h", 3600e3], ["min", 60e3]].find(([, worth]) => ms >= 2 * worth) ?? ["s", 1e3];
  return `${Math.floor(ms / worth)} ${unit}`;
}

function size(bytes) {
  const [unit, worth] = [["GiB", 2 ** 30], ["MiB", 2 ** 20], ["KiB", 2 ** 10]].find(([, worth]) => bytes >= worth) ?? ["B", 1];
  return `${count(bytes / worth)} ${unit}`;
}

// --- Keys and values are bytes. A "raw" string has one character for each byte.

const rawKey = key => typeof key === "string" ? String.fromCharCode(...new TextEncoder().encode(key)) : atob(key.base64);
const toBytes = raw => Uint8Array.from(raw, byte => byte.charCodeAt(0));
const hex = byte => byte.charCodeAt(0).toString(16).padStart(2, "0");
const readable = raw => textOf(raw) ?? raw.replace(/[^ -~]/g, byte => "\\x" + hex(byte));

function textOf(raw) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(toBytes(raw));
  } catch {
    return null;
  }
}

// The start of a value in base64.
function glimpse(value) {
  const text = new TextDecoder().decode(toBytes(atob((value ?? "").slice(0, 440))));
  return text.length > 80 ? text.slice(0, 80) + "…" : text;
}

// --- URLs. Their parameters are raw strings.

const escaped = raw => raw.replace(/[^\w.~-]/g, byte => "%" + hex(byte));
const unescaped = text => text.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

function url(path, parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value);
  const query = given.map(([name, value]) => `${name}=${escaped(String(value)).replaceAll("%2f", "/")}`).join("&");
  return query ? `${path}?${query}` : path;
}

const link = (text, view, parameters) => element("a", { href: url("#/" + view, parameters) }, text);
const keyLink = (key, keyspace) => link(readable(key), "key", { keyspace, key });

function go(view, parameters) {
  const target = url("#/" + view, parameters);
  if (location.hash === target) showView();
  else location.hash = target;
}

// Calls the API. The `cause` of an error is the status of the response.
async function ask(path, options) {
  // The page's own URL may have a password in it, which fetch refuses.
  const response = await fetch(location.origin + path, { signal: AbortSignal.timeout(8000), ...options });
  const body = await response.json();
  if (!response.ok) throw new Error(body.error.message, { cause: response.status });
  return body;
}

// A form that opens a view for another prefix. It offers the keyspaces if it is given one.
function prefixForm(view, { keyspace, prefix }, action) {
  const option = (value, text) => element("option", { value, selected: value === keyspace }, text);
  const input = element("input", { value: readable(prefix), placeholder: "prefix", ariaLabel: "Prefix", autocapitalize: "off" });
  const submit = event => {
    event.preventDefault();
    go(view, { keyspace: keyspace && choice.value, prefix: rawKey(input.value) });
  };
  const choice = element("select", { ariaLabel: "Keyspace", onchange: submit }, option("kv", "/kv"), option("ring", "ring"));
  return element("form", { className: "tools", onsubmit: submit }, keyspace && choice, input, element("button", {}, action));
}

// Links to each folder above a key or a prefix.
function breadcrumbs(view, keyspace, path) {
  const crumbs = [...path.matchAll(/[^/]*\/|[^/]+/g)].map(({ 0: name, index }) => {
    const prefix = path.slice(0, index + name.length);
    return [" › ", prefix === path ? element("b", {}, readable(name)) : link(readable(name), view, { keyspace, prefix })];
  });
  return element("p", {}, link(keyspace === "ring" ? "ring" : "/kv", view, { keyspace }), crumbs);
}
