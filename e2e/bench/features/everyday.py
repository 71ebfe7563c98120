"""Small commands, in which a user feels any fixed delay. Each lasts until its effect is visible."""

import sys
from tempfile import TemporaryDirectory

from systems import Program, free_port
from table import ROOT

from .checks import expect, until
from .delivery import AT_LEAST_ONCE, SUBSCRIPTION, subscribe
from .dev import Dev
from .handlers import BatchWebhook, HttpHandler
from .harness import Trial, case, small_case
from .shapes import STREAM


def start(trial: Trial) -> Dev:
    dev = trial.start_dev()
    dev.create_streams(STREAM)
    dev.append_all(trial.streams)
    return dev


def has_state(dev: Dev, prefix: str) -> bool:
    [status] = dev.cli_json("sub", "status", SUBSCRIPTION)
    return bool(status["streams"]) and all((it["state"] or "").startswith(prefix) for it in status["streams"])


def wait_for_state(dev: Dev, prefix: str) -> None:
    until(f"the subscription is {prefix}", lambda: has_state(dev, prefix), step_seconds=0.02)


def start_subscribed(trial: Trial, handler: HttpHandler) -> Dev:
    dev = subscribe(trial, handler)
    wait_for_state(dev, "WAITING")
    return dev


def start_halted(trial: Trial) -> tuple[Dev, HttpHandler]:
    handler = HttpHandler(rejects=lambda offset: offset == 0)
    dev = subscribe(trial, handler)
    dev.append_all(trial.streams)
    wait_for_state(dev, "HALTED")
    return dev, handler


@small_case("dev-start", "cli")
def dev_start(trial: Trial) -> None:
    with trial.timed():
        dev = trial.start_dev()
    expect(dev.cli_json("stream", "list"), [], "the streams")


