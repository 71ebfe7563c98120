// Copies a stream into a PostgreSQL table, each record exactly once and in order.

import { Server, ServerCredentials, status } from "@grpc/grpc-js";
import { Pool } from "pg";

import { handlePush } from "./handler.ts";
import { ConsumerService } from "./pyramid/v1/push.ts";
import type { ConsumerServer } from "./pyramid/v1/push.ts";

// Further shards wait for a connection. PostgreSQL allows 100 by default, for all Pods together.
const CONNECTIONS_MAX = 16;
const POOL_WAIT_MS = 10_000;

if (!process.env.DATABASE_URL) {
  throw new Error("DATABASE_URL is not set");
}
const pool = new Pool({
  connectionString: process.env.DATABASE_URL,
  max: CONNECTIONS_MAX,
  connectionTimeoutMillis: POOL_WAIT_MS,
  allowExitOnIdle: true, // A connection to a lost database must not delay the exit.
});
// An error event without a listener ends the process. The pool repeats those of idle connections.
pool.on("connect", (client) => {
  client.on("error", (error) => console.error("database connection lost:", error.message));
});
pool.on("error", () => {});

const consumer: ConsumerServer = {
  async push(call, respond) {
    try {
      respond(null, await handlePush(pool, call.request));
    } catch (error) {
      console.error("push failed:", error);
      respond({ code: status.UNKNOWN, details: String(error) });
    }
  },
};

const server = new Server();
server.addService(ConsumerService, consumer);
// Only the pusher in the same Pod may reach this port.
const address = `127.0.0.1:${process.env.PORT ?? 50051}`;
server.bindAsync(address, ServerCredentials.createInsecure(), (error) => {
  if (error) throw error;
  console.log("listening on", address);
});

// Let open pushes finish before exiting.
const stop = () => server.tryShutdown(() => pool.end());
process.once("SIGINT", stop).once("SIGTERM", stop);
