"""Erasures: until the records are unreadable, and until their chunks are rewritten."""

from .checks import expect, until
from .database import PUBLISH_STAGED, ROWS, stage, start_outbox
from .delivery import SUBSCRIPTION, subscribe
from .dev import QUICK_ARCHIVE, Dev
from .handlers import HttpHandler
from .harness import Trial, case
from .reads import start
from .shapes import HOT_KEY, MILLION_KEYS, ORDERS, STREAM

ERASE = ("stream", "erase", STREAM, "--reason=ticket 1", "--yes")


def check_erased(trial: Trial, dev: Dev, keys: set[bytes]) -> None:
    dev.check({STREAM: [(b"", b"") if it[0] in keys else it for it in trial.records]})


def erase_first_key(trial: Trial, dev: Dev) -> None:
    key = trial.records[0][0]
    with trial.timed():
        dev.cli(*ERASE, "--key", key.decode())
    check_erased(trial, dev, {key})


@case("erase-key", "cli", [ORDERS, HOT_KEY])
def key(trial: Trial) -> None:
    erase_first_key(trial, start(trial))


@case("erase-keys", "cli", [MILLION_KEYS])
def keys(trial: Trial) -> None:
    """A file names one key in a hundred."""
    dev, erased = start(trial), [key for key, _ in trial.records[::100]]
    file = dev.write("keys", b"\n".join(erased) + b"\n")
    with trial.timed():
        dev.cli(*ERASE, "--file", file)
    check_erased(trial, dev, set(erased))


@case("erase-positions", "cli")
def positions(trial: Trial) -> None:
    dev, key = start(trial), trial.records[0][0]
    file = dev.cli("stream", "read", STREAM, "--key", key.decode(), "--output=json").rename(dev.directory / "found")
    with trial.timed():
        dev.cli(*ERASE, "--positions", file)
    check_erased(trial, dev, {key})


@case("erase-with-outbox", "cli", share=ROWS)
def with_outbox(trial: Trial) -> None:
    dev, database = start_outbox(trial)
    stage(trial, database)
    database.execute(PUBLISH_STAGED)
    dev.wait_for_records(STREAM, trial.count)
    erase_first_key(trial, dev)
    left = database.execute("SELECT count(*) FROM pyramid_outbox WHERE key = %s", [trial.records[0][0]]).fetchone()
    expect(left, (0,), "the number of the key's rows in the outbox")


@case("erase-with-parking", "cli")
def with_parking(trial: Trial) -> None:
    dev = subscribe(trial, HttpHandler(rejects=lambda offset: offset == 0), "--park-to=parked")
    dev.append_all(trial.streams)
    dev.cli("sub", "wait", SUBSCRIPTION)
    erase_first_key(trial, dev)
    dev.check({"parked": [(b"", b"")]})


@case("erase-chunks", "cli")
def until_scanned(trial: Trial) -> None:
    """The scan starts after a tenth of the recovery window, so this case sets the shortest window."""
    dev, key = trial.start_dev(QUICK_ARCHIVE, "--recovery-window=1s"), trial.records[0][0]
    dev.fill(trial.streams)
    with trial.timed():
        dev.cli(*ERASE, "--key", key.decode())
        until("all chunks are scanned", lambda: not dev.grpc.info(STREAM).erasure.unscanned_records, step_seconds=0.02)
    check_erased(trial, dev, {key})
