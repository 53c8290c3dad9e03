// Keys and values are arbitrary bytes. The dashboard keeps them in byte strings, which have one character per byte, as
// `atob` returns them. Byte strings sort in the same order as the keys in the store.

const PREVIEW_CHARACTERS = 80;

/** This much base64 decodes to more than PREVIEW_CHARACTERS, even if each character takes four bytes. */
const PREVIEW_BASE64_LENGTH = 440;

export function encodeUtf8(text) {
  return String.fromCharCode(...new TextEncoder().encode(text));
}

/** Returns the text in a byte string, or null if it is not valid UTF-8. */
export function decodeUtf8(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(toUint8Array(bytes));
  } catch {
    return null;
  }
}

/** Converts a key in a JSON response, which is either text or `{base64}`, to a byte string. */
export function parseKey(key) {
  return typeof key === "string" ? encodeUtf8(key) : atob(key.base64);
}

export function toUint8Array(bytes) {
  return Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));
}

export function toHex(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

/** Returns a byte string as text, with escapes such as \xff if it is not valid UTF-8. */
export function printable(bytes) {
  return decodeUtf8(bytes) ?? bytes.replace(/[^ -~]/g, (byte) => `\\x${toHex(byte)}`);
}

/** Returns the first characters of a base64-encoded value. */
export function previewValue(base64) {
  const bytes = atob((base64 ?? "").slice(0, PREVIEW_BASE64_LENGTH));
  const text = new TextDecoder().decode(toUint8Array(bytes));
  return text.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}…` : text;
}
