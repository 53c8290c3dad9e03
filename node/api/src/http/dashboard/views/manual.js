// A manual page that a finding links to. The node serves it, so it matches the release and needs no internet access.
//
// This renders only the Markdown that those pages use: headings, paragraphs, list items, tables and code blocks.

import { request } from "../lib/api.js";
import { element, errorMessage, loadOnce, paragraph, section, small, table } from "../lib/dom.js";
import { MANUAL_PAGES, renderMarkdownLine } from "../lib/markup.js";

const CODE_BLOCK = /^ *```.*\n([^]*?)^ *```$/m;

/** Matches a blank line, or the line break before a list item. */
const BLOCK_BOUNDARY = /\n\s*\n|\n(?= *(?:-|\d+\.) )/;

export function manualView({ page }) {
  if (!MANUAL_PAGES.has(page)) {
    return section("", errorMessage("The dashboard does not include this page of the manual."));
  }
  return section(
    "",
    small(page),
    loadOnce(() => loadPage(page)),
  );
}

async function loadPage(page) {
  const response = await request(`/dashboard/${page}`);
  // `split` returns prose at even indexes, and the contents of code blocks at odd indexes.
  const parts = (await response.text()).split(CODE_BLOCK);
  const blocks = parts.map((part, index) => (index % 2 === 0 ? renderProse(part) : element("pre", {}, part)));
  return element("article", {}, blocks);
}

function renderProse(markdown) {
  const blocks = markdown.split(BLOCK_BOUNDARY).map((block) => block.trim());
  return blocks.filter(Boolean).map(renderBlock);
}

function renderBlock(block) {
  if (block.startsWith("#")) {
    const tag = block.startsWith("##") ? "h3" : "h2";
    return element(tag, {}, renderMarkdownLine(block.replace(/^#+ /, "")));
  }
  if (block.startsWith("|")) {
    const [headings, _separator, ...rows] = block.split("\n").map(renderTableCells);
    return table(headings, rows);
  }
  return paragraph(renderMarkdownLine(block.replace(/^- /, "• ").replace(/\s+/g, " ")));
}

function renderTableCells(line) {
  return line.split("|").slice(1, -1).map(renderMarkdownLine);
}
