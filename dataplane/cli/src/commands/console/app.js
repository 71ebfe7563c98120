// The router, and the pages about the Writer, the list of streams and the subscriptions.
//
// The part of the address after `#` names the page and holds all of its state, so each view has a link.

import { consumersOf, streamPage } from "./stream.js";
import {
  address, ago, api, badge, bytes, command, count, duration, h, isMissingRole, keyText, link, live, number, rate,
  rateMeter, ratio, recordBody, rememberFocus, restoreFocus, status, table, tile, time, tone, unavailable,
} from "./view.js";

/** The number of subscriptions that a page shows in detail. */
const CARDS_MAX = 10;
/** The age from which the oldest unread record is a problem. */
const LAG_SECONDS_MAX = 60;
/** The time over which the rate of an application is averaged. One push can take 30 s. */
const ACCEPT_WINDOW_MS = 60000;
/** How long a parked record counts as a problem. */
const PARKED_AGE_MS_MAX = 24 * 3600 * 1000;
/** The longest interval at which a Writer can be set to archive its log, and a minute more. */
const RECOVERY_POINT_SECONDS_MAX = 660;
/** The age from which a list of streams has no current rate. */
const LIST_AGE_MS_MAX = 30000;
/** The percentage of its share from which a tenant is a problem. */
const SHARE_PERCENT_MAX = 90;
const POOL_ADVICE = {
  rate: "Its appends exceed its rate quota and are refused. Have it send less, or raise its quota.",
  metadata: "It cannot create streams, producers or subscriptions. Delete some, or raise its share or the Writer's memory.",
  wal: "Its appends are refused until more records are shipped. Check the object store, or have it send less.",
  in_flight: "Its appends are refused. Have it use fewer sessions, or raise its share or the Writer's memory.",
};
const CALLS_ADVICE = "Its calls are refused, and its new Pods already from 90%. Raise its share or the Writer's memory.";

const isFailing = (row) => /^(HALTED|RETRYING)/.test(row.state);
const hasBadRecord = (row) => row.state === "HALTED_REJECTED" || row.record_fails;
const parked = (it) => it.parked_time_ms && `has parked ${count(it.parked_records, "record")}, the last ${ago(it.parked_time_ms)}`;
const hasParkedRecently = (it) => Date.now() - it.parked_time_ms < PARKED_AGE_MS_MAX;
const isLagging = (it) => /^(DELIVERING|PUSHING)$/.test(it.state) && it.lag_seconds > LAG_SECONDS_MAX;
const stateBadge = (it) => badge(isLagging(it) ? "LAGGING" : it.state);
const expiring = (it) => it.streams.reduce((sum, row) => Math.max(sum, row.expiring_records), 0);

/** Returns what is wrong with a subscription, or nothing. */
function problem(it) {
  const lag = `${count(it.lag_records, "record")} behind`;
  const texts = {
    HALTED: "is halted",
    NOT_READY: "is not ready",
    PAUSED: "is paused",
    RETRYING: "is retrying",
    NO_PUSHER: it.lag_records !== 0 && "has no consumer",
    UNKNOWN: "has an unknown lag",
    DELIVERING: isLagging(it) && `is ${lag}`,
  };
  return texts[it.state] || (expiring(it) > 0 && "is about to lose records") || (hasParkedRecently(it) && parked(it));
}

const severity = (it) => (tone(it.state) === "bad" || expiring(it) ? 2 : problem(it) ? 1 : 0);
const worstFirst = (all) =>
  all.toSorted((a, b) => severity(b) - severity(a) || isFailing(b) - isFailing(a) || b.lag_records - a.lag_records);

