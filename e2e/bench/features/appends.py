"""Appends through the CLI, HTTP, gRPC and the Kafka port. Those through SQL are in database.py."""

import gzip
from collections.abc import Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any

from confluent_kafka import Producer

from .checks import TIMEOUT_SECONDS, expect
from .dev import QUICK_ARCHIVE, Dev
from .harness import Trial, case
from .protocol import append_requests
from .shapes import ALL_SHAPES, ONE_STREAM_SHAPES, STREAM, TINY, batches, to_json_lines, value_lines

RECORD_LINES = "application/vnd.pyramid.records+jsonl"
VALUE_LINES = "application/x-ndjson"
# A case that waits for each record has this share of the usual count.
ONE_BY_ONE = 0.01


def start(trial: Trial, *flags: str) -> Dev:
    dev = trial.start_dev(QUICK_ARCHIVE, *flags)
    dev.create_streams(*trial.streams)
    return dev


@contextmanager
def appending(trial: Trial, dev: Dev) -> Iterator[None]:
    """Times a block that must append the trial's records."""
    with trial.timed(afterwards=lambda: dev.settle(trial.streams)):
        yield
    dev.check(trial.streams)


def append_file(trial: Trial, *flags: str) -> None:
    dev = start(trial)
    file = dev.write("input", value_lines(trial.records))
    parsing = "--key-field=customer" if trial.records[0][0] else "--format=text" if trial.shape.is_json else "--format=binary"
    with appending(trial, dev):
        dev.cli("stream", "append", STREAM, "--file", file, parsing, *flags)


@case("append", "cli", ONE_STREAM_SHAPES)
def cli(trial: Trial) -> None:
    append_file(trial)


@case("append", "cli-producer")
def cli_producer(trial: Trial) -> None:
    append_file(trial, "--producer=import")


@case("append", "cli-import")
def cli_import(trial: Trial) -> None:
    dev = start(trial)
    dev.fill({"original": trial.records})
    export = dev.cli("export", "original").rename(dev.directory / "export")
    with appending(trial, dev):
        dev.cli("stream", "append", STREAM, "--import", "--producer=import", "--file", export)


def post_all(trial: Trial, bodies: list[tuple[str, bytes]], query: str = "", **headers: str) -> None:
    dev = start(trial)
    with appending(trial, dev):
        for stream, body in bodies:
            dev.http.call(f"{stream}/records{query}", body, **headers)


@case("append", "http", ALL_SHAPES)
def http(trial: Trial) -> None:
    post_all(trial, [(stream, to_json_lines(records)) for stream, records in batches(trial.streams)], Content_Type=RECORD_LINES)


@case("append", "http-lines", [TINY])
def http_lines(trial: Trial) -> None:
    post_all(trial, [(stream, value_lines(records)) for stream, records in batches(trial.streams)], Content_Type=VALUE_LINES)


@case("append", "http-split-gzip")
def http_split(trial: Trial) -> None:
    body = gzip.compress(to_json_lines(trial.records), 1)
    post_all(trial, [(STREAM, body)], "?split=true", Content_Type=RECORD_LINES, Content_Encoding="gzip")


@case("append", "http-cloudevents")
def http_cloudevents(trial: Trial) -> None:
    event = b'{"specversion":"1.0","id":"1","source":"/shop","type":"order","partitionkey":"%s","data":%s}'
    bodies = [(stream, b"[%s]" % b",".join(event % it for it in records)) for stream, records in batches(trial.streams)]
    post_all(trial, bodies, Content_Type="application/cloudevents-batch+json")


@case("append", "grpc", ALL_SHAPES)
def grpc(trial: Trial) -> None:
    dev, requests = start(trial), append_requests(trial.streams)
    with appending(trial, dev):
        list(dev.grpc.append(requests))


def start_kafka(trial: Trial, settings: dict[str, Any]) -> tuple[Dev, Producer]:
    """Returns an idempotent producer of librdkafka that has its id and the metadata, which it would fetch by timers."""
    dev = start(trial, "--kafka=127.0.0.1:0")
    dev.create_streams("warm-up")
    producer = Producer({"bootstrap.servers": dev.info()["kafka"], "enable.idempotence": True, "queue.buffering.max.messages": 0} | settings)
    for stream in ["warm-up", *trial.streams]:
        producer.list_topics(stream, TIMEOUT_SECONDS)
    producer.produce("warm-up", b"first")
    flush(producer)
    return dev, producer


def flush(producer: Producer) -> None:
    expect(producer.flush(TIMEOUT_SECONDS), 0, "the records that the producer has not sent")


def produce_all(trial: Trial, compression: str) -> None:
    dev, producer = start_kafka(trial, {"compression.type": compression})
    with appending(trial, dev):
        for stream, records in trial.streams.items():
            for key, value in records:
                producer.produce(stream, value, key or None)
        flush(producer)


@case("append", "kafka", ALL_SHAPES)
def kafka(trial: Trial) -> None:
    produce_all(trial, "none")


@case("append", "kafka-zstd")
def kafka_zstd(trial: Trial) -> None:
    produce_all(trial, "zstd")


@case("append-one", "http", share=ONE_BY_ONE)
def http_one(trial: Trial) -> None:
    dev = start(trial)
    with appending(trial, dev):
        for key, value in trial.records:
            dev.http.call(f"{STREAM}/records", value, Pyramid_Key=key.decode())


@case("append-one", "http-producer", share=ONE_BY_ONE)
def http_one_with_producer(trial: Trial) -> None:
    dev = start(trial)
    producer = dev.http.json(f"{STREAM}/producers/shop", b"")["producer"]
    with appending(trial, dev):
        for number, (key, value) in enumerate(trial.records):
            dev.http.call(f"{STREAM}/records", value, Pyramid_Key=key.decode(), Pyramid_Producer=producer, Pyramid_Sequence=str(number))


@case("append-one", "http-cursor", share=ONE_BY_ONE)
def http_one_with_cursor(trial: Trial) -> None:
    dev = start(trial)
    with appending(trial, dev):
        for number, (key, value) in enumerate(trial.records):
            dev.http.call(f"{STREAM}/records", value, Pyramid_Key=key.decode(), Pyramid_Cursor="import",
                          Pyramid_Cursor_Base=str(number or ""), Pyramid_Cursor_Next=str(number + 1))


@case("append-one", "http-unchanged", share=ONE_BY_ONE)
def http_one_if_unchanged(trial: Trial) -> None:
    dev = start(trial)
    since = dev.http.json(STREAM)["next"]
    with appending(trial, dev):
        for key, value in trial.records:
            since = dev.http.json(f"{STREAM}/records", value, Pyramid_Key=key.decode(), Pyramid_Unchanged_Since=since)["next"]


@case("append-one", "grpc", share=ONE_BY_ONE)
def grpc_one(trial: Trial) -> None:
    dev, requests = start(trial), append_requests(trial.streams, records_max=1)
    queue: SimpleQueue[bytes] = SimpleQueue()
    trial.callback(queue.put, b"")
    responses = iter(dev.grpc.append(iter(queue.get, b"")))
    with appending(trial, dev):
        for request in requests:
            queue.put(request)
            next(responses)


@case("append-one", "kafka", share=ONE_BY_ONE)
def kafka_one(trial: Trial) -> None:
    dev, producer = start_kafka(trial, {"linger.ms": 0})
    with appending(trial, dev):
        for key, value in trial.records:
            producer.produce(STREAM, value, key)
            flush(producer)
