"""Stores each order in PostgreSQL exactly once, also if it was parked first."""

import json
import os
from base64 import b64decode
from hashlib import sha256

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from psycopg import DataError
from psycopg_pool import ConnectionPool

pushes = FastAPI()
pool = ConnectionPool(os.environ["DATABASE_URL"], max_size=32, open=True)  # One connection per shard.
with pool.connection() as db:
    db.execute("""CREATE TABLE IF NOT EXISTS positions (cursor text PRIMARY KEY, position text NOT NULL);
                  CREATE TABLE IF NOT EXISTS missed (position text PRIMARY KEY);
                  CREATE TABLE IF NOT EXISTS orders (customer text NOT NULL, cents bigint NOT NULL)""")

PARKING_STREAM = os.environ.get("PARKING_STREAM", "orders-parked")
START = "INSERT INTO positions VALUES (%(cursor)s, %(next)s) ON CONFLICT DO NOTHING"
ADVANCE = "UPDATE positions SET position = %(next)s WHERE cursor = %(cursor)s AND position = %(base)s"
STORE = "INSERT INTO positions VALUES (%s, %s) ON CONFLICT (cursor) DO UPDATE SET position = excluded.position"
SPLIT_MARKER = 9007199254740000  # The offset of a marker is this plus the number of shards.


def stored(db, cursor):
    row = db.execute("SELECT position FROM positions WHERE cursor = %s", [cursor]).fetchone()
    return row and row[0]


def position_of_shard(db, stream, record):
    """Returns the position of the shard of `stream` that has the record's key."""
    key = record["key"].encode() if "key" in record else b64decode(record.get("key_base64", ""))
    position = stored(db, stream)
    while position and (shards := int(position.split(":")[2]) - SPLIT_MARKER) > 0:
        position = stored(db, f"{stream}#{sha256(key).digest()[0] % shards}/{shards}")
    return position


def may_reach(position, original):
    """Returns whether a later push can still deliver or omit the record at `original`."""
    if position is None:
        return True
    (stream, epoch, offset), wanted = [[int(n) for n in it.split(":")] for it in (position, original)]
    return stream == wanted[0] and epoch <= wanted[1] and offset <= wanted[2]


@pushes.post("/")
def handle(push: dict, request: Request):
    if "Origin" in request.headers:
        return JSONResponse({}, 403)  # Only a web page sends this header.
    with pool.connection() as db:
        if db.execute(ADVANCE if push["base"] else START, push).rowcount == 0:
            return JSONResponse({"position": stored(db, push["cursor"])}, 409)
        if push.get("omitted", {}).get("cause") == "parked":
            db.execute("INSERT INTO missed VALUES (%(position)s) ON CONFLICT DO NOTHING", push["omitted"])
        for record in push["records"]:
            headers = {header["name"]: header.get("value") for header in record["headers"]}
            if ("parked-position" in headers) != (push["stream"] == PARKING_STREAM):
                db.rollback()
                return JSONResponse({"error": f"parked copies, and only they, must come from PARKING_STREAM ({PARKING_STREAM})"}, 500)
            if push["stream"] == PARKING_STREAM:
                original = headers["parked-position"]
                if may_reach(position_of_shard(db, headers["parked-stream"], record), original):
                    db.rollback()
                    return JSONResponse({}, 503)
                if db.execute("DELETE FROM missed WHERE position = %s", [original]).rowcount == 0:
                    continue  # The original or an earlier copy was applied.
            try:
                order = json.loads(record["value"])
                db.execute("INSERT INTO orders VALUES (%s, %s)", [str(order["customer"]), int(order["cents"])])
            except (KeyError, TypeError, ValueError, OverflowError, DataError) as error:
                db.rollback()
                return JSONResponse({"offset": record["offset"], "reason": f"not an order: {error!r}"}, 422)
        db.cursor().executemany(STORE, push["positions"].items())
    return {"position": push["next"]}


uvicorn.run(pushes, host="127.0.0.1", port=8081, access_log=False)
