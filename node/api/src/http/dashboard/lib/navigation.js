// Links and forms that lead from one view to another. The parameters of a view are byte strings.

import { withQuery } from "./api.js";
import { encodeUtf8, printable } from "./bytes.js";
import { element, paragraph } from "./dom.js";
import { isRingUsed } from "./identity.js";

export function viewUrl(view, parameters) {
  return withQuery(`#/${view}`, parameters);
}

export function parseQuery(query) {
  const parameters = {};
  for (const pair of query.split("&")) {
    const [name, value] = pair.split("=").map(percentDecode);
    parameters[name] = value;
  }
  return parameters;
}

function percentDecode(text) {
  return text.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));
}

export function navigate(view, parameters) {
  const target = viewUrl(view, parameters);
  if (location.hash === target) {
    reloadView();
  } else {
    location.hash = target;
  }
}

export function reloadView() {
  dispatchEvent(new HashChangeEvent("hashchange"));
}

export function link(content, view, parameters) {
  return element("a", { href: viewUrl(view, parameters) }, content);
}

export function keyLink(key, keyspace) {
  return link(printable(key), "key", { keyspace, key });
}

/** Links to another node's dashboard. Nodes report their own addresses, so anything but host:port stays plain text. */
export function dashboardLink(address) {
  if (!/^(\[[0-9a-f:.]+\]|[\w.-]+):\d+$/i.test(address)) {
    return address;
  }
  return element("a", { href: `${location.protocol}//${address}/` }, address);
}

/** Returns a form that opens a view for another prefix. With a `keyspace`, the user can choose the ring if it is used. */
export function prefixForm(view, { keyspace, prefix, ...others }, submitText) {
  const input = element("input", {
    value: printable(prefix),
    placeholder: "prefix",
    ariaLabel: "Prefix",
    autocapitalize: "off",
  });
  const select = keyspace === "ring" || (keyspace && isRingUsed()) ? keyspaceSelect(keyspace) : null;
  const submit = element("button", { className: "primary" }, submitText);
  const form = element("form", { className: "tools" }, select, input, submit);
  select?.addEventListener("change", () => form.requestSubmit());
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    navigate(view, { keyspace: select?.value, prefix: encodeUtf8(input.value), ...others });
  });
  return form;
}

function keyspaceSelect(selected) {
  const options = ["kv", "ring"].map((value) =>
    element("option", { value, selected: value === selected }, keyspaceName(value)),
  );
  return element("select", { ariaLabel: "Keyspace" }, options);
}

function keyspaceName(keyspace) {
  return keyspace === "ring" ? "ring" : "/kv";
}

/** Returns links to each directory above a key or a prefix. */
export function breadcrumbs(view, keyspace, path) {
  const crumbs = [link(keyspaceName(keyspace), view, { keyspace })];
  let prefix = "";
  for (const [segment] of path.matchAll(/[^/]*\/|[^/]+/g)) {
    prefix += segment;
    if (prefix === path) {
      crumbs.push(" › ", element("b", {}, printable(segment)));
    } else {
      crumbs.push(" › ", link(printable(segment), view, { keyspace, prefix }));
    }
  }
  return paragraph(crumbs);
}
