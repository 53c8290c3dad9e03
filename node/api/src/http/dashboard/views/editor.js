// Shows one version of a key, with buttons to edit and delete the key if the user may write it.

import { percentEncode, request, withQuery } from "../lib/api.js";
import { decodeUtf8, encodeUtf8, printable, toUint8Array } from "../lib/bytes.js";
import { button, div, element, errorMessage, setChildren, small } from "../lib/dom.js";
import { formatDuration, formatSize } from "../lib/format.js";
import { mayWrite } from "../lib/identity.js";
import { navigate, reloadView } from "../lib/navigation.js";
import { formatValue } from "../lib/value.js";

/**
 * `target` is `{keyspace, key, exists, headers, expiry}`. `headers` are sent with every write, and `expiry()` returns the
 * parameters with which a write keeps the key's lease or TTL. `version` is a history event or a ring sibling, or
 * undefined if the key has neither. In the ring, `target.otherSiblings` has the remaining concurrent values.
 * `target.isKept` says whether a rule keeps the messages of its writes.
 */
export function keyEditor(target, version) {
  const hasValue = typeof version?.value === "string";
  const content = div("");
  const errorArea = div("");
  const edit = () => showEditForm(target, version, content, errorArea);
  const editButton = button(hasValue ? "Edit" : "Create", edit, "primary");
  const deleteButton = target.exists && button("Delete", () => confirmAndDelete(target, errorArea), "danger");
  const tools = mayWrite(target.keyspace, target.key) && div("tools", editButton, deleteButton);
  setChildren(content, hasValue && element("pre", {}, formatValue(version)), tools);
  return [small(hasValue ? describeVersion(target, version) : "This key does not exist."), content, errorArea];
}

/** Returns a button that brings back the last version of a deleted key. */
export function restoreButton(target, version) {
  const errorArea = div("");
  const restore = button("Restore", () => saveValue(target, version, toUint8Array(version.value), errorArea));
  const note = version.lease && small("The key had a lease or a TTL. It comes back without one.");
  return [div("tools", restore, note), errorArea];
}

function describeVersion({ key, otherSiblings = [] }, version) {
  const bytes = version.value;
  // Count what /usage counts, so that the key has the same size here as in the listings.
  const size = otherSiblings.reduce((sum, other) => sum + (other.value ?? "").length, key.length + bytes.length);
  const details = [`${formatSize(size)} of name and ${otherSiblings.length > 0 ? "values" : "value"}`];
  if (decodeUtf8(bytes) === null) {
    details.push("binary");
  }
  if (version.content_type) {
    details.push(version.content_type);
  }
  if (version.lease) {
    details.push(`lease ${version.lease}`);
  } else if (version.ttl_ms) {
    details.push(`TTL ${formatDuration(version.ttl_ms)}`);
  }
  return details.join(", ");
}

function showEditForm(target, version, content, errorArea) {
  const bytes = version?.value ?? "";
  const text = decodeUtf8(bytes);
  // A textarea would alter binary data and carriage returns, so such values can only be saved unchanged.
  const readOnly = text === null || text.includes("\r");
  const input = element("textarea", {
    value: text ?? formatValue(version),
    rows: 14,
    readOnly,
    ariaLabel: "Value",
    spellcheck: false,
  });

  const label = "Why? The history will show this";
  const reason = target.isKept && element("input", { placeholder: label, ariaLabel: label, maxLength: 200 });

  const save = () => {
    const problem = !readOnly && shouldBeJson(target.key, version, text) && jsonError(input.value);
    if (!problem || confirm(`This is not valid JSON: ${problem}\n\nSave it anyway?`)) {
      const body = readOnly ? toUint8Array(bytes) : new TextEncoder().encode(input.value);
      saveValue(target, version, body, errorArea, reason && encodeUtf8(reason.value));
    }
  };
  // The ring has no history, so the concurrent values that a write replaces are lost.
  const saveButton = button("Save", save, target.otherSiblings?.length > 0 ? "danger" : "primary");
  setChildren(content, input, div("tools", reason, saveButton, button("Cancel", reloadView)));
  input.focus();
}

/** Most writers set no content type, so the key's name and its old value count too. */
function shouldBeJson(key, version, oldText) {
  return /json/i.test(version?.content_type) || key.endsWith(".json") || (/^\s*[[{]/.test(oldText) && !jsonError(oldText));
}

function jsonError(text) {
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

function saveValue(target, version, body, errorArea, message) {
  const headers = { ...target.headers };
  if (version?.content_type) {
    headers["Content-Type"] = version.content_type;
  }
  writeKey(target, { method: "PUT", headers, body }, errorArea, { ...target.expiry(), message });
}

function confirmAndDelete(target, errorArea) {
  const warning = target.keyspace === "ring" ? " The ring has no history, so this cannot be undone." : "";
  if (confirm(`Delete the key "${printable(target.key)}"?${warning}`)) {
    writeKey(target, { method: "DELETE", headers: target.headers }, errorArea);
  }
}

async function writeKey({ keyspace, key }, options, errorArea, query) {
  const base = keyspace === "ring" ? "/d/" : "/kv/";
  try {
    await request(withQuery(base + percentEncode(key), query), options);
    // The user may have moved on to another view during a slow write.
    if (errorArea.isConnected) {
      navigate("key", { keyspace, key });
    }
  } catch (error) {
    const message = error.status === 412 ? "Another client has changed this key. Reload the page." : error.message;
    setChildren(errorArea, errorMessage(message));
  }
}
