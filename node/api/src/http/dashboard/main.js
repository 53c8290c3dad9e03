// Shows the view that the URL names, such as #/key?keyspace=kv&key=config/color.
//
// A view is a function that takes the URL's parameters and an AbortSignal, and returns elements. The signal fires when
// the user leaves the view.

import { setChildren } from "./lib/dom.js";
import { pollHealth } from "./lib/health.js";
import { refreshIdentity } from "./lib/identity.js";
import { parseQuery } from "./lib/navigation.js";
import { changesView } from "./views/changes.js";
import { eventsView } from "./views/events.js";
import { showHealthInHeader, showIdentityInHeader } from "./views/header.js";
import { keyView } from "./views/key.js";
import { keysView } from "./views/keys.js";
import { leasesView } from "./views/leases.js";
import { manualView } from "./views/manual.js";
import { nodeView } from "./views/node.js";
import { overviewView } from "./views/overview.js";
import { ringView } from "./views/ring.js";
import { deletedView, searchView } from "./views/search.js";
import { usageView } from "./views/usage.js";
import { watchView } from "./views/watch.js";

const ROUTES = {
  "#/": { view: overviewView, tab: "#/" },
  "#/node": { view: nodeView, tab: "#/" },
  "#/manual": { view: manualView, tab: "#/" },
  "#/keys": { view: keysView, tab: "#/keys" },
  "#/key": { view: keyView, tab: "#/keys" },
  "#/search": { view: searchView, tab: "#/keys" },
  "#/deleted": { view: deletedView, tab: "#/keys" },
  "#/changes": { view: changesView, tab: "#/changes" },
  "#/watch": { view: watchView, tab: "#/watch" },
  "#/events": { view: eventsView, tab: "#/events" },
  "#/usage": { view: usageView, tab: "#/usage" },
  "#/leases": { view: leasesView, tab: "#/leases" },
  "#/ring": { view: ringView, tab: "#/ring" },
};

let viewController = null;

function showView() {
  const [path, query = ""] = location.hash.split("?");
  const { view, tab } = ROUTES[path] ?? ROUTES["#/"];
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.hash === tab ? "page" : null;
  }
  document.getElementById("stale").hidden = true;
  viewController?.abort();
  viewController = new AbortController();
  setChildren(document.querySelector("main"), view(parseQuery(query), viewController.signal));
}

showHealthInHeader();
pollHealth();
// The views offer only the actions that this user may take.
await refreshIdentity();
showIdentityInHeader();
addEventListener("hashchange", showView);
showView();
