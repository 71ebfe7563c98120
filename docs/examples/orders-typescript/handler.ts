// Stores the orders of a push and the new positions in one transaction.

import type { Pool, PoolClient } from "pg";

import { advance, finish } from "./positions.ts";
import type { PushRequest, PushResponse } from "./pyramid/v1/push.ts";

const INSERT_ORDERS = `
  INSERT INTO orders (stream, stream_offset, customer, body)
  SELECT $1, * FROM unnest($2::bigint[], $3::bytea[], $4::bytea[])`;

/** Commits if the push is accepted, and otherwise rolls back. The pusher retries after an error. */
export async function handlePush(pool: Pool, push: PushRequest): Promise<PushResponse> {
  // A transaction needs one client. `pool.query` would commit each statement by itself.
  const client = await pool.connect();
  // This fails the running query if the database stops responding.
  const deadline = setTimeout(() => client.end(), push.timeoutMs);
  try {
    await client.query("BEGIN");
    const response = await apply(client, push);
    await client.query(response.accepted ? "COMMIT" : "ROLLBACK");
    client.release();
    return response;
  } catch (error) {
    client.release(true); // This closes the connection, which rolls back.
    throw error;
  } finally {
    clearTimeout(deadline);
  }
}

async function apply(client: PoolClient, push: PushRequest): Promise<PushResponse> {
  const { matched, stored } = await advance(client, push);
  if (!matched) {
    return { wrongOffset: { stored } };
  }
  const orders = push.batches.flatMap(({ baseOffset, records }) =>
    records.map(({ key, value }, i) => ({ offset: baseOffset + i, customer: key, body: value })),
  );
  const invalid = orders.find((order) => order.body.length === 0);
  if (invalid) {
    return { rejected: { offset: invalid.offset, reason: "the order is empty" } };
  }
  // One statement writes all records.
  await client.query(INSERT_ORDERS, [
    push.stream,
    orders.map((order) => order.offset),
    orders.map((order) => order.customer),
    orders.map((order) => order.body),
  ]);
  await finish(client);
  return { accepted: { next: push.next } };
}
