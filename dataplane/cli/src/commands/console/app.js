// The router, and the pages about the Writer, the list of streams and the subscriptions.
//
// The part of the address after `#` names the page and holds all of its state, so each view has a link.

import { manualPage } from "./manual.js";
import { consumersOf, streamPage } from "./stream.js";
import {
  address, ago, api, badge, bytes, cardOf, command, count, duration, explanation, h, link, live, number, problemCard,
  prose, rate, rateMeter, ratio, recordBody, rememberFocus, restoreFocus, status, table, tile, time, unavailable,
} from "./view.js";

/** The number of subscriptions, and of streams, whose problems a page shows. */
const CARDS_MAX = 10;
/** The time over which the rate of an application is averaged. One push can take 30 s. */
const ACCEPT_WINDOW_MS = 60000;
/** The age from which a list of streams no longer shows their state. */
const LIST_AGE_MS_MAX = 30000;

const parked = (it) => it.parked_time_ms && `has parked ${count(it.parked_records, "record")}, the last ${ago(it.parked_time_ms)}`;
const hasProblem = (it) => it.problems.length > 0;
const severity = (it) => ["warning", "error"].indexOf(it.problems[0]?.severity);
const isFailing = (it) => /^(HALTED|RETRYING)/.test(it.state);
const worstFirst = (all) =>
  all.toSorted((a, b) => severity(b) - severity(a) || isFailing(b) - isFailing(a) || b.lag_records - a.lag_records);

const card = (kind, title, ...content) => h(`section.card.${kind}`, h("h2", title), content);
const moreProblems = (total, noun) => total > CARDS_MAX &&
  card("warn", link(`${count(total - CARDS_MAX, `more ${noun}`)} with a problem`, `${noun}s`));

/** Names what was checked, because the console cannot vouch for anything else. */
const noProblem = (streams, subscriptions) => card("good", "No problem was found", h("p.muted",
  `Appends work, and the replicas are healthy. The console has checked ${count(streams.count, "stream")}, `,
  `${count(subscriptions.length, "subscription")} and ${streams.outbox_count} ${streams.outbox_count === 1 ? "outbox" : "outboxes"}. `,
  "The console does not see an outbox whose pusher has never reached the Writer. On Kubernetes, ",
  h("code", "pyramid install-check"), " finds such a Pod."));

/** Shows whether something works, from an error that is empty if it does and null if that is unknown. */
function healthTile(label, error, note) {
  const [text, kind] = error == null ? ["unknown", ""] : error ? ["failing", ".bad"] : ["working", ".good"];
  return tile(label, text, note, `div.card${kind}`);
}

function overview(_, signal) {
  // A long list of streams must not hold back the news about everything else.
  const totals = () => Promise.race([
    api("streams", { totals: true }, signal),
    new Promise((resolve) => setTimeout(resolve, 3000, { error: "They are still being listed." })),
  ]);
  return [h("h1", "Overview"), live(signal, async () => {
    const [{ error, writer, subscriptions, problems: ofWriter }, streams] = await Promise.all([status(signal), totals()]);
    if (error) return unavailable("The overview", { error });
    const all = subscriptions.error ? [] : worstFirst(subscriptions);
    const archiveSeconds = streams.recovery_point_ms ? (Date.now() - streams.recovery_point_ms) / 1000 : 0;
    const shares = (writer.tenants ?? []).filter((it) => it.used_percent > 0).toSorted((a, b) => b.used_percent - a.used_percent);
    const problems = [
      ofWriter.map((it) => problemCard(it)),
      streams.problems?.slice(0, CARDS_MAX).map(([name, it]) => problemCard(it, link(name, "stream", { name }))),
      moreProblems(streams.problem_count, "stream"),
      all.filter(hasProblem).slice(0, CARDS_MAX).flatMap(({ name, problems }) =>
        problems.map((it) => problemCard(it, link(name, "subscriptions", { name })))),
      moreProblems(all.filter(hasProblem).length, "subscription"),
      streams.age_ms > LIST_AGE_MS_MAX && card("warn", "The list of streams is outdated"),
      streams.notes?.length && card("warn", "Some streams are not shown", streams.notes.map((it) => h("p", prose(it)))),
      subscriptions.error && unavailable("The subscriptions", subscriptions),
      streams.error && unavailable("The streams", streams),
    ].flat().filter(Boolean).toSorted((a, b) => b.matches(".bad") - a.matches(".bad"));
    const known = (value) => (streams.error || streams.age_ms > LIST_AGE_MS_MAX || (!streams.count && streams.notes.length) ? "unknown" : value);
    return [
      problems.length ? problems : noProblem(streams, all),
      h("div.tiles",
        healthTile("Appends", writer.append_error),
        tile("Rate", known(rate(streams.rate)), "records, in all streams"),
        tile("Streams", known(link(number(streams.count), "streams")), known(`${bytes(streams.bytes ?? 0)} stored`)),
        tile("Recovery point", known(duration(archiveSeconds)), known(archiveSeconds ? "of appends are not archived yet" : "everything is archived")),
        healthTile("Object store", writer.store_error, writer.store)),
      writer.replicas && h("section.card", h("h2", "Replicas"), table(["Replica", "Role", "Address", ">Log entries behind"],
        writer.replicas.map((it) => [it.id, badge(it.role), it.address ?? it.pod, number(it.lag_entries)]))),
      shares.length > 0 && h("section.card", h("h2", "Tenants"), table(["Tenant", "Pool", ">Share used"],
        shares.map((it) => [it.tenant, it.pool, `${it.used_percent}%`]))),
      all.length > 0 && h("section.card", h("h2", "Subscriptions"), subscriptionTable(all.slice(0, 10)),
        all.length > 10 && h("p", link(`All ${number(all.length)}`, "subscriptions"))),
    ];
  })];
}

