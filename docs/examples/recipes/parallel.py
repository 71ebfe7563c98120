"""Prices each order with a slow call. The customers of a push are handled in parallel, each in order."""

import json
import os
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from psycopg_pool import ConnectionPool

pushes = FastAPI()
pool = ConnectionPool(os.environ["DATABASE_URL"], max_size=32, open=True)  # One connection per shard.
with pool.connection() as db:
    db.execute("""CREATE TABLE IF NOT EXISTS positions (cursor text PRIMARY KEY, position text NOT NULL);
                  CREATE TABLE IF NOT EXISTS invoices (id bigserial PRIMARY KEY, invoice json NOT NULL)""")

START = "INSERT INTO positions VALUES (%(cursor)s, %(next)s) ON CONFLICT DO NOTHING"
ADVANCE = "UPDATE positions SET position = %(next)s WHERE cursor = %(cursor)s AND position = %(base)s"
STORE = "INSERT INTO positions VALUES (%s, %s) ON CONFLICT (cursor) DO UPDATE SET position = excluded.position"


def price(customer, cents):
    time.sleep(0.02)  # Your slow call goes here.
    return json.dumps({"customer": customer, "cents": cents, "tax": cents // 5})


@pushes.post("/")
def handle(push: dict, request: Request):
    if "Origin" in request.headers:
        return JSONResponse({}, 403)  # Only a web page sends this header.
    with pool.connection() as db:
        if db.execute(ADVANCE if push["base"] else START, push).rowcount == 0:
            row = db.execute("SELECT position FROM positions WHERE cursor = %(cursor)s", push).fetchone()
            return JSONResponse({"position": row and row[0]}, 409)
        orders = defaultdict(list)
        for record in push["records"]:
            try:
                order = json.loads(record["value"])
                orders[str(order["customer"])].append(int(order["cents"]))
            except (KeyError, TypeError, ValueError, OverflowError) as error:
                db.rollback()
                return JSONResponse({"offset": record["offset"], "reason": f"not an order: {error!r}"}, 422)
        # The block waits for all threads, also after an error, so a retry never overlaps with them.
        with ThreadPoolExecutor(64) as threads:
            groups = threads.map(lambda key: [price(key, cents) for cents in orders[key]], orders)
        db.cursor().executemany("INSERT INTO invoices (invoice) VALUES (%s)", [[it] for group in groups for it in group])
        db.cursor().executemany(STORE, push["positions"].items())
    return {"position": push["next"]}


uvicorn.run(pushes, host="127.0.0.1", port=8081, access_log=False)
