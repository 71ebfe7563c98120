"""Keeps a copy of the table order_items from Debezium's change events.

See docs/guides/copy-tables-with-debezium.md.
"""

import json
import os
from base64 import b64decode

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from psycopg import DataError, IntegrityError
from psycopg.types.json import Jsonb
from psycopg_pool import ConnectionPool

ADVANCE = "SELECT matched, stored FROM pyramid_advance(%s, %s, %s)"
UPSERT = """INSERT INTO order_items VALUES (%s, %s, %s, %s)
            ON CONFLICT (order_id, line) DO UPDATE SET product = excluded.product, quantity = excluded.quantity"""
DELETE = "DELETE FROM order_items WHERE order_id = %s AND line = %s"
# These options notice a database that has gone silent, and work with every version of PgBouncer.
CONNECTION = {"connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "tcp_user_timeout": 30_000,
              "prepare_threshold": None}

pushes = FastAPI()
# The pool has a connection for each shard, and some for probes.
pool = ConnectionPool(os.environ["DATABASE_URL"], kwargs=CONNECTION, max_size=8, open=True)


def apply(db, record):
    """Writes the whole row, so the copy ends the same if Debezium repeats changes."""
    if any(header["name"] == "kafka-tombstone" for header in record.get("headers", [])):
        return  # It follows the event of a deletion, and only serves Kafka's compaction.
    event = json.loads(record["value"] if "value" in record else b64decode(record["value_base64"]))
    if event["op"] == "d":
        row = event["before"]
        db.execute(DELETE, [row["order_id"], row["line"]])
    else:
        row = event["after"]
        db.execute(UPSERT, [row["order_id"], row["line"], row["product"], row["quantity"]])


@pushes.post("/")
def handle(push: dict, request: Request):
    if "Origin" in request.headers:
        return JSONResponse({}, 403)  # Only a web page sends this header.
    # The block is one transaction. It commits at its end, and rolls back after an exception.
    with pool.connection(timeout=push["timeout_ms"] / 1000) as db:
        db.execute("SELECT pyramid_begin(%s)", [push["timeout_ms"]])
        matched, stored = db.execute(ADVANCE, [push["cursor"], push["base"], Jsonb(push["positions"])]).fetchone()
        if not matched:
            return JSONResponse({"position": stored}, 409)  # The pusher continues from there.
        for record in push["records"]:
            try:
                apply(db, record)
            except (KeyError, TypeError, ValueError, RecursionError, DataError, IntegrityError) as error:
                db.rollback()
                return JSONResponse({"offset": record["offset"], "reason": f"invalid change event: {error!r:.200}"}, 422)
        db.execute("SELECT pyramid_finish()")  # Without this, the database refuses the commit.
    return {"position": push["next"]}


uvicorn.run(pushes, host="127.0.0.1", port=int(os.environ.get("PORT", 8081)), access_log=False)