function subscriptionTable(all) {
  const parkedCell = (it) => [number(it.parked_records), it.parked_time_ms && `, the last ${ago(it.parked_time_ms)}`];
  const row = (it) => [link(it.name, "subscriptions", { name: it.name }), badge(it.state), number(it.pusher_count), number(it.lag_records), duration(it.lag_seconds), parkedCell(it)];
  return table(["Name", "State", ">Pushers", ">Records behind", ">Oldest unread", ">Parked"], all.map(row));
}

/** Returns the number of a stream's subscriptions, and their largest lag. */
function consumerCells(name, subscriptions) {
  const { found, unsure } = subscriptions.error ? { found: [], unsure: [subscriptions] } : consumersOf(name, subscriptions);
  if (!found.length) return unsure.length ? ["unknown", "unknown"] : [0, "–"];
  const lags = found.flatMap((it) => it.streams).filter((row) => row.state !== "STANDBY").map((row) => row.lag_records);
  const bound = unsure.length ? "≥ " : "";
  return [bound + found.length, lags.includes(null) || !lags.length ? "unknown" : bound + number(Math.max(...lags))];
}

function streams(query, signal) {
  const page = Number(query.page ?? 0);
  const oninput = ({ target }) => {
    query = { ...query, search: target.value, page: null };
    history.replaceState(null, "", address("streams", query));
    typing.abort();
    typing = new AbortController();
    shown.replaceChildren(list(AbortSignal.any([signal, typing.signal]), 0));
  };
  const sorted = (label, sort) => Object.assign(link(label, "streams", { ...query, sort, page: null }), { ariaCurrent: (query.sort ?? "name") === sort || null });
  const row = ({ info, ...it }, subscriptions) => [
    [link(info.name, "stream", { name: info.name }), info.closed && " (closed)", it.problems.length > 0 && [" ", h("span.badge.warn", "needs attention")]],
    rate(it.rate), number(info.next_offset - info.first_offset),
    bytes(it.bytes), ratio(it.compression), ago(info.last_time_ms), ...consumerCells(info.name, subscriptions), it.retention,
  ];
  const list = (signal, page) => live(signal, async () => {
    const [found, { subscriptions }] = await Promise.all([api("streams", { search: query.search, sort: query.sort, page }, signal), status(signal)]);
    if (found.error) return unavailable("The streams", found);
    const notes = found.notes.map((it) => h("p.muted", prose(it)));
    if (!found.count) return h("section.card", h("p", "There is no stream that you may see. Create one:"), command("stream create", ["orders"]), notes);
    if (!found.matches) return h("section.card", h("p", `None of the ${count(found.count, "stream")} has this in its name.`));
    if (!found.streams.length) return h("section.card", link("Back to the first page", "streams", { ...query, page: null }));
    const first = page * found.page_len;
    const last = page * found.page_len + found.streams.length;
    const numbers = [["Rate", "rate"], ["Records", "records"], ["Size", "size"]].map((it) => ({ number: sorted(...it) }));
    return h("section.card",
      table([sorted("Name", "name"), ...numbers, ">Compression", { number: sorted("Last append", "recent") }, ">Subscriptions", ">Records behind", "Retention"],
        found.streams.map((it) => row(it, subscriptions))),
      h("div.row", h("span.muted", `${number(first + 1)} to ${number(last)} of ${number(found.matches)}`),
        page > 0 && link("Previous", "streams", { ...query, page: page - 1 }),
        last < found.matches && link("Next", "streams", { ...query, page: page + 1 })),
      notes);
  });
  let typing = new AbortController();
  const shown = h("div", list(AbortSignal.any([signal, typing.signal]), page));
  const search = h("input", { type: "search", placeholder: "Search by name (press /)", ariaLabel: "Search by name", value: query.search ?? "", oninput });
  return [h("h1", "Streams"), h("div.row", search), shown];
}

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children);
  return element;
}

