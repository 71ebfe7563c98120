"""Reads and searches of a stream whose records are in chunks, and a read that follows new records."""

from typing import Any

from .checks import expect
from .dev import QUICK_ARCHIVE, Dev
from .harness import Trial, case
from .protocol import append_requests, from_read
from .shapes import MILLION_KEYS, ORDERS, STREAM, VALUE_SHAPES, Record, from_json, from_json_lines, parse_lines, value_lines

SEARCHED_SHAPES = (ORDERS, MILLION_KEYS)


def start(trial: Trial) -> Dev:
    dev = trial.start_dev(QUICK_ARCHIVE)
    dev.fill(trial.streams)
    return dev


@case("read", "cli", VALUE_SHAPES)
def cli(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        output = dev.cli("stream", "read", STREAM, "--output=json")
    expect(from_json_lines(output.read_bytes()), trial.records, "the records")


@case("read", "cli-text")
def cli_text(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        output = dev.cli("stream", "read", STREAM)
    expect(output.read_bytes(), value_lines(trial.records), "the values")


def export(trial: Trial, *flags: str) -> None:
    dev = start(trial)
    with trial.timed():
        output = dev.cli("export", STREAM, *flags)
    expect(from_json([it for it in parse_lines(output.read_bytes()) if "export" not in it]), trial.records, "the records")


@case("read", "cli-export")
def cli_export(trial: Trial) -> None:
    export(trial)


@case("read", "cli-export-bucket")
def cli_export_from_bucket(trial: Trial) -> None:
    export(trial, "--from-bucket")


@case("read", "http", VALUE_SHAPES)
def http(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        body = dev.http.call(f"{STREAM}/records")
    expect(from_json_lines(body), trial.records, "the records")


@case("read", "http-events")
def http_events(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        body = dev.http.call(f"{STREAM}/records?follow=false", Accept="text/event-stream")
    lines = (it.removeprefix(b"data:") for it in body.splitlines() if it.startswith(b"data:") and b'"offset"' in it)
    expect(from_json_lines(b"\n".join(lines)), trial.records, "the records")


@case("read", "http-pages")
def http_pages(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        pages = [dev.http.call(f"{STREAM}/records?offset={it}&max_records=1000") for it in range(0, trial.count, 1000)]
    expect(from_json_lines(b"".join(pages)), trial.records, "the records")


@case("read", "grpc", VALUE_SHAPES)
def grpc(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        responses = dev.grpc.read(STREAM)
    expect(from_read(responses), trial.records, "the records")


def last_key(trial: Trial) -> tuple[str, list[Record]]:
    """Returns the key of the last record, and all records with that key."""
    key = trial.records[-1][0]
    return key.decode(), [it for it in trial.records if it[0] == key]


@case("search", "cli", SEARCHED_SHAPES)
def cli_search(trial: Trial) -> None:
    dev, (key, matches) = start(trial), last_key(trial)
    with trial.timed():
        output = dev.cli("stream", "read", STREAM, "--key", key, "--output=json")
    expect(from_json_lines(output.read_bytes()), matches, "the matches")


@case("search", "http", SEARCHED_SHAPES)
def http_search(trial: Trial) -> None:
    dev, (key, matches) = start(trial), last_key(trial)
    with trial.timed():
        body = dev.http.call(f"{STREAM}/records?key={key}")
    expect(from_json_lines(body), matches, "the matches")


def search_in_console(trial: Trial, query: str, matches: list[Record]) -> None:
    """Follows the pages to the end of the stream, as the browser does."""
    dev = start(trial)
    pages: list[Any] = []
    with trial.timed():
        while not pages or pages[-1]["next_offset"] < trial.count:
            position = f"from={pages[-1]['next']}" if pages else "offset=0"
            pages.append(dev.console.json(f"records?stream={STREAM}&{query}&{position}"))
    expect(from_json([it for page in pages for it in page["records"]]), matches, "the matches")


@case("search", "console", SEARCHED_SHAPES)
def console_search(trial: Trial) -> None:
    key, matches = last_key(trial)
    search_in_console(trial, f"key={key}", matches)


@case("search", "console-text")
def console_text_search(trial: Trial) -> None:
    key, matches = last_key(trial)
    search_in_console(trial, f"text=%22{key}%22", matches)


@case("tail", "cli")
def cli_tail(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        records = dev.cli_json("stream", "tail", STREAM, "--last=10")
    expect(from_json(records), trial.records[-10:], "the records")


@case("tail", "http")
def http_tail(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        body = dev.http.call(f"{STREAM}/records?last=10")
    expect(from_json_lines(body), trial.records[-10:], "the records")


@case("tail", "console")
def console_tail(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        page = dev.console.json(f"records?stream={STREAM}&last=10")
    expect(from_json(page["records"]), trial.records[-10:], "the records")


@case("follow", "grpc", VALUE_SHAPES)
def follow(trial: Trial) -> None:
    """The time includes the appends."""
    dev, requests = trial.start_dev(), append_requests(trial.streams)
    dev.create_streams(STREAM)
    following = dev.grpc.follow(STREAM, trial.count)
    with trial.timed():
        list(dev.grpc.append(requests))
        responses = list(following)
    expect(from_read(responses), trial.records, "the records")