/** Explains a failing stream. The commands are built here, because a message can quote a record. */
function failure(subscription, row, record) {
  const name = [subscription.name];
  const offset = row.accepted_offset;
  if (!hasBadRecord(row)) return h("p", h("strong", row.cursor, row.retrying_seconds != null && `, for ${duration(row.retrying_seconds)}`, ": "), row.message);
  const reason = row.message.replace(/^[a-z ]*record at offset \d+: /, "").replace(/; [^;]*`pyramid sub [^]*$/, "");
  const isRejected = row.state === "HALTED_REJECTED";
  const key = record && keyText(record);
  return [
    h("p", isRejected ? "The application rejected " : "The application fails on ", link(`record ${offset} of ${row.cursor}`, "stream", { name: row.stream, record: offset }), ": ", h("strong", reason)),
    isRejected
      ? [h("p.muted", "Fix the cause and deliver it again, or continue without it:"), command("sub retry", name)]
      : h("p", "An outage of your database looks the same, and the pusher keeps retrying. Skip the record only if it is the cause:"),
    command("sub skip", name, { stream: row.stream, offset, reason: "TEXT" }),
    key && [h("p.muted", "If more records of this key are bad, skip only those, up to the offset END:"),
      command("sub skip", name, { stream: row.stream, offset, to: "END", key, reason: "TEXT" })],
    h("p.muted", "For a run of bad records, add ", h("code", "--to"), " with the offset of the next good one.",
      " Without ", h("code", "--key"), ", that skips the records of all keys.",
      isRejected && subscription.park_to && " Skipped records are not parked. At the parking limit, a retry parks as many again."),
  ];
}

function advice(it) {
  const name = [it.name];
  const failing = it.streams.find(isFailing);
  const loss = expiring(it) > 0 && h("p", h("strong", `Retention has removed or will soon remove ${count(expiring(it), "unread record")}.`), " Raise it first.");
  if (failing) return [loss, failure(it, failing), !hasBadRecord(failing) && command("sub status", name)];
  if (it.state === "PAUSED") return [loss, command("sub resume", name)];
  if (problem(it) === parked(it)) {
    return [h("p", it.message), h("p", "To apply the copies, see docs/guides/apply-parked-records.md. This notice stays for a day, even if you do."),
      it.park_to && command("stream read", [it.park_to], { output: "json" })];
  }
  const texts = {
    NO_PUSHER: "No pusher is attached. On Kubernetes, check that the Pods run, and that the annotation pyramid.dev/subscriptions of the Pod template names the Subscription. Elsewhere, start a pusher, or pass --subscribe to `pyramid dev` again.",
    DELIVERING: isLagging(it) && "The application is replaying, or is slower than the producers. To speed it up, add shards, or see docs/guides/scale-a-consumer.md#a-slow-handler.",
  };
  return [loss, h("p", texts[it.state] || it.message), command("sub status", name)];
}

const card = (kind, title, ...content) => h(`section.card.${kind}`, h("h2", title), content);
const moreProblems = (problems) => problems.length > CARDS_MAX &&
  card("warn", link(`${count(problems.length - CARDS_MAX, "more subscription")} with a problem`, "subscriptions"));

/** Explains what the state of the Writer means for producers, and then why. */
function impact({ error, append_error, notes }) {
  // A missing role is not a fault of the Writer.
  if (error && isMissingRole(error)) return unavailable("The replicas", error);
  const causes = error ? [error] : notes.filter((it) => !append_error || !it.endsWith(append_error));
  const details = [causes.map((it) => h("p.muted", it)), command("replica list")];
  if (append_error) return card("bad", "Appends are failing", h("p", append_error[0].toUpperCase(), append_error.slice(1)), details);
  if (append_error == null) return card("bad", "Appends may be failing", h("p", "The state of the leader is unknown."), details);
  return notes.length > 0 && card("warn", "Appends work, but a replica needs attention", details);
}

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
    const [{ error, writer, subscriptions }, streams] = await Promise.all([status(signal), totals()]);
    if (error) return unavailable("The overview", error);
    const all = subscriptions.error ? [] : worstFirst(subscriptions);
    const archiveSeconds = streams.recovery_point_ms ? (Date.now() - streams.recovery_point_ms) / 1000 : 0;
    const shares = (writer.tenants ?? []).filter((it) => it.used_percent > 0).toSorted((a, b) => b.used_percent - a.used_percent);
    const problems = [
      impact(writer),
      writer.store_error && card("bad", "Records are not reaching the object store", h("p", writer.store_error), h("p", "Appends stop when the log is full.")),
      writer.warnings?.map(([title, text]) => card("warn", title, h("p", text))),
      archiveSeconds > RECOVERY_POINT_SECONDS_MAX && card("warn", "The archive is behind", h("p", `A loss of all volumes would lose the last ${duration(archiveSeconds)}. Check the Writer's log.`)),
      shares.filter((it) => it.used_percent >= SHARE_PERCENT_MAX).map((it) =>
        card("warn", `Tenant ${it.tenant} is at its limit`, h("p", `It uses ${it.used_percent}% of its share of the pool ${it.pool}. At 100%:`), h("p", POOL_ADVICE[it.pool] ?? CALLS_ADVICE))),
      all.filter(problem).slice(0, CARDS_MAX).map((it) =>
        card(severity(it) > 1 ? "bad" : "warn", [link(it.name, "subscriptions", { name: it.name }), ` ${problem(it)}`], advice(it))),
      moreProblems(all.filter(problem)),
      streams.notes?.length && card("warn", "Some streams are not shown", streams.notes.map((it) => h("p", it))),
      subscriptions.error && unavailable("The subscriptions", subscriptions.error),
      streams.error && unavailable("The streams", streams.error),
    ].flat().filter(Boolean).toSorted((a, b) => b.matches(".bad") - a.matches(".bad"));
    const known = (value) => (streams.error || streams.age_ms > LIST_AGE_MS_MAX || (!streams.count && streams.notes.length) ? "unknown" : value);
    return [
      problems.length ? problems : card("good", "Everything is well", h("p.muted", "Appends work, the replicas are healthy, and no subscription needs attention.")),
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
  const parkedCell = (it) => (it.parked_time_ms
    ? h(hasParkedRecently(it) ? "span.badge.warn" : "span", `${number(it.parked_records)}, the last ${ago(it.parked_time_ms)}`)
    : number(it.parked_records));
  const row = (it) => [link(it.name, "subscriptions", { name: it.name }), stateBadge(it), number(it.pusher_count), number(it.lag_records), duration(it.lag_seconds), parkedCell(it)];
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
    [link(info.name, "stream", { name: info.name }), info.closed && " (closed)"], rate(it.rate), number(info.next_offset - info.first_offset),
    bytes(it.bytes), ratio(it.compression), ago(info.last_time_ms), ...consumerCells(info.name, subscriptions), it.retention,
  ];
  const list = (signal, page) => live(signal, async () => {
    const [found, { subscriptions }] = await Promise.all([api("streams", { search: query.search, sort: query.sort, page }, signal), status(signal)]);
    if (found.error) return unavailable("The streams", found.error);
    const notes = found.notes.map((it) => h("p.muted", it));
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
  // One cause often halts all shards of a stream.
  const isFirst = (row, index, all) => all.findIndex((other) => other.stream === row.stream && other.message === row.message) === index;
  const failing = it.streams.filter(isFailing).filter(isFirst).slice(0, 3).map(async (row) => {
    if (!hasBadRecord(row)) return failure(it, row);
    const from = `${row.stream_id}:${row.epoch}:${row.accepted_offset}`;
    const { records, error } = await api("records", { stream: row.stream, from, limit: 1 }, signal);
    const [cause, ...commands] = failure(it, row, records?.[0]);
    return [cause, error ? h("p.muted", `The record cannot be shown: ${error}`) : records.map(recordBody), commands];
  });
  // The record at which a shard lags probably has the hot key.
  const nextRecord = (row) => (it.shard_count > 1 && row.lag_records > 0 ? row.accepted_offset : null);
  const row = (row) => [
    link(row.cursor, "stream", { name: row.stream, record: nextRecord(row) }), row.pod ?? "none", row.state && stateBadge(row), row.accepted_offset ?? "unknown",
    row.accepted_offset == null ? "unknown" : rate(measureRate([it.name, row.pod, row.cursor, row.stream_id, row.epoch], row.accepted_offset)),
    number(row.lag_records), duration(row.lag_seconds),
  ];
  return h(["section.card", "section.card.warn", "section.card.bad"][severity(it)],
    h("h2", link(it.name, "subscriptions", { name: it.name }), " ", stateBadge(it)),
    h("p.muted", it.lag_records ? `${count(it.lag_records, "record")} behind, the oldest for ${duration(it.lag_seconds)}` : it.lag_records === 0 && "No record is waiting",
      it.shard_count > 1 && ` · ${count(it.shard_count, "shard")}`, it.park_to && [" · parks in ", link(it.park_to, "stream", { name: it.park_to })], parked(it) && ` · ${parked(it)}`),
    failing.length ? await Promise.all(failing) : problem(it) && advice(it),
    chart(it.history),
    table([it.shard_count > 1 ? "Shard" : "Stream", "Pusher", "State", ">At offset", ">Rate", ">Records behind", ">Oldest unread"], it.streams.map(row)),
    it.streams.length > 0 && it.omitted_stream_count > 0 && h("p.muted", `${count(it.omitted_stream_count, "more row")} with less lag`),
    it.skips.map(skipLine));
}

function subscriptions({ name }, signal) {
  const measureRate = rateMeter(ACCEPT_WINDOW_MS);
  return [h("h1", "Subscriptions"), live(signal, async () => {
    const { subscriptions } = await status(signal);
    if (subscriptions.error) return unavailable("The subscriptions", subscriptions.error);
    const all = worstFirst(subscriptions).filter((it) => name == null || it.name === name);
    if (!all.length) return h("section.card", h("p", name ? `There is no subscription named ${name}.` : "There is no subscription yet. Create a Subscription, or start `pyramid dev` with --subscribe."));
    if (name != null) return subscriptionCard(all[0], measureRate, signal);
    const cards = await Promise.all(all.filter(problem).slice(0, CARDS_MAX).map((it) => subscriptionCard(it, measureRate, signal)));
    return [h("div", cards), h("section.card", subscriptionTable(all))];
  })];
}

const PAGES = new Map(Object.entries({ overview, streams, stream: streamPage, subscriptions }));
let leaving = new AbortController();
let shownPage = null;

function show() {
  leaving.abort();
  leaving = new AbortController();
  const [wanted, search] = location.hash.slice(1).split("?");
  const page = PAGES.has(wanted) ? wanted : "overview";
  const main = document.querySelector("main");
  rememberFocus(page === shownPage);
  shownPage = page;
  main.replaceChildren(...PAGES.get(page)(Object.fromEntries(new URLSearchParams(search)), leaving.signal));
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
