// Builds elements. Strings always become text nodes, so no name or value can inject markup.
//
// Children may be nested arrays. Falsy children are skipped, so `condition && child` works. A "tone" is one of the CSS
// classes good, warning, critical, note and second.

/** Characters that are invisible or change the direction of text, except for newlines and tabs. */
const DECEPTIVE = /(?![\n\t])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\p{Default_Ignorable_Code_Point}]/gu;

export function element(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  setChildren(created, children);
  return created;
}

export function setChildren(parent, ...children) {
  parent.replaceChildren(...children.flat(Infinity).filter(Boolean).map(escapeDeceptive));
}

function escapeDeceptive(child) {
  const escape = (character) => (character === "\r" ? "\\r" : `\\u{${character.codePointAt(0).toString(16)}}`);
  return typeof child === "string" ? child.replace(DECEPTIVE, escape) : child;
}

/** Replaces the children only if they differ, so that a refresh keeps the focus and the selection. */
export function updateChildren(parent, ...children) {
  const updated = parent.cloneNode();
  setChildren(updated, children);
  if (!updated.isEqualNode(parent)) {
    setChildren(parent, ...updated.childNodes);
  }
}

export function div(className, ...children) {
  return element("div", { className }, children);
}

export function span(className, ...children) {
  return element("span", { className }, children);
}

export function small(...children) {
  return element("small", {}, children);
}

export function paragraph(...children) {
  return element("p", {}, children);
}

export function section(title, ...children) {
  return element("section", {}, title && element("h2", {}, title), children);
}

/** Returns a large value with a label below it. */
export function stat(value, label, tone = "") {
  return div("", element("b", { className: tone }, value), small(label));
}

/** `className` is "primary" for the main action of a view, and "danger" for an action that destroys data. */
export function button(text, onclick, className = "") {
  return element("button", { type: "button", onclick, className }, text);
}

export function meter(value, max) {
  return element("meter", { max: max || 1, value });
}

export function errorMessage(message) {
  return element("p", { className: "critical", role: "alert" }, message);
}

export function table(headings, rows, textIfEmpty) {
  if (rows.length === 0) {
    return small(textIfEmpty);
  }
  const head = tableRow("th", headings);
  const labels = [...head.cells].map((cell) => cell.textContent);
  const body = rows.map((cells) => tableRow("td", cells, labels));
  return div("scroll", element("table", {}, head, body));
}

/** On a phone, a wide table has no row of headings, and each cell shows its label instead. */
function tableRow(cellTag, contents, labels = []) {
  const cells = contents.map((content) => element(cellTag, {}, content));
  for (const [index, cell] of cells.entries()) {
    cell.dataset.label = labels[index] ?? "";
  }
  return element("tr", {}, cells);
}

/** Returns a placeholder that is filled with the result of the async function `load`, or with its error. */
export function loadOnce(load) {
  const parent = div("", small("Loading …"));
  loadInto(parent, load);
  return parent;
}

/** Works like `loadOnce`, but reloads `intervalMs` after each result until the signal fires. */
export function loadEvery(intervalMs, signal, load) {
  const parent = div("", small("Loading …"));
  reloadUntilAborted(parent, intervalMs, signal, load);
  return parent;
}

async function reloadUntilAborted(parent, intervalMs, signal, load) {
  while (!signal.aborted) {
    await loadInto(parent, load);
    await new Promise((resolve) => setTimeout(resolve, intervalMs));
  }
}

async function loadInto(parent, load) {
  try {
    updateChildren(parent, await load());
  } catch (error) {
    updateChildren(parent, errorMessage(error.message));
  }
}
