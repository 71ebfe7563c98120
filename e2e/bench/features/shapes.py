"""The records of the cases, and their encodings. Equal arguments always give equal records."""

import json
import random
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

# A key, which is empty if the record has none, and a value. No value contains a newline.
Record = tuple[bytes, bytes]
Streams = dict[str, list[Record]]

STREAM = "orders"
BATCH_RECORDS_MAX = 1000
BATCH_BYTES_MAX = 900_000


@dataclass(frozen=True)
class Shape:
    name: str
    usual_count: int
    record: Callable[[int], Record]
    stream_count: int = 1
    is_json: bool = True

    @property
    def stream_names(self) -> list[str]:
        return [STREAM] if self.stream_count == 1 else [f"{STREAM}-{number}" for number in range(self.stream_count)]


def order(number: int, customer: int, size: int = 200) -> Record:
    """The value is JSON, and has the key in the field `customer`."""
    key = b"customer-%d" % customer
    start = b'{"customer":"%s","order":%d,"token":"%016x","note":"' % (key, number, number * 0x9E3779B97F4A7C15 % 2**64)
    return key, start.ljust(size - 2, b"x") + b'"}'


def document(number: int) -> Record:
    return b"", b'{"scan":"%s"}' % random.Random(number).randbytes(128 << 10).hex().encode()


def noise(number: int) -> Record:
    return b"", b"\xff" + random.Random(number).randbytes(1023).replace(b"\n", b"\0")


ORDERS = Shape("orders", 10_000, lambda number: order(number, number % 1000))
TINY = Shape("tiny", 20_000, lambda number: (b"", b"%d" % (number % 1000)))
LARGE = Shape("large", 12, document)
RANDOM = Shape("random", 2_000, noise, is_json=False)
HOT_KEY = Shape("hot-key", 10_000, lambda number: order(number, 0))
MILLION_KEYS = Shape("million-keys", 100_000, lambda number: (b"%d" % number, b'{"customer":"%d"}' % number))
MANY_STREAMS = Shape("200-streams", 10_000, ORDERS.record, stream_count=200)

VALUE_SHAPES = (ORDERS, TINY, LARGE, RANDOM)
ONE_STREAM_SHAPES = (*VALUE_SHAPES, HOT_KEY, MILLION_KEYS)
ALL_SHAPES = (*ONE_STREAM_SHAPES, MANY_STREAMS)


@cache
def generate(shape: Shape, count: int) -> Streams:
    """Deals the records out to the streams. The caller must not change the result."""
    names = shape.stream_names
    return {name: [shape.record(number) for number in range(first, count, len(names))] for first, name in enumerate(names[:count])}


def batches(streams: Streams, records_max: int = BATCH_RECORDS_MAX) -> Iterator[tuple[str, list[Record]]]:
    for name, records in streams.items():
        step = min(records_max, BATCH_BYTES_MAX // len(records[-1][1]))
        for start in range(0, len(records), step):
            yield name, records[start:start + step]


def value_lines(records: Sequence[Record]) -> bytes:
    return b"".join(value + b"\n" for _, value in records)


def to_json_lines(records: Sequence[Record]) -> bytes:
    def line(key: bytes, value: bytes) -> bytes:
        field = b'"value":"%s"' % value.replace(b'"', b'\\"') if value.isascii() else b'"value_base64":"%s"' % b64encode(value)
        return b'{"key":"%s",%s}\n' % (key, field) if key else b"{%s}\n" % field

    return b"".join(line(*it) for it in records)


def parse_lines(lines: bytes) -> list[Any]:
    return json.loads(b"[%s]" % b",".join(lines.splitlines()))


def from_json(records: Sequence[Any]) -> list[Record]:
    return [(it.get("key", "").encode(), it["value"].encode() if "value" in it else b64decode(it["value_base64"])) for it in records]


def from_json_lines(lines: bytes) -> list[Record]:
    return from_json(parse_lines(lines))
