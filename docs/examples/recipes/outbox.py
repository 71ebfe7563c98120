"""Appends each committed row of the table `outbox` to the stream `orders`, exactly once."""

import json
import os
import time

import httpx
import psycopg

TABLE = """CREATE TABLE IF NOT EXISTS outbox (id bigserial PRIMARY KEY, key text, value text NOT NULL,
           number bigint UNIQUE, mark text UNIQUE, sent timestamptz, UNIQUE (sent, number))"""
NUMBER = """UPDATE outbox SET number = n + (SELECT coalesce(max(number), 0) FROM outbox), mark = gen_random_uuid()
            FROM (SELECT id, row_number() OVER (ORDER BY id) n FROM outbox WHERE number IS NULL) new WHERE outbox.id = new.id"""
EXPIRE = "DELETE FROM outbox WHERE number < (SELECT max(number) FROM outbox WHERE sent < now() - interval '1 day' AND number <= %s)"

headers = {"Pyramid-Version": "1", "Pyramid-Cursor": "outbox", "Content-Type": "application/vnd.pyramid.records+jsonl"}
pyramid = httpx.Client(base_url="http://127.0.0.1:7410/v1/streams/orders", headers=headers, timeout=60)
db = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
db.execute("SELECT pg_advisory_lock(7410);" + TABLE)  # Other copies of this program wait here.
# Without these, the request only reads the cursor: the mark of the last row in the stream.
lines = []
move = {}
while True:
    response = pyramid.post("/records", content="\n".join(lines), headers=move)
    if "cursor_value" not in response.json():
        raise SystemExit(response.text)
    base = response.json()["cursor_value"] or ""
    last = db.execute("SELECT number FROM outbox WHERE mark = %s", [base]).fetchone() if base else [0]
    if not last:
        raise SystemExit(f"no row has the mark {base}; was the database restored? See docs/guides/outbox.md")
    db.execute("UPDATE outbox SET sent = now() WHERE sent IS NULL AND number <= %s", last)
    db.execute(EXPIRE, last)
    db.execute(NUMBER)
    rows = db.execute("SELECT mark, key, value FROM outbox WHERE number > %s ORDER BY number LIMIT 100", last).fetchall()
    lines = [json.dumps({"key": key, "value": value, "headers": [{"name": "mark", "value": mark}]}) for mark, key, value in rows]
    move = {"Pyramid-Cursor-Base": base, "Pyramid-Cursor-Next": rows[-1][0]} if rows else {}
    time.sleep(0 if rows else 0.1)
