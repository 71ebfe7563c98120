"""Keeps a copy of the table order_items from Debezium's change events.

See docs/guides/produce-with-kafka-clients.md#copy-tables-with-debezium.
"""

import json
import os
from base64 import b64decode
from urllib.parse import unquote

import uvicorn
from fastapi import FastAPI, Header
from fastapi.responses import JSONResponse
from psycopg import DataError, IntegrityError
from psycopg_pool import ConnectionPool

UPSERT = """INSERT INTO order_items VALUES (%s, %s, %s, %s)
            ON CONFLICT (order_id, line) DO UPDATE SET product = excluded.product, quantity = excluded.quantity"""
DELETE = "DELETE FROM order_items WHERE order_id = %s AND line = %s"
# These options notice a database that has gone silent, and work with every version of PgBouncer.
CONNECTION = {"connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "tcp_user_timeout": 30_000,
              "prepare_threshold": None}

pushes = FastAPI()
# The pool has a connection for each shard, and some for probes.
pool = ConnectionPool(os.environ["DATABASE_URL"], kwargs=CONNECTION, max_size=8, open=True)


class Rejected(Exception):
    """A record can never be applied. The argument is the response, with `offset` and `reason`."""


def apply(db, record):
    """Writes the whole row, so the copy ends the same if Debezium repeats changes."""
    if any(header["name"] == "kafka-tombstone" for header in record.get("headers", [])):
        # It follows the event of a deletion, and is all that an erasure leaves of the row.
        key = json.loads(record.get("key") or unquote(record["key_encoded"]))
        db.execute(DELETE, [key["order_id"], key["line"]])
        return
    event = json.loads(record["value"] if "value" in record else b64decode(record["value_base64"]))
    if event["op"] == "d":
        row = event["before"]
        db.execute(DELETE, [row["order_id"], row["line"]])
    else:
        row = event["after"]
        db.execute(UPSERT, [row["order_id"], row["line"], row["product"], row["quantity"]])


def apply_records(db, records):
    for record in records:
        try:
            apply(db, record)
        except (KeyError, TypeError, ValueError, RecursionError, DataError, IntegrityError) as error:
            raise Rejected({"offset": record["offset"], "reason": f"invalid change event: {error!r:.200}"})


@pushes.post("/")
def handle(push: dict, pyramid_ticket: str = Header()):
    with pool.connection() as db, db.transaction():
        if db.execute("SELECT pyramid_begin(%s)", [pyramid_ticket]).fetchone()[0]:
            apply_records(db, push["records"])
        return db.execute("SELECT pyramid_finish()").fetchone()[0]


@pushes.exception_handler(Rejected)
def reject(request, rejection):
    return JSONResponse(rejection.args[0], 422)  # The exception has rolled back the transaction.


uvicorn.run(pushes, host="127.0.0.1", port=int(os.environ.get("PORT", 8081)), access_log=False)
