// Who the user is, and what that user may do. Views ask this only to hide actions: the node checks each request anyway.

import { requestJson } from "./api.js";
import { parseKey } from "./bytes.js";

/** The last response of /whoami, or null while there has been none. */
export let identity = null;

export async function refreshIdentity() {
  try {
    identity = await requestJson("/whoami");
  } catch {
    // The health poll reports a node that does not respond.
  }
}

export function isRingUsed() {
  return identity?.ring_used ?? false;
}

export function mayRead(keyspace, key) {
  return hasRange(keyspace, "read", (range) => contains(range, key));
}

export function mayWrite(keyspace, key) {
  return hasRange(keyspace, "write", (range) => contains(range, key));
}

/** Returns whether the user may write any key that begins with `prefix`. */
export function mayWriteUnder(keyspace, prefix) {
  return hasRange(keyspace, "write", (range) => contains(range, prefix) || range.start.startsWith(prefix));
}

/** Returns the user's permissions for a keyspace. */
export function permissionsIn(keyspace) {
  return identity?.permissions.filter((permission) => permission.keyspace === keyspace) ?? [];
}

function hasRange(keyspace, wanted, matches) {
  const allows = ({ access, keys }) => (access === wanted || access === "readwrite") && matches(toRange(keys));
  return identity === null || identity.root || permissionsIn(keyspace).some(allows);
}

function contains({ start, end }, key) {
  return start <= key && (end === null || key < end);
}

/** A range excludes its `end`, and has no end if that is null. */
function toRange({ key, prefix, range }) {
  if (range) {
    return { start: parseKey(range.start), end: range.end ? parseKey(range.end) : null };
  }
  const start = parseKey(key ?? prefix);
  // In a byte string, \u0100 sorts after every byte.
  return { start, end: start + (key === undefined ? "\u0100" : "\0") };
}
