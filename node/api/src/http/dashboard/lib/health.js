// Polls /cluster/health once for all views, and answers questions about its response.

import { requestJson } from "./api.js";
import { div, updateChildren } from "./dom.js";

const POLL_INTERVAL_MS = 1500;
const TIMEOUT_MS = 5000;

const polls = new EventTarget();

/** The last successful response, with the time it arrived in `receivedAt`. */
let latestHealth = null;

export async function pollHealth() {
  let failure = null;
  try {
    const health = await requestJson("/cluster/health", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    latestHealth = { ...health, receivedAt: new Date() };
  } catch (error) {
    failure = error;
  }
  polls.dispatchEvent(new CustomEvent("poll", { detail: failure }));
  setTimeout(pollHealth, POLL_INTERVAL_MS);
}

/** Calls `listener(health, error)` after each poll. If the poll failed, `health` is an earlier response or null. */
export function onHealth(listener, signal) {
  polls.addEventListener("poll", (event) => listener(latestHealth, event.detail), { signal });
}

/** Returns an element that shows `render(health)` and stays up to date until the signal fires. */
export function withHealth(signal, render) {
  const parent = div("", latestHealth && render(latestHealth));
  onHealth((health, error) => {
    if (!error) {
      updateChildren(parent, render(health));
    }
  }, signal);
  return parent;
}

export function memberOf(health, id) {
  return health.members.find((member) => member.id === id);
}

export function nameOf(health, id) {
  return memberOf(health, id)?.name || id.slice(0, 8);
}

/** Returns the status that a node reported, or undefined if it did not respond. */
export function statusOf(health, id) {
  return health.statuses.find((status) => status.id === id);
}

/** Returns whether a node is known to be down. A node that has not responded may only be slow. */
export function isDown(health, id) {
  return health.summary.down.includes(id);
}

/** Returns the faults that any node has observed in the given node. */
export function faultsOf(health, id) {
  const faults = [];
  for (const status of health.statuses) {
    const observed = status.health?.find((member) => member.id === id);
    faults.push(...(observed?.faults ?? []));
  }
  return faults;
}
