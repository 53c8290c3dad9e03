// Formats and compares the versions of a key. A version has no value if it is a delete.

import Diff from "../vendor/diff.js";
import { decodeUtf8, printable } from "./bytes.js";
import { element, small } from "./dom.js";

const MAX_BINARY_BYTES = 4096;

/** Deeper JSON is not indented, because the indentation would multiply its size. */
const MAX_JSON_DEPTH = 16;

/** The time that a diff takes grows with the square of the number of lines. */
const MAX_DIFF_LINES = 2000;
const DIFF_CONTEXT_LINES = 3;

export function formatValue(version) {
  const bytes = version.value ?? "";
  const text = decodeUtf8(bytes);
  if (text !== null) {
    return indentJson(text);
  }
  return printable(bytes.slice(0, MAX_BINARY_BYTES)) + (bytes.length > MAX_BINARY_BYTES ? "…" : "");
}

/** Indents single-line JSON, and returns any other text unchanged. */
function indentJson(text) {
  if (text.trim().includes("\n")) {
    return text;
  }
  let indented;
  try {
    const parsed = JSON.parse(text);
    indented = isDeeperThan(MAX_JSON_DEPTH, parsed) ? text : JSON.stringify(parsed, null, 2);
  } catch {
    return text;
  }
  // Parsing can round large numbers and drop duplicate fields. Use the result only if nothing but whitespace changed.
  return indented.replace(/\s/g, "") === text.replace(/\s/g, "") ? indented : text;
}

function isDeeperThan(depth, json) {
  return json instanceof Object && (depth === 0 || Object.values(json).some((item) => isDeeperThan(depth - 1, item)));
}

export function renderDiff(before, after) {
  if (before.value === after.value) {
    return small("The value is the same.");
  }
  // Compare the bytes if formatting would hide a change, as it does with the end of a binary value or spaces in JSON.
  const values = [before, after].map((version) => version.value ?? "");
  const texts = [before, after].map(formatValue);
  const comparesBytes = texts[0] === texts[1] || values.some((bytes) => decodeUtf8(bytes) === null);
  const [oldLines, newLines] = splitLines(comparesBytes ? values : texts);
  if (Math.max(oldLines.length, newLines.length) > MAX_DIFF_LINES) {
    return small("The values differ, but are too long to compare here.");
  }
  const toText = (hunk) => (comparesBytes ? { ...hunk, value: hunk.value.map(printable) } : hunk);
  return element("pre", {}, Diff.diffArrays(oldLines, newLines).map(toText).map(renderHunk));
}

/** A final newline is worth a remark only if it comes or goes. */
function splitLines(texts) {
  const isNewlineChanged = texts.every(Boolean) && texts[0].endsWith("\n") !== texts[1].endsWith("\n");
  return texts.map((text) => {
    if (text.endsWith("\n")) {
      return text.slice(0, -1).split("\n");
    }
    return text ? `${text}${isNewlineChanged ? " (no final newline)" : ""}`.split("\n") : [];
  });
}

function renderHunk({ added, removed, value: lines }) {
  if (added) {
    return renderLines("ins", "+", lines);
  }
  if (removed) {
    return renderLines("del", "-", lines);
  }
  if (lines.length > 2 * DIFF_CONTEXT_LINES + 1) {
    return renderLines("span", " ", [...lines.slice(0, DIFF_CONTEXT_LINES), "…", ...lines.slice(-DIFF_CONTEXT_LINES)]);
  }
  return renderLines("span", " ", lines);
}

function renderLines(tag, sign, lines) {
  return element(tag, {}, lines.map((line) => `${sign} ${line}\n`).join(""));
}
