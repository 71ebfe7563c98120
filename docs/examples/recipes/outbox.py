"""Appends each committed row of the table `outbox` to the stream `orders`, exactly once."""

import json
import os
import time

import httpx
import psycopg

TABLE = "CREATE TABLE IF NOT EXISTS outbox (id bigserial PRIMARY KEY, key text, value text NOT NULL, sequence bigint, producer text)"
NUMBER = """UPDATE outbox SET sequence = %s + batch.n - 1, producer = %s
            FROM (SELECT id, row_number() OVER (ORDER BY id) n FROM outbox ORDER BY id LIMIT 100) batch
            WHERE outbox.id = batch.id AND NOT EXISTS (SELECT FROM outbox WHERE sequence IS NOT NULL)"""

pyramid = httpx.Client(base_url="http://127.0.0.1:7410/v1", headers={"Pyramid-Version": "1"}, timeout=60)
db = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
db.execute("SELECT pg_advisory_lock(7410)")  # Other replicas wait here, instead of fencing this one.
db.execute(TABLE)
# If rows may have been sent, the Writer must still know the producer.
sent_by = db.execute("SELECT producer FROM outbox WHERE sequence IS NOT NULL").fetchone()
resume = {"resume": sent_by[0]} if sent_by else {"allow_restart": "true"}
producer = pyramid.post("/streams/orders/producers/outbox", params=resume).raise_for_status().json()
written = producer["next_sequence"]
db.execute("UPDATE outbox SET sequence = NULL WHERE sequence >= %s", [written])  # These were not written.
while True:
    db.execute("DELETE FROM outbox WHERE sequence < %s", [written])
    db.execute(NUMBER, [written, producer["producer"]])  # The numbers are committed before the rows are sent.
    rows = db.execute("SELECT sequence, key, value FROM outbox WHERE sequence IS NOT NULL ORDER BY 1").fetchall()
    if not rows:
        time.sleep(0.1)
        continue
    headers = {"Content-Type": "application/vnd.pyramid.records+jsonl",
               "Pyramid-Producer": producer["producer"], "Pyramid-Sequence": str(rows[0][0])}
    lines = "\n".join(json.dumps({"key": key, "value": value}) for _, key, value in rows)
    pyramid.post("/streams/orders/records", content=lines, headers=headers).raise_for_status()
    written = rows[-1][0] + 1
