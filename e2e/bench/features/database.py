"""The features in PostgreSQL: the outbox, the capture of a table, the replay and the review."""

import json
import time
from typing import Any

import psycopg

from .appends import ONE_BY_ONE
from .checks import expect, until
from .delivery import SUBSCRIPTION, subscribe
from .dev import Dev
from .handlers import HttpHandler, SqlHandler
from .harness import Trial, case, small_case
from .protocol import from_read
from .shapes import ALL_SHAPES, HOT_KEY, MANY_STREAMS, ORDERS, STREAM, VALUE_SHAPES, Record

Connection = psycopg.Connection[Any]

# A row costs more than a record, so the cases have this share of the usual count.
ROWS = 0.25
# After this time without records, the pusher has made its last prompt check of a position, and polls least often.
QUIET_SECONDS = 3
PUBLISH_ONE = "SELECT pyramid_publish(%s, key => %s::bytea, value => %s::bytea)"
PUBLISH_STAGED = "SELECT count(pyramid_publish(stream, key => nullif(key, ''), value => value)) FROM staged"
PUBLISH_INVOICES = """SELECT count(pyramid_publish('invoices', key => it->>'key', value => it->>'value'))
                      FROM json_array_elements(%s::json->'records') AS it"""
CAPTURE = f"SELECT pyramid_capture('payment', '{STREAM}', columns => '{{amount,note}}')"
REPLAY_ONE = "SELECT pyramid_replay(%s::text || ':' || %s::text)"
LAST_ORDER: Record = (b"customer-last", b"{}")


def outbox_flags(url: str, *streams: str) -> list[str]:
    return [f"--outbox={','.join(streams)}", f"--outbox-url={url}"]


def wait_until_sending(dev: Dev) -> None:
    def is_sending() -> bool:
        return all([it["state"] for it in stream["outboxes"]] == ["SENDING"] for stream in dev.cli_json("stream", "list"))

    until("the outbox is sending", is_sending, step_seconds=0.02)


def start_outbox(trial: Trial) -> tuple[Dev, Connection]:
    url = trial.create_database()
    dev = trial.start_dev(*outbox_flags(url, *trial.streams))
    wait_until_sending(dev)
    return dev, trial.connect(url)


def stage(trial: Trial, database: Connection) -> None:
    """Loads the records into a table, so that one statement can publish them without a client."""
    database.execute("CREATE UNLOGGED TABLE staged (stream text, key bytea, value bytea)")
    with database.cursor().copy("COPY staged FROM STDIN") as copy:
        for stream, records in trial.streams.items():
            for record in records:
                copy.write_row((stream, *record))


@case("append", "sql", ALL_SHAPES, ROWS)
def publish(trial: Trial) -> None:
    dev, database = start_outbox(trial)
    stage(trial, database)
    with trial.timed():
        database.execute(PUBLISH_STAGED)
        for stream, records in trial.streams.items():
            dev.wait_for_records(stream, len(records))
    dev.check(trial.streams)


@case("append-one", "sql", share=ONE_BY_ONE)
def publish_one(trial: Trial) -> None:
    dev, database = start_outbox(trial)
    with trial.timed():
        for record in trial.records:
            database.execute(PUBLISH_ONE, [STREAM, *record])
        dev.wait_for_records(STREAM, trial.count)
    dev.check(trial.streams)


@small_case("publish-after-quiet", "sql")
def publish_after_quiet(trial: Trial) -> None:
    dev, database = start_outbox(trial)
    time.sleep(QUIET_SECONDS)
    with trial.timed():
        database.execute(PUBLISH_ONE, [STREAM, *LAST_ORDER])
        dev.wait_for_records(STREAM, 1)
    dev.check({STREAM: [LAST_ORDER]})


@case("wait-outbox", "cli", share=ROWS)
def wait_for_outbox(trial: Trial) -> None:
    url, handler = trial.create_database(), HttpHandler()
    dev, database = subscribe(trial, handler, *outbox_flags(url, STREAM)), trial.connect(url)
    wait_until_sending(dev)
    stage(trial, database)
    database.execute(PUBLISH_STAGED)
    with trial.timed():
        dev.cli("sub", "wait", SUBSCRIPTION)
    handler.check(trial.streams)


def start_with_table(trial: Trial, rows: int) -> tuple[Dev, Connection]:
    dev, database = start_outbox(trial)
    database.execute("CREATE TABLE payment (id bigint PRIMARY KEY, amount bigint NOT NULL, note text NOT NULL)")
    insert_payments(database, rows)
    database.execute("ANALYZE payment")
    return dev, database


def insert_payments(database: Connection, rows: int) -> None:
    database.execute("INSERT INTO payment SELECT id, id, md5(id::text) FROM generate_series(1, %s) AS id", [rows])


def capture(dev: Dev, database: Connection, rows: int) -> None:
    database.execute(CAPTURE)
    dev.wait_for_records(STREAM, rows)


def wait_until_live(database: Connection) -> None:
    until("the capture is live", lambda: database.execute("SELECT state FROM pyramid_captures()").fetchone() == ("live",))


def check_copy(dev: Dev, database: Connection) -> None:
    """Fails unless the last record of each key is the table's row."""
    copy = [json.loads(it) for it in dict(from_read(dev.grpc.read(STREAM))).values() if it]
    rows = [it for (it,) in database.execute("SELECT to_json(payment) FROM payment ORDER BY id")]
    expect(sorted(copy, key=lambda it: it["id"]), rows, "the copy of the table")