@small_case("dev-stop", "cli")
def dev_stop(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        dev.server.stop()
    expect(dev.server.process.returncode, 0, "the exit code")


def push_first_records(trial: Trial, handler: HttpHandler, *flags: str) -> None:
    """The time starts when `pyramid dev` is ready."""
    dev = subscribe(trial, handler, *flags)
    with trial.timed():
        dev.append_all(trial.streams)
        handler.wait_for(trial.count)
    handler.check(trial.streams)


@small_case("dev-first-push", "http")
def dev_first_push(trial: Trial) -> None:
    push_first_records(trial, HttpHandler())


@small_case("dev-first-push", "webhook")
def dev_first_webhook(trial: Trial) -> None:
    push_first_records(trial, BatchWebhook(), *AT_LEAST_ONCE)


@small_case("stream-info", "cli")
def stream_info(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        [info] = dev.cli_json("stream", "info", STREAM)
    expect(info["next_offset"], trial.count, "the end")


@small_case("stream-info", "http")
def stream_info_over_http(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        info = dev.http.json(STREAM)
    expect(info["next_offset"], trial.count, "the end")


@small_case("stream-info", "grpc")
def stream_info_over_grpc(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        info = dev.grpc.info(STREAM)
    expect(info.next_offset, trial.count, "the end")


@small_case("stream-info", "console")
def stream_info_in_console(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        page = dev.console.json(f"stream?stream={STREAM}")
    expect(page["info"]["next_offset"], trial.count, "the end")


@case("stream-seal", "cli")
def stream_seal(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        dev.cli("stream", "seal", STREAM, "--wait")
    expect(dev.grpc.info(STREAM).shipped_offset, trial.count, "the shipped offset")


@case("stream-trim", "cli")
def stream_trim(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        dev.cli("stream", "trim", STREAM, trial.count // 2, "--yes")
    expect(dev.grpc.info(STREAM).first_offset, trial.count // 2, "the first offset")


@case("stream-remove", "cli")
def stream_remove(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        dev.cli("stream", "remove", STREAM, "--yes")
    expect(dev.cli_json("stream", "list"), [], "the streams")


@case("drain", "cli")
def drain(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        [report] = dev.cli_json("drain")
    expect(report["drained"], True, "whether the Writer is drained")


@small_case("sub-status", "cli")
def sub_status(trial: Trial) -> None:
    """The handler has just applied the records, and the time ends when the status shows that."""
    handler = HttpHandler()
    dev = start_subscribed(trial, handler)
    dev.append_all(trial.streams)
    handler.wait_for(trial.count)
    with trial.timed():
        until("the lag is 0", lambda: dev.cli_json("sub", "status", SUBSCRIPTION)[0]["lag_records"] == 0, step_seconds=0.02)


@small_case("sub-status", "console")
def sub_status_in_console(trial: Trial) -> None:
    dev = start_subscribed(trial, HttpHandler())
    with trial.timed():
        status = dev.console.call("status")
    expect(f'"{SUBSCRIPTION}"'.encode() in status, True, "whether the status has the subscription")


@small_case("sub-wait", "cli")
def sub_wait(trial: Trial) -> None:
    handler = HttpHandler()
    dev = start_subscribed(trial, handler)
    with trial.timed():
        dev.append_all(trial.streams)
        dev.cli("sub", "wait", SUBSCRIPTION)
    handler.check(trial.streams)


@small_case("sub-wait-after-replay", "cli")
def sub_wait_after_replay(trial: Trial) -> None:
    handler = BatchWebhook()
    dev = subscribe(trial, handler, *AT_LEAST_ONCE)
    dev.append_all(trial.streams)
    dev.cli("sub", "wait", SUBSCRIPTION)
    handler.forget()
    dev.cli("sub", "replay", SUBSCRIPTION, "--from=0", "--yes")
    with trial.timed():
        dev.cli("sub", "wait", SUBSCRIPTION)
    handler.check(trial.streams)


@small_case("sub-pause", "cli")
def sub_pause(trial: Trial) -> None:
    dev = start_subscribed(trial, HttpHandler())
    with trial.timed():
        dev.cli("sub", "pause", SUBSCRIPTION)
        wait_for_state(dev, "PAUSED")


@small_case("sub-resume", "cli")
def sub_resume(trial: Trial) -> None:
    handler = HttpHandler()
    dev = start_subscribed(trial, handler)
    dev.cli("sub", "pause", SUBSCRIPTION)
    wait_for_state(dev, "PAUSED")
    dev.append_all(trial.streams)
    with trial.timed():
        dev.cli("sub", "resume", SUBSCRIPTION)
        handler.wait_for(trial.count)
    handler.check(trial.streams)


@small_case("sub-skip", "cli")
def sub_skip(trial: Trial) -> None:
    dev, handler = start_halted(trial)
    with trial.timed():
        dev.cli("sub", "skip", SUBSCRIPTION, "--stream", STREAM, "--offset=0", "--reason=not an order", "--yes")
        handler.wait_for(trial.count - 1)
    handler.check({STREAM: trial.records[1:]})


@small_case("sub-retry", "cli")
def sub_retry(trial: Trial) -> None:
    dev, handler = start_halted(trial)
    handler.rejects = None
    with trial.timed():
        dev.cli("sub", "retry", SUBSCRIPTION)
        handler.wait_for(trial.count)
    handler.check(trial.streams)


@small_case("sub-scale", "cli")
def sub_scale(trial: Trial) -> None:
    handler = HttpHandler()
    dev = start_subscribed(trial, handler)
    with trial.timed():
        dev.cli("sub", "scale", SUBSCRIPTION, "--shards=16", "--yes")
        until("the handler has a position for each shard", lambda: len(handler.positions) > 16)
        dev.append_all(trial.streams)
        handler.wait_for(trial.count)
    handler.check(trial.streams, is_sharded=True)


@small_case("test-app", "cli")
def check_handler(trial: Trial) -> None:
    """The command exits with 4, because it checks some rules only with further flags."""
    port, directory = free_port(), trial.enter_context(TemporaryDirectory())
    environment = {"DATABASE_URL": trial.create_database(), "PORT": str(port)}
    handler = Program([sys.executable, ROOT / "docs/examples/recipes/projection.py"], "Uvicorn running", directory, environment)
    handler.start()
    trial.callback(handler.stop)
    dev = trial.start_dev()
    with trial.timed():
        rules = dev.cli_json("test-app", f"http://127.0.0.1:{port}/", '--record={"customer":{i},"cents":1}', exit_code=4)
    expect({it["state"] for it in rules}, {"ok", "not_checked"}, "the states of the rules")
