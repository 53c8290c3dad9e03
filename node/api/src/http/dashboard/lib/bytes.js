// Keys and values are arbitrary bytes. The dashboard keeps them in byte strings, which have one character per byte, as
// `atob` returns them. Byte strings sort in the same order as the keys in the store.

const PREVIEW_CHARACTERS = 80;

/** These bytes have more than PREVIEW_CHARACTERS, even if each character takes four. */
const PREVIEW_BYTES = 330;

export function encodeUtf8(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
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

/** Parses a JSON response. Each version of a key that has `text` or `base64` gets that as the byte string `value`. */
export function parseJson(json) {
  return JSON.parse(json, (_, it) => {
    const isVersion = it?.modify_revision !== undefined || it?.content_type !== undefined;
    if (isVersion && (it.text ?? it.base64) !== undefined) {
      it.value = it.text === undefined ? atob(it.base64) : encodeUtf8(it.text);
    }
    return it;
  });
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

/** Returns the first characters of a value. */
export function previewValue(value) {
  const bytes = (value ?? "").slice(0, PREVIEW_BYTES);
  const text = new TextDecoder().decode(toUint8Array(bytes));
  return text.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}…` : text;
}
