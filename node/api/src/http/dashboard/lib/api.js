// Calls the HTTP API of the node that served the page.

import { parseJson, toHex } from "./bytes.js";

const DEFAULT_TIMEOUT_MS = 8000;

/** The cluster that the page shows. Each request names it, so that a new owner of the address refuses the request. */
let clusterId = null;

/** An error response, as opposed to a network error or a timeout. */
export class ApiError extends Error {
  constructor(status, { message }) {
    super(message);
    this.status = status;
  }
}

/** Sends a request with the options of `fetch`. A `signal` replaces the default timeout. Throws unless it succeeds. */
export async function request(path, options) {
  if (/^[^?]*%0[AD]/i.test(path)) {
    // If a proxy decodes paths, a line break could end the request before its headers. The node then refuses this trial.
    await request(`/${path.split("/")[1]}/%250A`).catch((error) => {
      if (error.status !== 403 && error.status !== 404) {
        throw error;
      }
    });
  }
  // The dashboard matters most during an outage, so it reads the node's own copy, and says if that may be stale.
  if (!options?.method && /^\/(kv|history|versions|watch)\b/.test(path)) {
    path += `${path.includes("?") ? "&" : "?"}consistency=local`;
  }
  // With this header, the node notices if a proxy has turned the path into that of another key, or dropped the query.
  const headers = { ...options?.headers, "Muster-Path": path };
  if (clusterId) {
    headers["Muster-Cluster"] = clusterId;
  }
  const signal = AbortSignal.timeout(DEFAULT_TIMEOUT_MS);
  // A relative URL would inherit any password in the page's URL, and `fetch` rejects URLs with credentials.
  const response = await fetch(location.origin + path, { signal, ...options, headers });
  clusterId ??= response.headers.get("Muster-Cluster");
  if (response.headers.has("Muster-Staleness-Ms")) {
    document.getElementById("stale").hidden = response.headers.has("Muster-Leader");
  }
  if (!response.ok) {
    // The errors of a proxy, such as `muster dashboard`, are not JSON.
    const isJson = response.headers.get("Content-Type")?.includes("json");
    throw new ApiError(response.status, isJson ? (await response.json()).error : { message: await response.text() });
  }
  return response;
}

export async function requestJson(path, options) {
  const response = await request(path, options);
  return parseJson(await response.text());
}

/** Appends a query to a path. Parameters are byte strings, numbers or `true`. Falsy parameters are left out. */
export function withQuery(path, parameters = {}) {
  const pairs = [];
  for (const [name, value] of Object.entries(parameters)) {
    if (value) {
      pairs.push(`${name}=${percentEncode(String(value)).replaceAll("%2f", "/")}`);
    }
  }
  return pairs.length > 0 ? `${path}?${pairs.join("&")}` : path;
}

export function percentEncode(bytes) {
  return bytes.replace(/[^\w.~-]/g, (byte) => `%${toHex(byte)}`);
}
