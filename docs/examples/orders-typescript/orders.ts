// Copies a stream into a SQLite table, each record exactly once and in order.

import { DatabaseSync } from "node:sqlite";
import { parseArgs } from "node:util";

import { Server, ServerCredentials } from "@grpc/grpc-js";

import { ConsumerService } from "./pyramid/v1/push.ts";
import type { ConsumerServer, PushRequest, PushResponse } from "./pyramid/v1/push.ts";
import type { Position } from "./pyramid/v1/types.ts";

const TABLES = `
  CREATE TABLE IF NOT EXISTS orders (
    stream TEXT NOT NULL,
    offset INTEGER NOT NULL,
    body BLOB NOT NULL,
    PRIMARY KEY (stream, offset)
  ) STRICT;
  CREATE TABLE IF NOT EXISTS positions (
    cursor TEXT PRIMARY KEY,
    stream_id INTEGER NOT NULL,
    epoch INTEGER NOT NULL,
    offset INTEGER NOT NULL
  ) STRICT;`;

const { values: args } = parseArgs({
  options: {
    listen: { type: "string", default: "127.0.0.1:50051" },
    database: { type: "string", default: "orders.db" },
  },
});

const database = new DatabaseSync(args.database, { timeout: 5_000 });
database.exec("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL");
database.exec(TABLES);
const position = database.prepare(
  "SELECT stream_id AS streamId, epoch, offset FROM positions WHERE cursor = ?",
);
const store = database.prepare("REPLACE INTO positions VALUES (?, ?, ?, ?)");
const insert = database.prepare("INSERT INTO orders VALUES (?, ?, ?)");

/** Handles a push. The caller wraps it in a transaction. */
function push({ stream, cursor, base, batches, next, positions }: PushRequest): PushResponse {
  const stored = position.get(cursor) as Position | undefined;
  if (
    stored?.streamId !== base?.streamId ||
    stored?.epoch !== base?.epoch ||
    stored?.offset !== base?.offset
  ) {
    return { wrongOffset: { stored } };
  }
  for (const { baseOffset, records } of batches) {
    records.forEach(({ value }, i) => insert.run(stream, baseOffset + i, value));
  }
  for (const [name, { streamId, epoch, offset }] of Object.entries(positions)) {
    store.run(name, streamId, epoch, offset);
  }
  return { accepted: { next } };
}

/** Runs `work` in a transaction, which is rolled back if it throws. */
function transaction<T>(work: () => T): T {
  database.exec("BEGIN IMMEDIATE");
  try {
    const result = work();
    database.exec("COMMIT");
    return result;
  } catch (error) {
    if (database.isTransaction) database.exec("ROLLBACK");
    throw error;
  }
}

const consumer: ConsumerServer = {
  push(call, callback) {
    // The pusher retries after an error.
    try {
      callback(null, transaction(() => push(call.request)));
    } catch (error) {
      callback(error as Error);
    }
  },
};

const server = new Server();
server.addService(ConsumerService, consumer);
server.bindAsync(args.listen, ServerCredentials.createInsecure(), (error) => {
  if (error) throw error;
  console.log("listening on", args.listen);
});

// Let in-flight pushes finish before exiting.
const stop = () => server.tryShutdown(() => database.close());
process.once("SIGINT", stop).once("SIGTERM", stop);
