// Calls the functions of `pyramid sql postgresql`. This file is the same in every service.

import type { PoolClient } from "pg";

import type { PushRequest } from "./pyramid/v1/push.ts";
import type { Position } from "./pyramid/v1/types.ts";

/**
 * Locks the position of the push's cursor, and stores the new positions if it matches `base`.
 * Returns whether it matched, and the stored position, if there is one.
 */
export async function advance(
  client: PoolClient,
  push: PushRequest,
): Promise<{ matched: boolean; stored?: Position }> {
  await client.query("SELECT pyramid_begin($1)", [push.timeoutMs]);
  const positions = Object.fromEntries(
    Object.entries(push.positions).map(([cursor, position]) => [cursor, formatPosition(position)]),
  );
  const { rows } = await client.query<{ matched: boolean; stored: string | null }>(
    "SELECT matched, stored FROM pyramid_advance($1, $2, $3)",
    [push.cursor, push.base ? formatPosition(push.base) : null, positions],
  );
  const { matched, stored } = rows[0];
  return { matched, stored: stored === null ? undefined : parsePosition(stored) };
}

/** Declares that all records are applied. Without it, the database refuses the commit. */
export async function finish(client: PoolClient): Promise<void> {
  await client.query("SELECT pyramid_finish()");
}

function formatPosition({ streamId, epoch, offset }: Position): string {
  return `${streamId}:${epoch}:${offset}`;
}

function parsePosition(text: string): Position {
  // All three are below 2^53, so they fit into a number.
  const [streamId, epoch, offset] = text.split(":").map(Number);
  return { streamId, epoch, offset };
}
