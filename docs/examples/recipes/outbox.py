"""Appends each committed row of the table `outbox` to a stream, exactly once.

outbox.sql groups the rows into batches, and the stream's cursor names the last batch that it has.
This program asks the database for the batch after the cursor, and appends it unless the cursor has
moved. It keeps no state, so any number of copies can run, and each can die at any moment.
"""

import itertools
import json
import logging
import os
import time
from base64 import b64encode
from dataclasses import dataclass
from urllib.parse import quote

import httpx
import psycopg

PUSHER = os.environ.get("PYRAMID_PUSHER", "http://127.0.0.1:7410")
STREAM = os.environ.get("STREAM", "orders")
CURSOR = os.environ.get("CURSOR", "outbox")

STREAM_URL = f"{PUSHER}/v1/streams/{quote(STREAM, safe='')}"
# Each record describes its batch in this header, as `NAME BASE RECORD_COUNT`.
BATCH_HEADER = f"{CURSOR}-batch"
POLL_SECONDS = 0.1
BACKOFF_SECONDS = 1
# Another failover can undo the work of a read, so one that fails does not prove that records are gone.
FULL_READS_MAX = 3

log = logging.getLogger("outbox")
pyramid = httpx.Client(headers={"Pyramid-Version": "1"}, timeout=60, trust_env=False)


class TransientError(Exception):
    """Pyramid has refused a request, but another round can succeed."""


class FatalError(Exception):
    """The outbox cannot continue exactly until an administrator acts."""


@dataclass
class Batch:
    name: str
    base: str
    marks: list[str]


def main():
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    log.setLevel(logging.INFO)
    log.info("starting with the stream %s and the cursor %s, at %s", STREAM, CURSOR, PUSHER)
    while True:
        try:
            check_read_permission()
            with connect() as db:
                while True:
                    time.sleep(run_round(db))
        except (TransientError, httpx.TransportError, psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction) as error:
            log.warning("retrying after %r", error)
            time.sleep(BACKOFF_SECONDS)
        except FatalError as error:
            raise SystemExit(f"{error}; see docs/guides/outbox.md#if-the-outbox-stops") from None


def connect():
    return psycopg.connect(
        os.environ["DATABASE_URL"],
        # Each call is one message and one transaction, and leaves no state in a pooler's session.
        autocommit=True,
        cursor_factory=psycopg.ClientCursor,
        # These settings find the new primary, even if the old one never closes the connection.
        target_session_attrs="read-write",
        connect_timeout=10,
        keepalives_idle=5,
        keepalives_interval=1,
        tcp_user_timeout=10_000,
    )


def run_round(db):
    """Appends at most one batch. Returns the seconds to wait before the next round."""
    cursor = read_cursor()
    base, name = next_batch(db, cursor)
    if base is None:
        reconcile(db, cursor)
        return 0
    rows = db.execute("SELECT mark, key, value FROM outbox_records(%s)", [name]).fetchall() if name else []
    if not rows:
        return POLL_SECONDS
    if not append(encode_batch(name, base, rows), cursor, name):
        return BACKOFF_SECONDS  # Another copy is doing the work.
    return 0


def next_batch(db, cursor):
    """Returns the names of the cursor's batch and of the one after it. Either can be None."""
    try:
        return db.execute("SELECT base_name, batch_name FROM outbox_next_batch(%s, %s, %s)", [STREAM, CURSOR, cursor]).fetchone()
    except psycopg.errors.RaiseException as error:
        raise FatalError(error.diag.message_primary) from None


def reconcile(db, cursor):
    """Copies the batches that the database has lost back from the stream, up to the cursor."""
    (oldest,) = db.execute("SELECT min(number) FROM outbox_batches").fetchone()
    if oldest is None:
        raise FatalError("the table outbox_batches is empty")
    number = cursor.partition(":")[0]
    if not number.isdecimal() or int(number) <= oldest:
        raise FatalError(f"the rows after the cursor have expired: the cursor is {cursor or 'missing'}, and the oldest batch is {oldest}")

    log.warning("the database does not know batch %s, reading the stream", cursor)
    stream = checked(pyramid.get(STREAM_URL)).json()
    # A batch is stored only after its base, so the read has to start at or before the first lost one.
    for offset in search_offsets(stream["first_offset"], stream["next_offset"]):
        for batch in decode_batches(read_records(offset)):
            lost = db.execute("SELECT outbox_store_batch(%s, %s, %s::uuid[])", [batch.base, batch.name, batch.marks])
            for (mark,) in lost:
                log.warning("the database has lost the transaction of the record with the mark %s", mark)
            if batch.name == cursor:
                break
        if db.execute("SELECT 1 FROM outbox_batches WHERE name = %s", [cursor]).fetchone():
            log.warning("the database matches the stream again")
            return
    # A recovery of the Writer may have removed the batch during the search.
    if read_cursor() == cursor:
        raise FatalError(f"cannot tell which rows were sent: records up to batch {cursor} are gone or erased, or came from another database")


