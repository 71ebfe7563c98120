// The parts that all pages share.
//
// Names, records and messages are hostile. They reach the document only as text nodes, and the
// content security policy forbids every way to parse a string as markup.

import { parameters, request } from "./api.js";

const POLL_MS = 2000;
/** The number of characters or bytes of a value that are shown. */
const VALUE_LEN_MAX = 65536;

/** Builds an element, such as `h("a.muted", {href}, "text")`. Empty children are left out. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes);
  if (children[0]?.constructor === Object) Object.assign(element, children.shift());
  const shown = children.flat(Infinity).filter((child) => child || child === 0);
  element.append(...shown.map((child) => (typeof child === "string" ? visible(child) : child)));
  return element;
}

export const address = (page, query = {}) => `#${page}?${parameters(query)}`;
export const isPosition = (text) => /^\d+:\d+:\d+$/.test(text);
export const link = (text, page, query) => h("a", { href: address(page, query) }, text);

/** Whether the console returns at the same address after a restart, as of the last status. */
let keepsAddress = false;

/** Returns the response, or `{error}`. */
export const api = (path, query, signal) => request(path, query, signal, keepsAddress);

/** The paths of the manual's pages that the console has a copy of. */
let manualPages = [];
/** The words of `pyramid stream ls`, with the program and the flags that reach the system that the console shows. */
let listCommand = ["pyramid", "stream", "ls"];
/** The streams in which a subscription parks, as of the last status. */
let parkingStreams = new Set();

export const status = (signal) => api("status", {}, signal).then((it) => {
  document.getElementById("source").textContent = it.source ?? "";
  listCommand = it.list_command ?? listCommand;
  keepsAddress = it.keeps_address ?? keepsAddress;
  manualPages = it.manual ?? manualPages;
  if (Array.isArray(it.subscriptions)) parkingStreams = new Set(it.subscriptions.flatMap((one) => one.park_to ?? []));
  return it.error ? { ...it, subscriptions: it } : it;
});

export async function pause(ms, signal) {
  do await new Promise((resolve) => setTimeout(resolve, ms));
  while (document.hidden && !signal.aborted);
  signal.throwIfAborted();
}

/** Runs a task, which ends silently when its page is left. */
export const run = (task) => task().catch((error) => {
  if (error.name !== "AbortError") throw error;
});

/** Returns an element that is rendered again and again until the page is left. */
export function live(signal, render) {
  const element = h("div", h("p.muted", "Loading…"));
  run(async () => {
    for (;;) {
      patch(element, h("div", await render()));
      restoreFocus();
      await pause(POLL_MS, signal);
    }
  });
  return element;
}

let focusedLabel = null;
const label = (element) => element.name || element.textContent;

/** Remembers the focused control, because a change of the address builds the page again. */
export function rememberFocus(isSamePage) {
  focusedLabel = isSamePage && document.activeElement.matches("main *") ? label(document.activeElement) : null;
}

export function restoreFocus() {
  if (!focusedLabel || !document.activeElement.matches("main")) return;
  const control = [...document.querySelectorAll("main :is(a, input, button)")].find((it) => label(it) === focusedLabel);
  control?.focus({ preventScroll: true });
  if (control) focusedLabel = null;
}

/** Changes only the nodes that differ, so that the focus, the selection and the scrolling survive. */
export function patch(shown, next) {
  const before = [...shown.childNodes];
  const after = [...next.childNodes];
  before.slice(after.length).forEach((node) => node.remove());
  after.forEach((node, index) => {
    const old = before[index];
    // A button that stays must act on the record that is shown now.
    if (old && node.onclick) old.onclick = node.onclick;
    if (!old) shown.append(node);
    else if (node.hasChildNodes() && old.cloneNode().isEqualNode(node.cloneNode())) patch(old, node);
    else if (!old.isEqualNode(node)) old.replaceWith(node);
  });
}

export const number = (value) => (value == null ? "unknown" : value.toLocaleString("en-US"));
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const rate = (value) => (value == null ? "…" : `${number(+value.toFixed(value < 10 ? 1 : 0))}/s`);
export const ratio = (value) => (value == null ? "–" : `${value.toFixed(1)}×`);
export const ago = (ms) => (ms ? `${duration((Date.now() - ms) / 1000)} ago` : "never");
/** Times are in UTC, as in the CLI and the logs. */
export const time = (ms, hasMillis) => `${new Date(ms).toISOString().slice(0, hasMillis ? 23 : 19).replace("T", " ")} UTC`;

/** Returns a function that takes each new offset of a key, and returns its records per second. */
export function rateMeter(windowMs) {
  const histories = new Map();
  return (key, offset) => {
    const ms = performance.now();
    const samples = (histories.get(`${key}`) ?? []).filter((it) => ms - it.ms <= windowMs && it.offset <= offset);
    histories.set(`${key}`, [...samples, { ms, offset }]);
    return samples[0] && (1000 * (offset - samples[0].offset)) / (ms - samples[0].ms);
  };
}

