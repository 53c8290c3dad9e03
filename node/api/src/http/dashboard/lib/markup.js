// Renders the inline markup in findings and in the manual.
//
// Findings quote names that other nodes chose. So the text never supplies a URL: a link can only lead to one of
// MANUAL_PAGES, inside the dashboard.

import { element } from "./dom.js";
import { link } from "./navigation.js";

/** The link text for each page of the manual that the node serves. See FILES in mod.rs. */
export const MANUAL_PAGES = new Map([
  ["docs/internals/storage.md", "the storage format"],
  ["docs/operations/backup.md", "the guide to backups"],
  ["docs/operations/corruption.md", "the guide to corruption"],
  ["docs/operations/recovery.md", "the recovery guide"],
  ["docs/operations/secret.md", "the guide to securing a cluster"],
  ["docs/reference/backups.md", "the reference on archives"],
]);

/** Matches `code` or the path of a manual page. */
const ADVICE_TOKEN = /(`[^`]+`|\bdocs\/[\w/-]+\.md)/;

/** Turns `backticks` into code, and paths of manual pages into links. */
export function renderAdvice(text) {
  // `split` returns plain text at even indexes, and the matches at odd indexes.
  return text.split(ADVICE_TOKEN).map((part, index) => (index % 2 === 0 ? part : renderToken(part)));
}

function renderToken(token) {
  const text = token.replaceAll("`", "");
  if (MANUAL_PAGES.has(text)) {
    return link(MANUAL_PAGES.get(text), "manual", { page: text });
  }
  return element("code", {}, text);
}

/** Renders the code and bold text in a line of Markdown. Links become plain text, as the node serves few pages. */
export function renderMarkdownLine(markdown) {
  const withoutLinks = markdown.replace(/\[([^\]]+)\]\([^)]+\)/g, "$1");
  const withoutItalics = withoutLinks.replace(/(^|\s)\*(\w[^*`]*)\*/g, "$1$2");
  const parts = withoutItalics.split(/\*\*(.+?)\*\*/);
  return parts.map((part, index) => (index % 2 === 0 ? renderAdvice(part) : element("b", {}, renderAdvice(part))));
}