def search_offsets(first, end):
    """Yields offsets that are ever further from the end of the stream, down to its first one."""
    distance = 1
    while end - distance > first:
        yield end - distance
        distance *= 2
    yield from itertools.repeat(first, FULL_READS_MAX)


def encode_batch(name, base, rows):
    """Yields a record for each row."""
    for mark, key, value in rows:
        yield {
            "key_encoded": quote(key),
            "value_base64": b64encode(value).decode(),
            "headers": [{"name": "mark", "value": mark}, {"name": BATCH_HEADER, "value": f"{name} {base} {len(rows)}"}],
        }


def decode_batches(records):
    """Yields the complete batches of this outbox. The records of an append are always adjacent.

    An erased record has no mark. Its batch must not count as complete, or its row would be sent again.
    """
    for description, group in itertools.groupby(records, lambda record: header(record, BATCH_HEADER)):
        match description.split():
            case [name, base, record_count]:
                marks = {header(record, "mark") for record in group}
                if str(len(marks)) == record_count:
                    yield Batch(name, base, list(marks))


def header(record, name):
    return next((it.get("value", "") for it in record["headers"] if it["name"] == name), "")


def read_cursor():
    """Returns the value of the cursor, which is empty if it does not exist."""
    response = pyramid.post(f"{STREAM_URL}/records", headers={"Pyramid-Cursor": quote(CURSOR)})
    return checked(response, allow="WRONG_CURSOR").json()["cursor_value"] or ""


def append(records, cursor, next_cursor):
    """Appends the records and moves the cursor, in one step. Returns False if it has another value."""
    headers = {
        "Content-Type": "application/vnd.pyramid.records+jsonl",
        "Pyramid-Cursor": quote(CURSOR),
        "Pyramid-Cursor-Base": cursor,
        "Pyramid-Cursor-Next": next_cursor,
    }
    response = pyramid.post(f"{STREAM_URL}/records", headers=headers, content="\n".join(map(json.dumps, records)))
    return checked(response, allow="WRONG_CURSOR").is_success


def read_records(offset):
    """Yields the records from an offset to the end, except for those that are gone for good."""
    while True:
        with pyramid.stream("GET", f"{STREAM_URL}/records", params={"offset": offset}) as response:
            for line in map(json.loads, response.iter_lines()):
                if problem := line if response.is_error else line.get("error"):
                    break
                yield line
            else:
                return
        match problem:
            case {"reason": "TRIMMED", "first_offset": after_gap} | {"reason": "DAMAGED", "next_offset": after_gap}:
                offset = after_gap
            case _:
                raise error_for(problem)


def check_read_permission():
    """Only `reconcile` reads, so a missing permission would otherwise show up during a failover."""
    checked(pyramid.get(f"{STREAM_URL}/records", params={"last": 0}))


def checked(response, allow=None):
    """Returns the response if it is a success or has the allowed reason."""
    if response.is_error and response.json()["reason"] != allow:
        raise error_for(response.json())
    return response


def error_for(problem):
    message = f"stream {STREAM}: {problem['reason']}: {problem['detail']}"
    # The next round reads the cursor, which shows what an unknown effect or a recovery has left.
    is_in_doubt = problem["effect"] == "UNKNOWN" and problem["reason"] != "DAMAGED"
    was_recovered = problem["reason"] in ("EPOCH_CHANGED", "EPOCH_UNKNOWN", "AHEAD_OF_STREAM")
    if problem["retry"] or is_in_doubt or was_recovered:
        return TransientError(message)
    return FatalError(message)


if __name__ == "__main__":
    main()