@case("capture", "sql-backfill", share=ROWS)
def backfill(trial: Trial) -> None:
    dev, database = start_with_table(trial, trial.count)
    with trial.timed():
        capture(dev, database, trial.count)
    check_copy(dev, database)


@case("capture", "sql-insert", share=ROWS)
def capture_inserts(trial: Trial) -> None:
    dev, database = start_with_table(trial, 0)
    capture(dev, database, 0)
    wait_until_live(database)
    with trial.timed():
        insert_payments(database, trial.count)
        dev.wait_for_records(STREAM, trial.count)
    check_copy(dev, database)


@case("capture-update", "sql", [HOT_KEY], share=ONE_BY_ONE)
def capture_updates(trial: Trial) -> None:
    dev, database = start_with_table(trial, 1)
    capture(dev, database, 1)
    wait_until_live(database)
    with trial.timed():
        for _ in range(trial.count):
            database.execute("UPDATE payment SET amount = amount + 1")
        dev.wait_for_records(STREAM, 1 + trial.count)
    check_copy(dev, database)


@case("capture", "sql-delete", share=ROWS)
def capture_deletes(trial: Trial) -> None:
    dev, database = start_with_table(trial, 0)
    capture(dev, database, 0)
    wait_until_live(database)
    insert_payments(database, trial.count)
    dev.wait_for_records(STREAM, trial.count)
    with trial.timed():
        database.execute("DELETE FROM payment")
        dev.wait_for_records(STREAM, 2 * trial.count)
    check_copy(dev, database)


@case("repair", "cli", share=ROWS)
def repair(trial: Trial) -> None:
    """A tenth of the rows have changed while the triggers were off."""
    dev, database = start_with_table(trial, trial.count)
    database.execute("UPDATE pyramid_outbox_settings SET backfill_share = 1")
    capture(dev, database, trial.count)
    wait_until_live(database)
    database.execute(f"""SELECT pyramid_uncapture('{STREAM}'); UPDATE payment SET amount = 0 WHERE id % 10 = 1;
                         UPDATE pyramid_outbox_settings SET backfill_share = 0; {CAPTURE}""")
    with trial.timed():
        dev.cli("outbox", "repair", STREAM, "--yes")
    check_copy(dev, database)


def start_handler(trial: Trial, publishes: bool = False) -> tuple[Dev, Connection, SqlHandler]:
    """Returns a handler that has applied the trial's records, and then forgotten them."""
    url = trial.create_database()
    handler = SqlHandler(trial.connect(url), PUBLISH_INVOICES if publishes else "")
    dev = subscribe(trial, handler, *(outbox_flags(url, "invoices") if publishes else []))
    dev.append_all(trial.streams)
    handler.wait_for(trial.count)
    handler.forget()
    return dev, trial.connect(url), handler


def replay_with_next_record(trial: Trial, dev: Dev, database: Connection, handler: SqlHandler) -> None:
    database.execute("SELECT pyramid_replay(%s)", [SUBSCRIPTION])
    dev.append_all({STREAM: [LAST_ORDER]})
    handler.wait_for(trial.count + 1)


@case("replay", "sql", VALUE_SHAPES)
def replay(trial: Trial) -> None:
    dev, database, handler = start_handler(trial)
    with trial.timed():
        replay_with_next_record(trial, dev, database, handler)
    handler.check({STREAM: [*trial.records, LAST_ORDER]})


@small_case("replay-after-quiet", "sql")
@case("replay-one-of-200-streams", "sql", [MANY_STREAMS], share=0)
def replay_after_quiet(trial: Trial) -> None:
    """No record and no command tells the pusher of the replay."""
    _, database, handler = start_handler(trial)
    stream, records = next(iter(trial.streams.items()))
    time.sleep(QUIET_SECONDS)
    with trial.timed():
        database.execute(REPLAY_ONE, [SUBSCRIPTION, stream])
        handler.wait_for(len(records))
    handler.check({stream: records})


@case("wait-after-replay", "cli", [ORDERS, MANY_STREAMS])
def wait_after_replay(trial: Trial) -> None:
    """Only the first stream is replayed."""
    dev, database, handler = start_handler(trial)
    stream, records = next(iter(trial.streams.items()))
    with trial.timed():
        database.execute(REPLAY_ONE, [SUBSCRIPTION, stream])
        dev.cli("sub", "wait", SUBSCRIPTION)
    handler.check({stream: records})


@case("review", "cli", share=0.1)
def review(trial: Trial) -> None:
    """A replay has made the handler publish all its invoices again."""
    def count_withheld() -> int:
        [(count,)] = database.execute("SELECT count(*) FROM pyramid_outbox_withheld()")
        return count

    dev, database, handler = start_handler(trial, publishes=True)
    dev.wait_for_records("invoices", trial.count)
    replay_with_next_record(trial, dev, database, handler)
    until("the repeats are withheld", lambda: count_withheld() >= trial.count, step_seconds=0.05)
    with trial.timed():
        dev.cli("outbox", "review", "invoices", "--release=new", "--yes")
    expect(count_withheld(), 0, "the withheld rows")
    dev.wait_for_records("invoices", trial.count + 1)
    dev.check({"invoices": [*trial.records, LAST_ORDER]})
