"""Keeps a copy of a captured table, and each customer's total over it, in another database.

The source runs: SELECT pyramid_capture('payment', 'payments', columns => '{customer_id,amount}');
First apply the migration here: pyramid sql postgresql | psql "$DATABASE_URL"
"""

import os
from base64 import b64decode
from typing import Any
from urllib.parse import unquote

import uvicorn
from fastapi import FastAPI, Header
from psycopg import Connection
from psycopg_pool import ConnectionPool

TABLES = """
    CREATE TABLE IF NOT EXISTS payments (key text PRIMARY KEY, customer_id bigint, amount numeric);
    CREATE TABLE IF NOT EXISTS totals (customer_id bigint PRIMARY KEY, amount numeric NOT NULL, payment_count bigint NOT NULL)"""
# A record is the row's whole state, and can repeat it. So the totals get the difference from the copy.
# The database parses the JSON, which keeps all digits. All parts of one statement see the old copy.
# Shards lock their totals in the same order, so they cannot deadlock.
APPLY = """
    WITH new AS (
        SELECT key, (value::json ->> 'customer_id')::bigint AS customer_id, (value::json ->> 'amount')::numeric AS amount
        FROM unnest(%(keys)s::text[], %(values)s::text[]) AS record (key, value) WHERE value <> ''
    ), deleted AS (
        DELETE FROM payments WHERE key = ANY (%(keys)s) AND key NOT IN (SELECT key FROM new)
    ), stored AS (
        INSERT INTO payments TABLE new ON CONFLICT (key) DO UPDATE SET customer_id = excluded.customer_id, amount = excluded.amount
    ), difference AS (
        SELECT customer_id, amount, 1 AS count FROM new
        UNION ALL
        SELECT customer_id, -amount, -1 FROM payments WHERE key = ANY (%(keys)s)
    )
    INSERT INTO totals
    SELECT customer_id, coalesce(sum(amount), 0), sum(count) FROM difference WHERE customer_id IS NOT NULL GROUP BY 1 ORDER BY 1
    ON CONFLICT (customer_id) DO UPDATE
    SET amount = totals.amount + excluded.amount, payment_count = totals.payment_count + excluded.payment_count
    RETURNING customer_id"""
# These options notice a database that has gone silent, and work with every version of PgBouncer.
CONNECTION = {"connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "tcp_user_timeout": 30_000,
              "prepare_threshold": None}

pool = ConnectionPool(os.environ["DATABASE_URL"], kwargs=CONNECTION, max_size=36, open=True)
with pool.connection() as db:
    db.execute("SELECT pg_advisory_xact_lock(hashtext('create tables'))")  # Pods can start at the same time.
    db.execute(TABLES)


def apply_records(db: Connection[Any], records: list[dict[str, Any]]) -> None:
    # Only the last record of each key counts. An empty value is a deletion event.
    last = {it.get("key") or unquote(it["key_encoded"]): it["value"] if "value" in it else b64decode(it["value_base64"]).decode()
            for it in records}
    customers = [customer for (customer,) in db.execute(APPLY, {"keys": list(last), "values": list(last.values())})]
    db.execute("DELETE FROM totals WHERE customer_id = ANY (%s::bigint[]) AND payment_count = 0", [customers])


pushes = FastAPI()  # This is only for the pusher. Serve your public API on another port.

@pushes.post("/")
def handle(push: dict[str, Any], pyramid_ticket: str = Header()) -> Any:
    with pool.connection() as db, db.transaction():
        if db.execute("SELECT pyramid_begin(%s)", [pyramid_ticket]).fetchall()[0][0]:
            apply_records(db, push["records"])
        return db.execute("SELECT pyramid_finish()").fetchall()[0][0]

@pushes.get("/healthz")
async def health() -> str:
    return "ok"

uvicorn.run(pushes, host="127.0.0.1", port=int(os.environ.get("PORT", "8081")), access_log=False)
