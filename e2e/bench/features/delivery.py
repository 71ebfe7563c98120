"""Pushes of a backlog to handlers, and the replay of an at-least-once subscription."""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from systems import free_port

from .checks import expect, until
from .dev import QUICK_ARCHIVE, Dev
from .handlers import BatchWebhook, GrpcHandler, Handler, HttpHandler, Relay, SqlHandler, Webhook
from .harness import Trial, case
from .protocol import from_read
from .shapes import HOT_KEY, MANY_STREAMS, MILLION_KEYS, ORDERS, STREAM, VALUE_SHAPES

SUBSCRIPTION = "billing"
AT_LEAST_ONCE = ("--at-least-once", "--batch")


def subscribe(trial: Trial, handler: Handler, *flags: str) -> Dev:
    """Starts Pyramid with a subscription of the handler to the trial's streams."""
    target = trial.enter_context(handler.serve())
    if trial.shape.stream_count == 1:
        return trial.start_dev(f"--subscribe={SUBSCRIPTION}:{STREAM}={target}", *flags)
    # Only a manifest can give a subscription several streams.
    streams = [{"name": it} for it in trial.streams]
    spec = {"streams": streams, "target": {"protocol": "HTTP" if target.startswith("http") else "GRPC"}}
    objects = [*({"kind": "Stream", "metadata": it} for it in streams), {"kind": "Subscription", "metadata": {"name": SUBSCRIPTION}, "spec": spec}]
    manifests = Path(trial.enter_context(TemporaryDirectory()), "manifests.yaml")
    manifests.write_text("\n---\n".join(json.dumps({"apiVersion": "pyramid.dev/v1", **it}) for it in objects))
    return trial.start_dev(f"--file={manifests}", f"--target={SUBSCRIPTION}={target}", *flags)


def hold_backlog(trial: Trial, handler: Handler, *flags: str, shards: int = 1) -> Dev:
    """Fills the streams while the handler holds back the first records."""
    handler.hold()
    dev = subscribe(trial, handler, QUICK_ARCHIVE, *flags)
    if shards > 1:
        dev.cli("sub", "scale", SUBSCRIPTION, "--shards", shards, "--yes")
    dev.fill(trial.streams)
    until("the first records are pushed", lambda: handler.has_seen_records)
    return dev


def deliver(trial: Trial, handler: Handler, *flags: str, shards: int = 1) -> None:
    hold_backlog(trial, handler, *flags, shards=shards)
    with trial.timed():
        handler.release()
        handler.wait_for(trial.count)
    handler.check(trial.streams, is_sharded=shards > 1)


@case("push", "http", [*VALUE_SHAPES, MANY_STREAMS])
def http(trial: Trial) -> None:
    deliver(trial, HttpHandler())


@case("push", "grpc", [*VALUE_SHAPES, MANY_STREAMS])
def grpc(trial: Trial) -> None:
    deliver(trial, GrpcHandler())


@case("push", "sql")
def sql(trial: Trial) -> None:
    deliver(trial, SqlHandler(trial.connect(trial.create_database())))


@case("push", "webhook-batch")
def webhook_batch(trial: Trial) -> None:
    deliver(trial, BatchWebhook(), *AT_LEAST_ONCE)


@case("push-one", "webhook", share=0.03)
def webhook(trial: Trial) -> None:
    deliver(trial, Webhook(), "--at-least-once")


@case("push", "http-16-shards", [ORDERS, HOT_KEY, MILLION_KEYS])
def http_shards(trial: Trial) -> None:
    deliver(trial, HttpHandler(), shards=16)


@case("push", "grpc-16-shards", [ORDERS, HOT_KEY, MILLION_KEYS])
def grpc_shards(trial: Trial) -> None:
    deliver(trial, GrpcHandler(), shards=16)


@case("relay", "http")
def relay(trial: Trial) -> None:
    local = f"127.0.0.1:{free_port()}"
    handler = Relay(local)
    handler.hold()
    dev = subscribe(trial, handler, QUICK_ARCHIVE, f"--local-listen={local}")
    dev.create_streams("copy")
    dev.fill(trial.streams)
    with trial.timed():
        handler.release()
        dev.wait_for_records("copy", trial.count)
    dev.check({"copy": trial.records})


@case("park", "http", share=0.1)
def park(trial: Trial) -> None:
    """The handler rejects the first of each 100 records."""
    handler = HttpHandler(rejects=lambda offset: offset % 100 == 0)
    dev = hold_backlog(trial, handler, "--park-to=parked")
    parked, others = trial.records[::100], [it for offset, it in enumerate(trial.records) if offset % 100]
    with trial.timed():
        handler.release()
        handler.wait_for(len(others))
        dev.wait_for_records("parked", len(parked))
    handler.check({STREAM: others})
    expect(from_read(dev.grpc.read("parked")), parked, "the parked records")


@case("replay", "cli")
def replay(trial: Trial) -> None:
    handler = BatchWebhook()
    dev = subscribe(trial, handler, QUICK_ARCHIVE, *AT_LEAST_ONCE)
    dev.fill(trial.streams)
    dev.cli("sub", "wait", SUBSCRIPTION)
    handler.forget()
    with trial.timed():
        dev.cli("sub", "replay", SUBSCRIPTION, "--from=0", "--yes")
        handler.wait_for(trial.count)
    handler.check(trial.streams)


@case("wait-backlog", "cli", [ORDERS, MANY_STREAMS])
def wait_for_backlog(trial: Trial) -> None:
    handler = GrpcHandler()
    dev = hold_backlog(trial, handler)
    with trial.timed():
        handler.release()
        dev.cli("sub", "wait", SUBSCRIPTION)
    handler.check(trial.streams)


@case("wait-backlog", "http", [ORDERS, MANY_STREAMS])
def wait_applied(trial: Trial) -> None:
    handler = GrpcHandler()
    dev = hold_backlog(trial, handler)
    ends = {it: dev.http.json(it)["next"] for it in trial.streams}
    with trial.timed():
        handler.release()
        for stream, end in ends.items():
            dev.http.call(f"{stream}/applied?position={end}")
    handler.check(trial.streams)


@case("wait-backlog", "grpc", [ORDERS, MANY_STREAMS])
def wait_applied_over_grpc(trial: Trial) -> None:
    handler = GrpcHandler()
    dev = hold_backlog(trial, handler)
    infos = [dev.grpc.info(it) for it in trial.streams]
    with trial.timed():
        handler.release()
        for info in infos:
            dev.grpc.wait_applied(info)
    handler.check(trial.streams)
