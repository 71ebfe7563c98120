// The records on the page of a stream: the search form, one page of results, or the live tail.
//
// The query has the fields of the form (`start`, `key`, `header`, `text` and `follow`), the offset `at`
// which paging has reached, and the open `record`. A new search keeps only the fields of the form.
//
// The list follows the state that the page shows above it, so the two never contradict each other.

import {
  address, api, command, count, h, isPosition, keyText, link, number, patch, pause, preview, prose, recordBody,
  restoreFocus, run, time,
} from "./view.js";

/** The number of records on a page, and the most that are kept while following. */
const PAGE_LEN = 50;
const FOLLOW_MS = 500;
const RETRY_MS = 2000;
const UNIT_MS = { s: 1e3, m: 6e4, h: 36e5, d: 864e5, w: 6048e5 };
/** The Writer refuses an earlier time, and no record is older. */
const EARLIEST_MS = Date.UTC(2001, 0);
const START_HELP = "Start at an offset, a position, an age such as 15m, or a time such as 2026-11-24 18:30 UTC.";

const filterOf = ({ key, header, text }) => ({ key, header, text });
const hasFilter = (query) => Object.values(filterOf(query)).some((it) => it?.trim());
/** Returns the part of a position that changes when the stream is recreated or recovered. */
const historyOf = (info) => `${info.stream_id}:${info.epoch}:`;

/** Parses a date, with an optional time and zone. Without a zone it is UTC, like the times that are shown. */
function parseTime(text) {
  const [, date, clock = "00:00", zone = "Z"] = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:[\d:.]+))? ?(?:UTC|(Z|[+-]\d\d:\d\d))?$/.exec(text) ?? [];
  // Browsers take 31 February for a day in March.
  const isDate = date && new Date(date).toJSON()?.startsWith(date);
  return isDate ? Date.parse(`${date}T${clock}${zone}`) : Number.NaN;
}

/** Parses an age such as `1h30m`, and returns the time that long ago. */
function parseAge(text) {
  if (!/^(?:\d+ ?[smhdw] ?)+$/.test(text)) return null;
  return [...text.matchAll(/(\d+) ?(\D)/g)].reduce((ms, [, amount, unit]) => ms - amount * UNIT_MS[unit], Date.now());
}

/** Returns where the records start, or null for invalid text. Without a start, a search covers the whole stream. */
function startOf(query) {
  const isFiltered = hasFilter(query);
  if (query.follow) return { last: isFiltered ? 0 : PAGE_LEN };
  const text = (query.at ?? (isFiltered ? null : query.record) ?? query.start ?? "").trim();
  if (!text) return isFiltered ? {} : { last: PAGE_LEN };
  if (isPosition(text)) return { from: text };
  if (/^(?:\d{1,19}|\d{1,3}(?:,\d{3}){1,5})$/.test(text)) return { offset: text.replaceAll(",", "") };
  const ms = parseAge(text) ?? parseTime(text);
  return Number.isNaN(ms) ? null : { time_ms: Math.max(EARLIEST_MS, ms) };
}

/** Shows a record as one line that opens. The address names the record while it is open. */
function recordRow(view, record, open = false) {
  const { name } = view.query;
  const key = keyText(record);
  const position = historyOf(view.info) + record.offset;
  const element = h("details", { open }, h("summary", h("span", record.offset), h("time.muted", time(record.time_ms, true)),
    key && h("span.key", key), record.erased ? h("span", h("span.badge", "erased")) : h("span", preview(record, 200))));
  const addBody = () => element.append(h("div", recordBody(record, name), h("p.row",
    link("Link to this record", "stream", { name, record: position }), key && link("All records with this key", "stream", { name, key }))));
  if (open) addBody();
  element.dataset.position = position;
  let wasOpen = open;
  element.ontoggle = () => {
    if (element.open === wasOpen || !element.isConnected) return;
    wasOpen = element.open;
    if (element.childElementCount === 1) addBody();
    const shown = element.open ? element : view.rows.querySelector("details[open]");
    history.replaceState(null, "", address("stream", view.queryWith(shown?.dataset.position)));
  };
  return element;
}

/** Returns a page of records or a refusal. It retries other errors, and passes records that are gone. */
async function readPage(view, start, limit, onRetry, signal) {
  for (let from = start; ; ) {
    const page = await api("records", { stream: view.query.name, ...filterOf(view.query), limit, ...from }, signal);
    if (page.resume_offset != null) {
      view.notify(page.refused, prose(`Some records cannot be shown: ${page.error}`));
      from = { offset: page.resume_offset };
    } else if (page.refused || page.next?.startsWith(historyOf(view.info))) {
      return page;
    } else if (page.error) {
      onRetry(h("span", "Retrying: ", prose(page.error)));
      await pause(RETRY_MS, signal);
    } else {
      // The stream was recreated. The list starts again when the rest of the page has noticed that.
      await view.nextInfo(signal);
    }
  }
}

