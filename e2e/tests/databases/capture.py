"""What the tests of captured tables share: the guide's line, and a model of a pusher and its stream."""

import json
import re

from harness import ROOT

GUIDE = (ROOT / "docs/guides/capture-a-table.md").read_text()
TARGET = "a/7"


def from_guide(text):
    """Returns the guide's first code block that has this text."""
    return next(it for it in re.findall(r"(?s)```\w+\n(.*?)```", GUIDE) if text in it)


CAPTURE_LINE = from_guide("pyramid_capture(")


def require_capture(test, db):
    if db.value("SELECT current_setting('server_version_num')::integer") < 140000:
        test.skipTest("a capture needs PostgreSQL 14")


def last_rows(records):
    """Returns what a consumer has after these pairs of a key and a value."""
    return {key: json.loads(value) for key, value in dict(records).items() if value}


def steps_back(records):
    """Returns the records that take a key back to an older `version`, or that revive a deleted one."""
    floors, found = {}, []
    for key, value in records:
        version = json.loads(value)["version"] if value else None
        if version is None:
            floors[key] = int(floors.get(key, 0)) + 0.5
        elif version < floors.get(key, 0):
            found.append((key, value))
        else:
            floors[key] = version
    return found


class ModelPusher:
    """Makes the calls of a pusher on one connection, and keeps the stream in a list."""

    def __init__(self, connection, stream):
        self.connection = connection
        self.stream = stream
        self.batches = []
        connection.execute("SELECT pyramid_outbox_claim(ARRAY[%s], 'model', NULL)", [stream])
        [self.identity] = connection.execute("SELECT database_id FROM pyramid_outbox_settings").fetchone()

    def cursor(self):
        return self.batches[-1][0] if self.batches else ""

    def records(self):
        return [record for _, records in self.batches for record in records]

    def call(self, function, *more):
        arguments = ", ".join([f"'{self.stream}', '{self.identity}', '{TARGET}', 0, '{self.cursor()}'", *more])
        return f"pyramid_outbox_{function}({arguments})"

    def step(self):
        """Takes a step of the backfill, and returns whether it could."""
        return self.connection.execute(f"SELECT last_number IS NOT NULL FROM {self.call('backfill', 'NULL')}").fetchone()[0]

    def send(self):
        """Appends the next batch, and returns whether there was work."""
        outcome, base, name = self.connection.execute(f"SELECT outcome, base_name, batch_name FROM {self.call('next_batch')}").fetchone()
        if outcome == "batch":
            rows = self.connection.execute("SELECT key, value FROM pyramid_outbox_records(%s, %s, 2000000)", [self.stream, name])
            self.batches.append((name, [(key.decode(), value.decode()) for key, value in rows]))
        elif outcome == "changed":
            self.connection.execute("SELECT pyramid_outbox_discard(%s, %s)", [self.stream, name])
        elif outcome == "vanished":
            self.batches.append((base, []))
        elif outcome != "nothing":
            raise AssertionError(outcome)
        return outcome != "nothing"

    def archive(self):
        while self.connection.execute("SELECT has_more FROM pyramid_outbox_expire(%s, %s)", [self.stream, self.cursor()]).fetchone()[0]:
            pass

    def state(self):
        return self.connection.execute("SELECT state FROM pyramid_captures() WHERE stream = %s", [self.stream]).fetchone()[0]

    def finish(self):
        """Sends all that can be sent, and returns what a consumer then has."""
        while self.send() or self.step():
            pass
        return last_rows(self.records())
