// The page of one stream: its ranges, its consumers, its cursors and its records.

import { recordList } from "./records.js";
import {
  ago, api, badge, bytes, command, count, duration, h, link, live, number, problemCard, prose, rate, rateMeter, ratio,
  status, table, tile, tone, unavailable,
} from "./view.js";

/** The number of rows of a subscription with shards. More would push the records off the screen. */
const SHARD_ROWS_MAX = 3;
/** The time over which the rate is averaged. The server's rates need a list of all streams. */
const RATE_WINDOW_MS = 10000;

/** Returns an element whose width is the part of the stream that these records are. */
function sized(selector, records, info) {
  const element = h(selector);
  element.style.width = `${(100 * Math.min(records, info.next_offset)) / (info.next_offset || 1)}%`;
  return element;
}

/** Shows the trimmed, shipped and live offsets. */
function ranges(info) {
  const shipped = Math.max(info.first_offset, info.shipped_offset);
  const parts = [
    ["trimmed", info.first_offset, "trimmed"],
    ["shipped", shipped - info.first_offset, "shipped to the object store"],
    ["live", info.next_offset - shipped, "live in the log"],
  ];
  return h("section.card",
    h("div.spread.muted", h("span", "offset 0"), h("span", info.next_offset)),
    h("div.bar", parts.map(([kind, records]) => records > 0 && sized(`span.${kind}`, records, info))),
    h("div.row", parts.map(([kind, records, label]) => h("span", h(`span.swatch.${kind}`), `${number(records)} ${label}`))));
}

/**
 * Returns each subscription of a stream with its rows, and the `unsure` ones, which may have the stream
 * among the rows that their status omits.
 */
export function consumersOf(name, subscriptions) {
  const all = subscriptions.map((it) => ({ ...it, streams: it.streams.filter((row) => row.stream === name) }));
  return { found: all.filter((it) => it.streams.length), unsure: all.filter((it) => !it.streams.length && it.omitted_stream_count > 0) };
}

function consumers(info, subscriptions) {
  if (subscriptions.error) return unavailable("The consumers", subscriptions);
  const { found, unsure } = consumersOf(info.name, subscriptions);
  const name = (it) => link(it.name, "subscriptions", { name: it.name });
  const rows = found.flatMap((it) => it.streams.filter((row) => row.state !== "STANDBY" || it.streams.every((other) => other.cursor !== row.cursor || other.state === "STANDBY")).slice(0, it.shard_count > 1 ? SHARD_ROWS_MAX : undefined).map((row) => [
    [name(it), row.cursor !== row.stream && ` ${row.cursor.slice(row.stream.length)}`], row.pod ?? "none",
    [badge(row.state ?? it.state), row.accepted_offset != null && row.accepted_offset < info.first_offset &&
      [" ", h("span.badge.bad", `${number(info.first_offset - row.accepted_offset)} unread records were trimmed`)]],
    h("div.track", sized(`div.${tone(row.state ?? it.state)}`, row.accepted_offset ?? 0, info)),
    row.accepted_offset ?? "unknown", number(row.lag_records), duration(row.lag_seconds),
  ]));
  return h("section.card", h("h2", "Consumers"),
    rows.length > 0 && table(["Subscription", "Pusher", "State", "Progress", ">At offset", ">Records behind", ">Oldest unread"], rows),
    found.some((it) => it.shard_count > 1 && it.streams.length > SHARD_ROWS_MAX) && h("p.muted", "Only the worst shards are shown. A subscription's page has more."),
    unsure.length ? h("p.muted", "These subscriptions report only their worst streams, and may have this one too:", unsure.map((it) => [" ", name(it)]))
      : !rows.length && h("p.muted", "No subscription delivers this stream."));
}

function cursors(info, shown) {
  if (shown.error) return unavailable("The cursors", shown);
  // A cell cuts off the end of a long text, which is where names of shards and identities differ.
  const whole = (text) => h("span.wrap", text);
  return shown.length > 0 && h("section.card", h("h2", "Cursors"),
    table(["Cursor", "Value", "Owner", ">Changed"], shown.map((it) => [whole(it.name), whole(it.value), whole(it.owner || "none"), ago(it.time_ms)])),
    info.cursor_count > shown.length && [h("p.muted", `The stream has ${count(info.cursor_count, "cursor")}. To list all:`), command("stream cursor ls", [info.name])]);
}

function erasure({ name, erasure: it }) {
  return h("section.card", h("h2", "An erasure is under way"),
    h("p", `${count(it.pending_count, "request")} pending, ${count(it.unscanned_records, "record")} to scan: `, prose(it.message)),
    command("stream erasures", [name]));
}

function outboxes({ outboxes, omitted_outbox_count }) {
  const row = (it) => [h("span.wrap", it.summary), it.pod ?? "none", number(it.unsent_rows), duration(it.oldest_age_ms && it.oldest_age_ms / 1000),
    it.report_age_ms == null ? "none" : `${duration(it.report_age_ms / 1000)} ago`];
  return h("section.card", h("h2", "Outboxes"), table(["State", "Pod", ">Unsent rows", ">Oldest unsent", ">Last report"], outboxes.map(row)),
    omitted_outbox_count > 0 && h("p.muted", `${number(omitted_outbox_count)} more, which are no worse`));
}

/** Another query about the same stream changes only the records, so that the page does not jump. */
export function streamPage(query, signal, onQuery) {
  const records = recordList(query, signal);
  onQuery((next) => next.name === query.name && records.show(next));
  const measureRate = rateMeter(RATE_WINDOW_MS);
  const summary = live(signal, async () => {
    const { subscriptions } = await status(signal);
    const stream = await api("stream", { stream: query.name }, signal);
    records.setStream(stream);
    if (stream.error) return unavailable(stream.refused ? "The stream" : "The current state of the stream", stream);
    const { info } = stream;
    return [
      stream.problems.map((it) => problemCard(it, "The stream")),
      h("div.tiles",
        tile("Rate", rate(measureRate([info.stream_id, info.epoch], info.next_offset)), `appended, over ${RATE_WINDOW_MS / 1000} s`),
        tile("Records", number(info.next_offset - info.first_offset), info.closed ? "closed for appends" : `last append ${ago(info.last_time_ms)}`),
        tile("Size", bytes(stream.bytes), count(info.chunk_count, "chunk")),
        tile("Compression", ratio(stream.compression), "of the newest chunk"),
        tile("Retention", ...stream.retention.split(", "))),
      info.next_offset > 0 && ranges(info),
      info.erasure != null && erasure(info),
      info.outboxes.length > 0 && outboxes(info),
      consumers(info, subscriptions),
      cursors(info, stream.cursors),
    ];
  });
  return [h("h1", query.name), summary, records.element];
}