function showRefusal(view, text) {
  view.state.replaceChildren(h("div.row", h("span", prose(text)), link("Show the newest records", "stream", { name: view.query.name })));
}

/** Explains a list without records. */
function emptyHint(name, first, end) {
  if (end === 0) return [h("p", "The stream has no records yet. Append one:"), command("stream append", [name, "hello"])];
  return h("p", first === end ? "All records of the stream have been trimmed." : "No record has been appended after this start yet.");
}

/** Shows what a finished read has covered, and the links to other pages. */
function showResult(view, { first, searched, page, isCancelled }) {
  const { query, info, rows } = view;
  const { name } = query;
  const filter = filterOf(query);
  const isFiltered = hasFilter(query);
  const oldest = Math.max(page.first_offset, info.first_offset);
  const end = Math.max(page.end_offset, info.next_offset);
  const hasLater = page.next_offset < end;
  const shown = rows.childElementCount;
  const go = (label, at) => link(label, "stream", { name, ...filter, start: isFiltered ? query.start : null, at });
  if (shown > 0 && Number(rows.firstChild.dataset.position.split(":")[2]) < oldest) {
    view.notify("TRIMMED", `The records before offset ${oldest} have been trimmed since they were read.`);
  }
  const content = isFiltered
    ? [h("span.muted", isCancelled && "Cancelled. ", `${number(shown)} found in ${count(searched, "record")}`, first > oldest && `, from offset ${first}`),
      hasLater && go("Continue", page.next_offset),
      first > oldest && link("Search the whole stream", "stream", { name, ...filter }),
      link("Clear filter", "stream", { name })]
    : [h("span.muted", isCancelled && "Cancelled. ", count(shown, "record")),
      first > oldest && [go("Oldest", oldest), go("Earlier", Math.max(oldest, first - PAGE_LEN))],
      hasLater && [go("Later", page.next_offset), link("Newest", "stream", { name })]];
  patch(view.state, h("div", h("div.row", content), !isFiltered && !shown && !hasLater && emptyHint(name, oldest, end)));
  restoreFocus();
}

/** Fills one page, with as many requests as a search needs. A page that has room gets new records too. */
async function browse(view, signal) {
  const { query, rows, state } = view;
  let start = startOf(query);
  if (!start) return showRefusal(view, START_HELP);
  const cancelled = new AbortController();
  const progress = h("progress");
  const note = h("span.muted", "Reading…");
  const busy = h("div.row", progress, note, h("button", { onclick: () => cancelled.abort() }, "Cancel"));
  const showBusy = (text) => {
    note.replaceChildren(text);
    if (!busy.isConnected) state.replaceChildren(busy);
  };
  showBusy("Reading…");
  const result = { first: null, searched: 0, page: null, isCancelled: false };
  const wantsMore = ({ page, isCancelled }) =>
    !isCancelled && rows.childElementCount < PAGE_LEN && page.next_offset < Math.max(page.end_offset, view.info.next_offset);
  // The same search finds the record again, but the newest records and an age move on.
  const isRepeatable = hasFilter(query) && !query.start;
  view.queryWith = (record) => ({ ...query, record, at: isRepeatable || !(record || query.record) ? query.at : result.first });
  for (;;) {
    const page = await readPage(view, start, PAGE_LEN - rows.childElementCount, showBusy, AbortSignal.any([signal, cancelled.signal])).catch((error) => {
      if (signal.aborted || !cancelled.signal.aborted) throw error;
    });
    if (page?.refused) {
      const isFuture = page.refused === "INVALID" && start.time_ms > Date.now();
      showRefusal(view, isFuture ? `${time(start.time_ms)} is in the future. A time without a zone is in UTC.` : page.error);
      if (page.refused !== "AHEAD_OF_STREAM") return;
      const end = view.info.next_offset;
      while (view.info.next_offset === end) await view.nextInfo(signal);
      continue;
    }
    if (page) {
      if (result.searched === 0) result.first = page.start_offset;
      result.searched += page.next_offset - page.start_offset;
      result.page = page;
      // An empty stream shows its newest records once it has some.
      if (result.searched > 0 || !start.last) start = { from: page.next };
      const added = page.records.map((it) => recordRow(view, it, `${it.offset}` === query.record?.split(":").at(-1)));
      rows.append(...added);
      added.find((it) => it.open)?.scrollIntoView({ block: "nearest" });
    } else if (result.page) {
      result.isCancelled = true;
    } else {
      return state.replaceChildren(h("div.row", "Cancelled."));
    }
    if (wantsMore(result)) {
      const total = result.searched + page.end_offset - page.next_offset;
      Object.assign(progress, { value: result.searched, max: total || 1 });
      showBusy(`Searched ${number(result.searched)} of ${number(total)} records`);
    }
    while (!wantsMore(result)) {
      showResult(view, result);
      await view.nextInfo(signal);
    }
  }
}

