"""Two services of a chain, which stay exact when a database goes back.

`chain.py billing` consumes `orders`, and publishes an invoice for each order to `invoices`.
`chain.py accounting` consumes `invoices`.
Each needs its own DATABASE_URL and PORT. First apply the migration: pyramid sql postgresql | psql "$DATABASE_URL"
"""

import json
import os
import sys
from urllib.parse import unquote

import uvicorn
from fastapi import FastAPI, Header
from psycopg.types.json import Jsonb
from psycopg_pool import ConnectionPool

TABLES = """CREATE TABLE IF NOT EXISTS invoices (
    customer text NOT NULL, cents bigint NOT NULL, added_at timestamptz DEFAULT clock_timestamp())"""
# These options notice a database that has gone silent, and work with every version of PgBouncer.
CONNECTION = {"connect_timeout": 10, "keepalives_idle": 10, "keepalives_interval": 5, "tcp_user_timeout": 30_000,
              "prepare_threshold": None}

pool = ConnectionPool(os.environ["DATABASE_URL"], kwargs=CONNECTION, max_size=36, open=True)
with pool.connection() as db:
    db.execute("SELECT pg_advisory_xact_lock(hashtext('create tables'))")  # Pods can start at the same time.
    db.execute(TABLES)


def accounting(db, record):
    invoice = json.loads(record["value"])
    db.execute("INSERT INTO invoices VALUES (%s, %s)", [invoice["customer"], invoice["cents"]])


def billing(db, record):
    order = json.loads(record["value"])
    db.execute("INSERT INTO invoices VALUES (%s, %s)", [order["customer"], order["cents"]])
    invoice = {"customer": order["customer"], "cents": order["cents"]}
    db.execute("SELECT pyramid_publish('invoices', key => %s, value => %s)", [record.get("key"), Jsonb(invoice)])


def forget_customer(db, key):
    """Applies a deletion event, and passes it on."""
    if "\0" in key:
        return  # No customer has this key, because PostgreSQL's text cannot hold a NUL.
    db.execute("DELETE FROM invoices WHERE customer = %s", [key])
    if apply_record is billing:
        db.execute("SELECT pyramid_publish('invoices', key => %s, value => '')", [key])


apply_record = {"billing": billing, "accounting": accounting}[sys.argv[1]]
pushes = FastAPI()  # This is only for the pusher. Serve your public API on another port.

@pushes.post("/")
def handle(push: dict, pyramid_ticket: str = Header()):
    with pool.connection() as db, db.transaction():
        if db.execute("SELECT pyramid_begin(%s)", [pyramid_ticket]).fetchone()[0]:
            for record in push["records"]:
                key = record.get("key") or unquote(record.get("key_encoded", ""))
                if record.get("value") == "" and key:
                    forget_customer(db, key)
                else:
                    apply_record(db, record)
        return db.execute("SELECT pyramid_finish()").fetchone()[0]

uvicorn.run(pushes, host="127.0.0.1", port=int(os.environ.get("PORT", 8081)), access_log=False)
