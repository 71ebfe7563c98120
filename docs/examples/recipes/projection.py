"""Adds up the orders of each customer in PostgreSQL."""

import json
import os

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from psycopg import DataError
from psycopg_pool import ConnectionPool

# This application serves only the pusher. Your public API is another one, on another port.
pushes = FastAPI()
pool = ConnectionPool(os.environ["DATABASE_URL"], max_size=32, open=True)  # One connection per shard.
with pool.connection() as db:
    db.execute("""CREATE TABLE IF NOT EXISTS positions (cursor text PRIMARY KEY, position text NOT NULL);
                  CREATE TABLE IF NOT EXISTS totals (customer text PRIMARY KEY, cents bigint NOT NULL)""")

START = "INSERT INTO positions VALUES (%(cursor)s, %(next)s) ON CONFLICT DO NOTHING"
ADVANCE = "UPDATE positions SET position = %(next)s WHERE cursor = %(cursor)s AND position = %(base)s"
STORE = "INSERT INTO positions VALUES (%s, %s) ON CONFLICT (cursor) DO UPDATE SET position = excluded.position"
ADD = "INSERT INTO totals VALUES (%s, %s) ON CONFLICT (customer) DO UPDATE SET cents = totals.cents + excluded.cents"


@pushes.post("/")
def handle(push: dict, request: Request):
    if "Origin" in request.headers:
        return JSONResponse({}, 403)  # Only a web page sends this header.
    with pool.connection() as db:
        # This compares the position, and locks it until the commit at the end of the block.
        if db.execute(ADVANCE if push["base"] else START, push).rowcount == 0:
            row = db.execute("SELECT position FROM positions WHERE cursor = %(cursor)s", push).fetchone()
            return JSONResponse({"position": row and row[0]}, 409)
        try:
            orders = []
            for record in push["records"]:
                order = json.loads(record["value"])
                orders.append((str(order["customer"]), int(order["cents"]), record))
            # All pushes lock their rows in the same order, so parallel ones cannot deadlock.
            for customer, cents, record in sorted(orders, key=lambda it: it[0]):
                db.execute(ADD, [customer, cents])
        except (KeyError, TypeError, ValueError, OverflowError, DataError) as error:
            db.rollback()
            return JSONResponse({"offset": record["offset"], "reason": f"not an order: {error!r}"}, 422)
        db.cursor().executemany(STORE, push["positions"].items())
    return {"position": push["next"]}


uvicorn.run(pushes, host="127.0.0.1", port=8081, access_log=False)