/** Shows the newest records first. On a busy stream it jumps ahead, unless it filters. */
async function follow(view, signal) {
  const { query, rows, state } = view;
  const isFiltered = hasFilter(query);
  let start = startOf(query);
  let isPaused = false;
  let seen = 0;
  const onclick = ({ target }) => {
    isPaused = !isPaused;
    target.textContent = isPaused ? "Resume" : "Pause";
  };
  const note = h("span.muted");
  state.replaceChildren(h("div.row", h("button", { onclick }, "Pause"), note,
    isFiltered && link("Search the whole stream", "stream", { name: query.name, ...filterOf(query) })));
  view.queryWith = (record) => (record ? { name: query.name, record } : query);
  for (;;) {
    const page = await readPage(view, start, PAGE_LEN, (text) => note.replaceChildren(text), signal);
    if (page.refused) return showRefusal(view, page.error);
    const behind = page.end_offset - page.next_offset;
    seen += page.records.length;
    rows.prepend(...page.records.reverse().map((it) => recordRow(view, it)));
    // A record that the user has opened stays.
    for (const row of [...rows.children].slice(PAGE_LEN)) if (!row.open) row.remove();
    start = behind > PAGE_LEN && !isFiltered ? { last: PAGE_LEN } : { from: page.next };
    patch(note, h("span", h("span.badge.good", "following"), " Newest first. ",
      isFiltered && `${number(seen)} found among the new records, and the newest ${PAGE_LEN} are kept. `,
      behind > PAGE_LEN && "The stream is faster than this page."));
    await pause(behind > 0 && start.from ? 0 : FOLLOW_MS, signal);
    if (isPaused) note.replaceChildren(h("span.badge.warn", "paused"));
    while (isPaused) await pause(FOLLOW_MS, signal);
  }
}

function searchForm(query) {
  const field = (label, name, placeholder, type = "text") => h("label", label, h("input", { name, placeholder, type, value: query[name] ?? "" }));
  const onsubmit = (event) => {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(event.target, event.submitter));
    const target = address("stream", { name: query.name, ...fields, start: fields.follow ? null : fields.start });
    if (location.hash === target) dispatchEvent(new Event("hashchange"));
    location.hash = target;
  };
  return h("form.row", { onsubmit },
    field("Start at", "start", "offset, position, 15m or UTC time"), field("Key", "key", "whole key"), field("Header", "header", "name=value"),
    field("Value contains", "text", "text", "search"),
    h("button", "Show"), h("button", { name: "follow", value: "1" }, "Follow live"));
}

/** Returns the list. `show` takes a new query, and `setStream` each response about the stream's state. */
export function recordList(firstQuery, signal) {
  const form = h("div", searchForm(firstQuery));
  const notices = h("div", { role: "status" });
  const texts = new Map();
  let wake = () => {};
  let reading = new AbortController();
  const view = {
    query: firstQuery,
    /** The stream's last known state. */
    info: null,
    state: h("div", { role: "status" }),
    rows: h("div"),
    /** Returns the query for what is shown, with this record open. */
    queryWith: null,
    /** Shows a notice, in place of an earlier one of its kind. */
    notify(kind, text) {
      texts.set(kind, text);
      patch(notices, h("div", [...texts.values()].map((it) => h("p.notice", it))));
    },
    async nextInfo(waiting) {
      await new Promise((resolve) => {
        wake = resolve;
      });
      waiting.throwIfAborted();
    },
  };
  const element = h("section.card", { hidden: true }, h("h2", "Records"), form, notices, view.state, view.rows);

  function restart() {
    reading.abort();
    reading = new AbortController();
    // Without its rows, the document would get shorter, and the browser would scroll up.
    view.rows.style.minHeight = scrollY > 0 ? `${Math.max(0, innerHeight - view.state.getBoundingClientRect().top)}px` : "";
    texts.clear();
    for (const part of [notices, view.state, view.rows]) part.replaceChildren();
    if (!element.hidden) run(() => (view.query.follow ? follow : browse)(view, AbortSignal.any([signal, reading.signal])));
  }

  function show(query) {
    view.query = query;
    form.replaceChildren(searchForm(query));
    if (view.state.getBoundingClientRect().top < 0) element.scrollIntoView();
    restart();
    return true;
  }

  function setStream({ info, refused }) {
    // The Writer may be back soon, and the records stay useful until then.
    if (!info && !refused) return;
    const before = view.info;
    const isReplaced = before && info && historyOf(before) !== historyOf(info);
    const wasHidden = element.hidden;
    view.info = info ?? before;
    element.hidden = !info;
    if (isReplaced) {
      view.query = { ...view.query, at: null, record: null };
      history.replaceState(null, "", address("stream", view.query));
      restart();
      view.notify("replaced", before.stream_id === info.stream_id
        ? "The Writer was recovered, which may have lost records. The list has started again."
        : "The stream was deleted and recreated. The list has started again, with the new stream.");
    } else if (wasHidden !== element.hidden) {
      restart();
    } else {
      wake();
    }
  }

  return { element, show, setStream };
}
