// Shows the view that the URL names, such as #/key?keyspace=kv&key=config/color.

// Each view, with the tab to which it belongs.
const VIEWS = {
  "#/": [healthView, "#/"],
  "#/node": [nodeView, "#/"],
  "#/keys": [keysView, "#/keys"],
  "#/key": [keyView, "#/keys"],
  "#/events": [eventsView, "#/events"],
  "#/usage": [usageView, "#/usage"],
  "#/leases": [leasesView, "#/leases"],
  "#/ring": [ringView, "#/ring"],
};

let openView = null;

function showView() {
  const [path, query = ""] = location.hash.split("?");
  const parameters = Object.fromEntries(query.split("&").map(pair => pair.split("=").map(unescaped)));
  const [view, tab] = VIEWS[path] ?? VIEWS["#/"];
  for (const one of document.querySelectorAll("nav a")) one.ariaCurrent = one.hash === tab ? "page" : null;
  openView?.abort();
  openView = new AbortController();
  fill(document.querySelector("main"), view(parameters, openView.signal));
}

addEventListener("hashchange", showView);
showView();
followHealth();
