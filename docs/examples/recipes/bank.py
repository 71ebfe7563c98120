"""A bank whose source of truth is a stream. Run it for the projection, and import it for the commands."""

import json
import os
import time
from contextlib import suppress
from urllib.parse import quote

import httpx
import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from psycopg_pool import ConnectionPool

STREAM = os.environ.get("STREAM", "accounts")  # On Kubernetes, this includes the namespace.
PATH = f"/streams/{quote(STREAM, safe='')}"
TABLES = """CREATE TABLE IF NOT EXISTS positions (cursor text PRIMARY KEY, position text NOT NULL);
            CREATE TABLE IF NOT EXISTS balances (account text PRIMARY KEY, cents numeric NOT NULL);
            CREATE TABLE IF NOT EXISTS commands (id text PRIMARY KEY)"""
START = "INSERT INTO positions VALUES (%(cursor)s, %(next)s) ON CONFLICT DO NOTHING"
ADVANCE = "UPDATE positions SET position = %(next)s WHERE cursor = %(cursor)s AND position = %(base)s"
STORE = "INSERT INTO positions VALUES (%s, %s) ON CONFLICT (cursor) DO UPDATE SET position = excluded.position"
ADD = """INSERT INTO balances VALUES (%(account)s, %(cents)s)
         ON CONFLICT (account) DO UPDATE SET cents = balances.cents + excluded.cents"""
# This is one statement, so that the state is exactly that at the position.
LOAD = """SELECT position, EXISTS (SELECT FROM commands WHERE id = %s),
                 (SELECT coalesce(json_object_agg(account, cents), '{}') FROM balances WHERE account = ANY(%s))
          FROM positions WHERE cursor = %s"""

pushes = FastAPI()
pool = ConnectionPool(os.environ["DATABASE_URL"], max_size=16, open=True)
pyramid = httpx.Client(base_url="http://127.0.0.1:7410/v1", headers={"Pyramid-Version": "1"}, timeout=60)


@pushes.post("/")
def project(push: dict, request: Request):
    if "Origin" in request.headers:
        return JSONResponse({}, 403)  # Only a web page sends this header.
    with pool.connection() as db:
        if db.execute(ADVANCE if push["base"] else START, push).rowcount == 0:
            row = db.execute("SELECT position FROM positions WHERE cursor = %(cursor)s", push).fetchone()
            return JSONResponse({"position": row and row[0]}, 409)
        events = [json.loads(record["value"]) | {"account": record["key"]} for record in push["records"]]
        db.cursor().executemany(ADD, events)
        db.cursor().executemany("INSERT INTO commands VALUES (%(command)s) ON CONFLICT DO NOTHING", events)
        db.cursor().executemany(STORE, push["positions"].items())
    return {"position": push["next"]}


def deposit(command, account, cents):
    if cents <= 0:
        raise ValueError("a deposit needs a positive amount")
    return execute(command, {account: cents})


def transfer(command, source, target, cents):
    if cents <= 0 or source == target:
        raise ValueError("a transfer needs a positive amount and two accounts")
    return execute(command, {source: -cents, target: cents})


def execute(command, changes):
    """Changes the balances once per command id. Returns False if one would become negative."""
    events = [{"key": account, "value": json.dumps({"command": command, "cents": cents})} for account, cents in changes.items()]
    has_caught_up = False
    while True:
        with pool.connection() as db:
            row = db.execute(LOAD, [command, list(changes), STREAM]).fetchone()
        if not row:
            raise RuntimeError(f"the projection has no position for {STREAM}; check STREAM and the subscription")
        position, is_done, balances = row
        if is_done:
            return True  # An earlier attempt was written, and its response was lost.
        if all(balances.get(account, 0) + cents >= 0 for account, cents in changes.items()):
            headers = {"Content-Type": "application/vnd.pyramid.records+jsonl", "Pyramid-Unchanged-Since": position}
            wait_for = send("POST", "/records", content="\n".join(map(json.dumps, events)), headers=headers).get("wait_for")
            if not wait_for:
                return True
        elif has_caught_up:
            return False
        else:  # The projection may lack a deposit, so decline only after it has reached the end.
            wait_for = send("GET", "")["next"]
            has_caught_up = True
        send("GET", "/applied", params={"position": wait_for})


def send(method, path, **options):
    """Resends the same request until the answer is definite. Returns a success or KEY_CHANGED."""
    while True:
        with suppress(httpx.TransportError):
            response = pyramid.request(method, PATH + path, **options)
            body = response.json()
            if response.is_success or body["reason"] == "KEY_CHANGED":
                return body
            if path == "/applied" and response.status_code == 504:
                raise TimeoutError("the projection is behind or halted; see `pyramid sub status`, and repeat the command")
            if body["effect"] == "NO_EFFECT" and not body["retry"]:
                raise RuntimeError(body["detail"])
        time.sleep(0.1)


if __name__ == "__main__":
    with pool.connection() as db:
        db.execute(TABLES)
    uvicorn.run(pushes, host="127.0.0.1", port=8081, access_log=False)