/** Returns the top of an axis that holds `peak`. Its half is a round, whole number. */
function axisTop(peak) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, peak / 2)));
  return 2 * unit * Math.max(1, Math.ceil(peak / 2 / unit));
}

/** Draws the lag. An unknown one leaves a gap. */
function chart(points) {
  if (points.every(([, lag]) => lag == null)) return h("p.muted", "The lag is unknown.");
  if (points.every(([, lag]) => lag === 0)) return null;
  const start = points[0][0];
  const end = Math.max(Date.now(), points.at(-1)[0] + 1);
  const top = axisTop(Math.max(...points.map(([, lag]) => lag)));
  const x = (ms) => (1000 * (ms - start)) / (end - start);
  // A point lasts until the next one.
  const steps = points.map(([ms, lag], index) => ({ ms, lag, left: x(ms), right: x(points[index + 1]?.[0] ?? end), y: 100 - (100 * lag) / top }));
  const known = steps.filter((it) => it.lag != null);
  const line = steps.map((it, index) => (it.lag == null ? "" : `${steps[index - 1]?.lag == null ? "M" : "L"}${it.left},${it.y} H${it.right}`));
  const hover = (it) => svg("rect", { x: it.left, width: it.right - it.left, height: 100 },
    svg("title", {}, `${time(it.ms)}: ${it.lag == null ? "unknown" : count(it.lag, "record")}`));
  return [h("p.muted", "Records behind"), h("div.chart.muted",
    h("div.y-axis", [top, top / 2, 0].map((it) => h("span", number(it)))),
    svg("svg", { viewBox: "0 0 1000 100", preserveAspectRatio: "none", role: "img", "aria-label": "Records behind, over time" },
      svg("path", { class: "grid", d: "M0,0 H1000 M0,50 H1000 M0,100 H1000" }),
      svg("path", { class: "area", d: known.map((it) => `M${it.left},100 V${it.y} H${it.right} V100`).join(" ") }),
      svg("path", { class: "line", d: line.join(" ") }),
      ...steps.map(hover)),
    h("div.spread", h("span", time(start)), h("span", time((start + end) / 2).slice(11)), h("span", "now")))];
}

function skipLine({ stream, stream_id, epoch, offset, to_offset, key, resume_at: to, reason }) {
  const from = `${stream_id}:${epoch}:${offset}`;
  const records = (to_offset ?? offset + 1) - offset;
  const [action, where] = to
    ? ["Moves", `from ${from}${to_offset ? ` through ${to_offset - 1}` : ""} to ${to}`]
    : [`Skips ${key ? `the key ${key} in` : `${count(records, "record")} of`}`, records > 1 ? `at offsets ${offset} to ${to_offset - 1}` : `at offset ${offset}`];
  return h("p", `${action} ${stream} `, link(where, "stream", { name: stream, record: from }), `: ${reason}`);
}