export function bytes(value) {
  const power = Math.min(5, Math.floor(Math.log2(value || 1) / 10));
  return `${(value / 1024 ** power).toFixed(power && 1)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

export function duration(seconds) {
  if (seconds == null) return "unknown";
  const [unit, length] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, it]) => seconds >= 2 * it) ?? ["s", 1];
  return `${Math.max(0, Math.floor(seconds / length))} ${unit}`;
}

export function tone(state) {
  if (/^(HALTED|NOT_READY|fenced|leaderless)/.test(state)) return "bad";
  if (/^(CAUGHT_UP|DELIVERING|WAITING|PUSHING|leader|follower)/.test(state)) return "good";
  return /^(STANDBY|ASKING)/.test(state) ? "plain" : "warn";
}

const STATE_NAMES = { WAITING: "caught up", PUSHING: "delivering" };
export const badge = (state) =>
  h(`span.badge.${tone(state)}`, STATE_NAMES[state] ?? state.toLowerCase().replace("halted_", "halted: ").replaceAll("_", " "));
export const tile = (label, value, note, kind = "div.card") => h(kind, h("small", label), h("strong", value), h("small", note));

/** Links to a page of the manual, such as `docs/guides/outbox.md#monitor-it`, if the console has it. */
export function manualLink(text, target) {
  const [page, section] = target.split("#");
  return manualPages.includes(page) && link(text, "manual", { page, section });
}

/** Shows a message that was written for a terminal, with its code and its pages of the manual. */
export const prose = (text) => text.split(/(`[^`]+`|\bdocs\/[\w/-]+\.md(?:#[\w-]+)?)/).map((part, index) => {
  if (index % 2 === 0) return part;
  if (part.startsWith("`")) return h("code.inline", part.slice(1, -1));
  return manualLink(part, part) || [h("code.inline", part), " in Pyramid's repository"];
});

export const unavailable = (what, { error, is_missing_role: isMissingRole }) => h(isMissingRole ? "section.card.warn" : "section.card.bad", h("h2", `${what} cannot be shown`), h("p", prose(error)));

/** A heading that starts with `>`, or is `{number: element}`, has numbers. */
export function table(headings, rows) {
  const isNumber = headings.map((it) => Boolean(it.number ?? it.startsWith?.(">")));
  const cell = (tag) => (content, index) => h(isNumber[index] ? `${tag}.number` : tag, content);
  const labels = headings.map((it) => it.number ?? it.replace?.(">", "") ?? it);
  const body = h("tbody", rows.map((row) => h("tr", row.map(cell("td")))));
  return h("div.scroll", h("table", h("thead", h("tr", labels.map(cell("th")))), body));
}

const copyButton = (label, text) => h("button", {
  onclick: async ({ target }) => {
    await navigator.clipboard.writeText(text());
    target.textContent = "Copied";
    setTimeout(() => (target.textContent = label), POLL_MS);
  },
}, label);

/** Quotes a word for sh and for fish, which treats a backslash in single quotes as an escape. */
const quote = (word) => (/^[\w./:@+,=-]+$/.test(word) ? word : `'${word.replace(/['\\]/g, "'\\$&'")}'`);

/** Shows a command whose words are quoted already, and a button that copies it. */
function commandLine(words) {
  return h("div.command", h("pre", words.map((it, index) => [index > 0 && " ", h("span", it)])), copyButton("Copy", () => words.join(" ")));
}

/** Shows a `pyramid` command that fills an empty page. The commands for a problem come from the server. */
export function command(name, values) {
  const [program, , , ...flags] = listCommand;
  const operands = values.map(quote);
  return commandLine([program, name, ...(values.some((it) => it.startsWith("-")) ? [...flags, "--", ...operands] : [...operands, ...flags])]);
}

/** Shows the texts and the commands of a problem. `record` is the record that it is about, if that was fetched. */
export function explanation(problem, record) {
  const [name, position] = problem.record ?? [];
  return [
    [...problem.causes, problem.advice].filter(Boolean).map((it) => h("p", prose(it))),
    name != null && h("p", link(`Show record ${position.split(":").at(-1)} of ${name}`, "stream", { name, record: position })),
    record,
    problem.commands.map(commandLine),
  ];
}

export const cardOf = (problem) => (problem?.severity === "error" ? "section.card.bad" : problem ? "section.card.warn" : "section.card");
/** Shows a problem, whose title follows `subject`. */
export const problemCard = (problem, subject) => h(cardOf(problem), h("h2", subject && [subject, " "], prose(problem.title)), explanation(problem));

