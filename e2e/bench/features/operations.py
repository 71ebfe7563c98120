"""The work of an operator: many streams and cursors, a restart, a verification and a recovery."""

import json
import shutil
import signal

from .checks import expect
from .harness import Trial, case
from .reads import start
from .shapes import STREAM, Shape

# The values are names of streams or cursors.
NAMES = Shape("names", 100, lambda number: (b"", b"name-%06d" % number))


def names(trial: Trial) -> list[str]:
    return [value.decode() for _, value in trial.records]


@case("create-streams", "cli", [NAMES])
def create_streams(trial: Trial) -> None:
    dev = trial.start_dev()
    with trial.timed():
        dev.cli("stream", "create", *names(trial))
    expect([it["name"] for it in dev.cli_json("stream", "list")], names(trial), "the streams")


@case("list-streams", "cli", [NAMES])
def list_streams(trial: Trial) -> None:
    dev = trial.start_dev()
    dev.create_streams(*names(trial))
    with trial.timed():
        streams = dev.cli_json("stream", "list")
    expect([it["name"] for it in streams], names(trial), "the streams")


@case("list-streams", "console", [NAMES])
def list_streams_in_console(trial: Trial) -> None:
    dev = trial.start_dev()
    dev.create_streams(*names(trial))
    with trial.timed():
        page = dev.console.json(f"streams?search={names(trial)[-1]}")
    expect([it["info"]["name"] for it in page["streams"]], names(trial)[-1:], "the streams")


@case("set-cursors", "cli", [NAMES])
def set_cursors(trial: Trial) -> None:
    dev = trial.start_dev()
    dev.create_streams(STREAM)
    file = dev.write("cursors", "".join(json.dumps({"name": it, "value": "1"}) + "\n" for it in names(trial)).encode())
    with trial.timed():
        dev.cli("stream", "cursor", "set", STREAM, "--file", file)
    expect([it["name"] for it in dev.cli_json("stream", "cursor", "list", STREAM)], names(trial), "the cursors")


@case("restart-after-kill", "cli")
def restart(trial: Trial) -> None:
    dev = start(trial)
    dev.server.stop(signal.SIGKILL)
    with trial.timed():
        dev.server.start()
    dev.prepare()
    dev.check(trial.streams)


@case("verify", "cli")
def verify(trial: Trial) -> None:
    dev = start(trial)
    with trial.timed():
        [report] = dev.cli_json("verify", "--all")
    expect((report["clean"], [it["next_offset"] for it in report["streams"]]), (True, [trial.count]), "the report")


@case("recover", "cli")
def recover(trial: Trial) -> None:
    """The volume is lost, and the object store and the key are left."""
    dev = start(trial)
    dev.server.stop(signal.SIGKILL)
    data = dev.directory / ".pyramid"
    lost = data.rename(dev.directory / "lost")
    data.mkdir()
    for name in ("objects", "kek"):
        shutil.move(lost / name, data)
    with trial.timed():
        dev.cli("recover", "--take-over")
    dev.server.start()
    dev.prepare()
    dev.check(trial.streams)
