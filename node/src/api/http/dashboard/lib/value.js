// Formats and compares the versions of a key. A version has its value in base64, or no value if it is a delete.

import Diff from "../vendor/diff.js";
import { decodeUtf8, printable } from "./bytes.js";
import { element, small } from "./dom.js";

const MAX_BINARY_BYTES = 4096;

/** The time that a diff takes grows with the square of the number of lines. */
const MAX_DIFF_LINES = 2000;
const DIFF_CONTEXT_LINES = 3;

export function formatValue(version) {
  const bytes = atob(version.value ?? "");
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
    indented = JSON.stringify(JSON.parse(text), null, 2);
  } catch {
    return text;
  }
  // Parsing can round large numbers and drop duplicate fields. Use the result only if nothing but whitespace changed.
  return indented.replace(/\s/g, "") === text.replace(/\s/g, "") ? indented : text;
}

export function renderDiff(before, after) {
  if (before.value === after.value) {
    return small("The value is the same.");
  }
  const oldLines = linesOf(before);
  const newLines = linesOf(after);
  if (Math.max(oldLines.length, newLines.length) > MAX_DIFF_LINES) {
    return small("The values are too long to compare here.");
  }
  return element("pre", {}, Diff.diffArrays(oldLines, newLines).map(renderHunk));
}

function linesOf(version) {
  return version.value ? formatValue(version).split("\n") : [];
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