const escaped = (text) => text.replace(/[^]/g, (it) => `\\u${it.charCodeAt(0).toString(16).padStart(4, "0")}`);
/** Makes characters visible that would reorder the text around them. */
const visible = (text) => text.replace(/[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g, escaped);

const hex = (bytes) => Array.from(bytes, (it) => it.toString(16).padStart(2, "0")).join(" ");
const bytesOf = ({ value, value_base64 }) =>
  value == null ? Uint8Array.from(atob(value_base64), (it) => it.charCodeAt(0)) : new TextEncoder().encode(value);

/** Matches the characters that a reader cannot see or cannot tell from a space. Emoji contain U+200D. */
const INVISIBLE = /(?![ \u200d])[\p{C}\p{Z}]/gu;

/** Decodes the escapes that JSON does not need, such as `\u00fc`, unless the result would be invisible. */
const unescaped = (json) => json.replace(/(?:\\u[\da-fA-F]{4})+|\\./g, (escapes) =>
  JSON.stringify(JSON.parse(`"${escapes}"`)).slice(1, -1).replace(INVISIBLE, escaped));

/** Returns the start of a text value. `search.rs` must find whatever this returns. */
const readable = (value, length) => (value.includes("\\") && isJson(value) ? unescaped(value) : value).slice(0, length);

/** Returns the start of a value or a header. */
const start = (it, length) => it.value?.slice(0, length) ?? `hex ${hex(bytesOf(it).subarray(0, length / 3))}`;
export const preview = (record, length) =>
  record.protobuf?.slice(0, length) ?? (record.value == null ? start(record, length) : readable(record.value, length));

/** Returns a record's key as plain text, or percent-encoded if a copy of that text could name another key. */
export const keyText = ({ key, key_encoded }) =>
  key_encoded ?? (key?.match(INVISIBLE) ? key.replaceAll("%", "%25").replace(INVISIBLE, encodeURIComponent) : key);

function hexDump(data) {
  const line = (_, index) => {
    const part = data.subarray(16 * index, 16 * index + 16);
    return `${(16 * index).toString(16).padStart(6, "0")}  ${hex(part).padEnd(47)}  ${String.fromCharCode(...part).replace(/[^ -~]/g, ".")}`;
  };
  return Array.from({ length: Math.ceil(data.length / 16) }, line).join("\n");
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Indents JSON without converting it, because that would round large numbers. */
function indent(text) {
  if (!isJson(text)) return text;
  let depth = 0;
  const newline = (change) => `\n${"  ".repeat(Math.min((depth += change), 40))}`;
  const layout = { "{": 1, "[": 1, ",": 0 };
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token in layout) return token + newline(layout[token]);
    return token === "}" || token === "]" ? newline(-1) + token : token === ":" ? ": " : token.trim();
  });
}

/** Saves the exact bytes of a value. Their type keeps the browser from ever rendering them. */
function download(record) {
  const href = URL.createObjectURL(new Blob([bytesOf(record)], { type: "application/octet-stream" }));
  const extension = record.value == null ? "bin" : isJson(record.value) ? "json" : "txt";
  h("a", { href, download: `record-${record.offset}.${extension}` }).click();
  URL.revokeObjectURL(href);
}

/**
 * Shows the key, the headers and the value of a record, and buttons that copy or save all of it. Any
 * appender can set `parked-` headers, so they link to the original only in a parking stream.
 */
export function recordBody(record, stream) {
  if (record.erased) return [h("p.muted", "The value, key and headers of this record were erased.")];
  const key = keyText(record);
  const whole = record.value ?? bytesOf(record);
  const shown = record.value == null ? hexDump(whole.subarray(0, VALUE_LEN_MAX)) : indent(readable(whole, VALUE_LEN_MAX));
  const isCut = (record.value == null ? whole : readable(whole, VALUE_LEN_MAX + 1)).length > VALUE_LEN_MAX;
  const { protobuf: fields, ...stored } = record;
  const source = parkingStreams.has(stream) && record.headers.findLast((it) => it.name === "parked-stream")?.value;
  const header = (it) => h("p", h("code.muted", `${it.name}: `), h("code", source && it.name === "parked-position" && isPosition(it.value)
    ? link(it.value, "stream", { name: source, record: it.value })
    : start(it, 3 * VALUE_LEN_MAX)));
  return [
    key && h("p", h("span.muted", "Key "), h("code.key", key), key !== record.key && h("span.muted", " (percent-encoded)")),
    record.headers.map(header),
    fields && [h("p.muted", "As Protobuf, by field number. Without the schema, the types are guesses."), h("pre", { tabIndex: 0 }, fields)],
    whole.length ? h("pre", { tabIndex: 0 }, shown) : h("p.muted", "The value is empty."),
    isCut && h("p.muted", "Only the first 64 KiB are shown. A copy or a download has the whole value."),
    h("div.row",
      copyButton(record.value == null ? "Copy value as Base64" : "Copy value", () => record.value ?? record.value_base64),
      key && copyButton("Copy key", () => key),
      copyButton("Copy record as JSON", () => JSON.stringify(stored)),
      h("button", { onclick: () => download(record) }, "Download value")),
  ];
}
