// Shows a page of the manual. It knows only the Markdown that those pages use, and no HTML.

import { api, h, manualLink, run, status, table, unavailable } from "./view.js";

/** Shows a link. A target that the console has no copy of is named instead. */
function reference(text, target, page) {
  if (/^https?:/.test(target)) return h("a", { href: target, target: "_blank" }, text);
  const { pathname, hash } = new URL(target, `file:///${page}`);
  const path = pathname.slice(1) + hash;
  return manualLink(text, path) || [text, h("small.muted", ` (${path})`)];
}

function inline(text, page) {
  return text.split(/(`[^`]+`|\*\*.+?\*\*|\*\w[^*]*\*|!?\[[^\]]+\]\([^)]+\))/).map((part, index) => {
    if (index % 2 === 0) return part;
    if (part.startsWith("`")) return h("code.inline", part.slice(1, -1));
    if (part.startsWith("**")) return h("strong", inline(part.slice(2, -2), page));
    if (part.startsWith("*")) return h("em", inline(part.slice(1, -1), page));
    const [, label, target] = /\[(.+)\]\((.+)\)/.exec(part);
    return reference(inline(label, page), target, page);
  });
}

function heading(text, page) {
  const [, marks, title] = /^(#+) (.*)/.exec(text);
  const element = h(marks.length > 2 ? "h3" : "h2", inline(title, page));
  element.dataset.section = element.textContent.toLowerCase().replace(/[^\w -]/g, "").replaceAll(" ", "-");
  return element;
}

function grid(text, page) {
  const cells = (line) => line.split(/(?<!\\)\|/).slice(1, -1).map((it) => h("span", inline(it.trim().replaceAll("\\|", "|"), page)));
  const [headings, , ...rows] = text.trim().split("\n").map(cells);
  return table(headings, rows);
}

function listItem(text, page) {
  const [marker] = /^\S+ /.exec(text);
  const content = text.slice(marker.length).replace(new RegExp(`^ {1,${marker.length}}`, "gm"), "");
  return h("div.item", h("p", marker === "- " ? "•" : marker), h("div", blocks(content, page)));
}

/** How each kind of block starts and ends, and how it is shown. The first kind that matches is used. */
const BLOCKS = [
  [/^\s*\n|^<!--.*?-->/s, () => null],
  [/^```.*?\n```/s, (text) => h("pre", { tabIndex: 0 }, text.split("\n").slice(1, -1).join("\n"))],
  [/^#+ .*/, heading],
  [/^(?:\|.*\n?)+/, grid],
  [/^(?:>.*\n?)+/, (text, page) => h("blockquote", blocks(text.replace(/^> ?(?:\[!\w+\])?/gm, ""), page))],
  [/^(?:-|\d+\.) .*(?:\n+ .*)*/, listItem],
  [/^[^\n]+(?:\n(?!```|- |\d+\. )[^\n]+)*/, (text, page) => h("p", inline(text.replaceAll("\n", " "), page))],
];

function blocks(markdown, page) {
  const shown = [];
  for (let rest = markdown; rest; ) {
    const [pattern, show] = BLOCKS.find(([it]) => it.test(rest));
    const [text] = pattern.exec(rest);
    shown.push(show(text, page));
    rest = rest.slice(text.length);
  }
  return shown;
}

export function manualPage({ page, section }, signal) {
  const element = h("div", h("p.muted", "Loading…"));
  run(async () => {
    // The status lists the pages that can be linked.
    const [{ markdown, error }] = await Promise.all([api("manual", { page }, signal), status(signal)]);
    element.replaceChildren(error ? unavailable("The page", { error }) : h("section.card.manual", h("p.muted", page), blocks(markdown, page)));
    [...element.querySelectorAll("[data-section]")].find((it) => it.dataset.section === section)?.scrollIntoView();
  });
  return [h("h1", "Manual"), element];
}