async function subscriptionCard(it, measureRate, signal) {
  const problems = await Promise.all(it.problems.map(async (problem) => {
    const [stream, from] = problem.record ?? [];
    const { records, error } = from ? await api("records", { stream, from, limit: 1 }, signal) : {};
    const record = error ? h("p.muted", "The record cannot be shown: ", prose(error)) : records?.map((one) => recordBody(one, stream));
    return [h("p", h("strong", prose(`It ${problem.title}.`))), explanation(problem, record)];
  }));
  // The record at which a shard lags probably has the hot key.
  const nextRecord = (row) => (it.shard_count > 1 && row.lag_records > 0 ? row.accepted_offset : null);
  const row = (row) => [
    link(row.cursor, "stream", { name: row.stream, record: nextRecord(row) }), row.pod ?? "none", row.state && badge(row.state), row.accepted_offset ?? "unknown",
    row.accepted_offset == null ? "unknown" : rate(measureRate([it.name, row.pod, row.cursor, row.stream_id, row.epoch], row.accepted_offset)),
    number(row.lag_records), duration(row.lag_seconds),
  ];
  return h(cardOf(it.problems[0]),
    h("h2", link(it.name, "subscriptions", { name: it.name }), " ", badge(it.state)),
    h("p.muted", it.lag_records ? `${count(it.lag_records, "record")} behind, the oldest for ${duration(it.lag_seconds)}` : it.lag_records === 0 && "No record is waiting",
      it.shard_count > 1 && ` · ${count(it.shard_count, "shard")}`, it.park_to && [" · parks in ", link(it.park_to, "stream", { name: it.park_to })], parked(it) && ` · ${parked(it)}`),
    problems,
    chart(it.history),
    table([it.shard_count > 1 ? "Shard" : "Stream", "Pusher", "State", ">At offset", ">Rate", ">Records behind", ">Oldest unread"], it.streams.map(row)),
    it.streams.length > 0 && it.omitted_stream_count > 0 && h("p.muted", `${count(it.omitted_stream_count, "more row")} with less lag`),
    it.skips.map(skipLine));
}

function subscriptions({ name }, signal) {
  const measureRate = rateMeter(ACCEPT_WINDOW_MS);
  return [h("h1", "Subscriptions"), live(signal, async () => {
    const { subscriptions } = await status(signal);
    if (subscriptions.error) return unavailable("The subscriptions", subscriptions);
    const all = worstFirst(subscriptions).filter((it) => name == null || it.name === name);
    if (!all.length) return h("section.card", h("p", name ? `There is no subscription named ${name}.` : prose("There is no subscription yet. Create a Subscription, or start `pyramid dev` with `--subscribe`.")));
    if (name != null) return subscriptionCard(all[0], measureRate, signal);
    const cards = await Promise.all(all.filter(hasProblem).slice(0, CARDS_MAX).map((it) => subscriptionCard(it, measureRate, signal)));
    return [h("div", cards), h("section.card", subscriptionTable(all))];
  })];
}

const PAGES = new Map(Object.entries({ overview, streams, stream: streamPage, subscriptions, manual: manualPage }));
let leaving = new AbortController();
let shownPage = null;
/** Passes a new query to the page that is shown. Returns false if the page must be built again. */
let updatePage = () => false;

function show() {
  const [wanted, search] = location.hash.slice(1).split(/\?(.*)/);
  const page = PAGES.has(wanted) ? wanted : "overview";
  const query = Object.fromEntries(new URLSearchParams(search));
  const main = document.querySelector("main");
  rememberFocus(page === shownPage);
  if (page !== shownPage || !updatePage(query)) {
    leaving.abort();
    leaving = new AbortController();
    shownPage = page;
    updatePage = () => false;
    main.replaceChildren(...PAGES.get(page)(query, leaving.signal, (update) => (updatePage = update)));
  }
  main.focus({ preventScroll: true });
  restoreFocus();
  document.title = `${main.firstChild.textContent} · Pyramid`;
  for (const tab of document.querySelectorAll("nav a")) tab.ariaCurrent = tab.hash.startsWith(`#${page}`) ? "page" : null;
  status(leaving.signal).catch(() => {});
}

addEventListener("hashchange", show);
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input")) return;
  event.preventDefault();
  document.querySelector("input[type=search]")?.focus();
});
show();
